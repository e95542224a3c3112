"""The paths of the agent's files on a node."""

from pathlib import Path


class Paths:
    """The paths of all files. Tests use another `root`."""

    def __init__(self, root: str = "/") -> None:
        self.root = root
        self.config_dir = Path(root, "etc/bootstrap")
        self.has_dedicated_apache = Path(
            root, "etc/apache2-bootstrap"
        ).is_dir()  # the cluster has one
        self.document_root = Path(
            root, "var/www/bootstrap" if self.has_dedicated_apache else "var/www/html"
        )
        self.runtime_dir = Path(root, "run/bootstrap")
        self.logfile = Path(root, "var/log/bootstrap/logfile.log")
        self.history = self.logfile.parent / "history.jsonl"
        self.history_page = self.document_root / "history.jsonl"  # the same, which Apache serves
        self.agent_file = self.config_dir / "loader.py"
        self.staged_agent = self.config_dir / "loader.tmp.py"  # a release's, during its self-check
        self.manifest = self.config_dir / "manifest"  # the files that the cluster has made here
        self.legacy_trial = (
            self.config_dir / "loader.trial"
        )  # of an agent that 0.5.0 or older put in place
        self.installed_flag = (
            self.config_dir / "installed"
        )  # exists since the first boot has finished
        self.setup_checksums = (
            self.config_dir / "setup.sha256"
        )  # the application's files; the first one is run
        self.application_state = (
            self.config_dir / "application.json"
        )  # how far this node is with a release's
        self.rollback_dir = (
            self.config_dir / "undo"
        )  # what undo.sh needs, while agent or files are on trial
        self.rollback_list = self.rollback_dir / "list"
        self.rollback_ready_flag = self.rollback_dir / "ready"  # all of them are in place
        # What fails, and since when; when jobs are due, and which were missed.
        self.overdue_state, self.schedule_state = (
            self.config_dir / "overdue.json",
            self.config_dir / "schedule.json",
        )
        self.rolled_back_builds = (
            self.config_dir / "files.refused"
        )  # builds that were taken back, a line each time
        self.install_blocker = self.runtime_dir / "unready"  # why they can't be installed now
        self.releases_dir = self.config_dir / "releases"  # GENERATION/{release.json,loader.py}
        self.allowed_signers, self.cluster_name = (
            self.config_dir / "allowed_signers",
            self.config_dir / "cluster",
        )  # its name
        self.cluster_key, self.next_keys = (
            self.config_dir / "cluster.key",
            self.config_dir / "cluster.key.next",
        )
        self.nodes_info, self.loader_conf = (
            self.config_dir / "nodes_info.json",
            self.config_dir / "loader.conf",
        )
        self.probe = self.document_root / "probe.html"
        self.staged_probe = self.document_root / ".probe.html"  # the keeper removes both
        self.status, self.metrics = (
            self.document_root / "status.json",
            self.document_root / "metrics",
        )
        self.lease_until = self.runtime_dir / "lease_until"
        self.state, self.boot_timestamp = (
            self.runtime_dir / "state.json",
            self.runtime_dir / "booted",
        )
        self.promise_duration, self.highest_voted_term = (
            self.config_dir / "promise_seconds",
            self.config_dir / "term",
        )
        self.last_logged_role, self.identity = (
            self.runtime_dir / "role",
            self.runtime_dir / "identity.json",
        )
        self.last_journal_line = self.runtime_dir / "told"  # about the role, without countdowns
        self.last_release_check = (
            self.runtime_dir / "release.json"
        )  # the result of the last request for a release
        self.trial_good_run = (
            self.runtime_dir / "good_run"
        )  # the mark of the trial that has had one good run
        self.lock = self.runtime_dir / "run.lock"
        # These exist while somebody waits for the lock, and since a planned stop has begun.
        self.lock_wanted_flag, self.leaving_flag = (
            self.runtime_dir / "awaited",
            self.runtime_dir / "leaving",
        )
        self.health = self.runtime_dir / "health"
        self.self_check_output = (
            self.runtime_dir / "self-check.said"
        )  # of one that failed, for root alone
        self.start_allowed_flag = self.runtime_dir / "starts"  # units may start; stop.sh moves it
        self.stopping_flag = (
            self.runtime_dir / "stops"
        )  # to this path, until all units have stopped
        # What belongs to the service without a link; what somebody stopped, also as others start;
        # its control groups; units whose stop was killed: their next start makes up for that.
        self.managed_units, self.manually_stopped_units = (
            self.config_dir / "service",
            self.config_dir / "stopped",
        )
        self.inhibited_units_dir, self.cgroup_list, self.killed_units = (
            self.runtime_dir / n for n in ("held", "groups", "killed")
        )
        # The end of the lease; its keeper; the last term that ended on a frozen disk.
        self.lease, self.keeper, self.frozen_disk_term = (
            self.runtime_dir / n for n in ("lease", "keeper", "frozen")
        )
        self.shared_disk = Path(root, "srv/active")  # the cluster's
        # These exist while disk.py checks it, or has much to save there.
        self.disk_check_flag, self.disk_flush_flag = (
            self.runtime_dir / "checks_disk",
            self.runtime_dir / "saves_disk",
        )
        self.generator_dir = Path(
            root, "run/systemd/generator"
        )  # by /etc/systemd/system-generators
        self.user_data = Path(root, "var/lib/cloud/instance/user-data.txt")  # of first boot
        self.boot_id = Path(root, "proc/sys/kernel/random/boot_id")
        self.agent_unit = Path(root, "etc/systemd/system/loader.service")

    @property
    def notification_state(self) -> Path:
        """The state of the notifications. The check for overdue tasks reads its key `due`, too."""
        return self.runtime_dir / "news.json"
