"""List the files that the agent reads and writes on a node."""

from pathlib import Path


class Paths:
    """The paths of the agent's files. Tests pass a temporary directory as `root`."""

    def __init__(self, root: str = "/") -> None:
        self.root = root
        self.config_dir = Path(root, "etc/bootstrap")
        self.runtime_dir = Path(root, "run/bootstrap")
        self.logfile = Path(root, "var/log/bootstrap/logfile.log")
        self.history = self.logfile.parent / "history.jsonl"
        self.shared_disk = Path(root, "srv/active")
        self.generator_dir = Path(root, "run/systemd/generator")  # systemd generators write here.
        self.user_data = Path(root, "var/lib/cloud/instance/user-data.txt")
        self.boot_id = Path(root, "proc/sys/kernel/random/boot_id")
        self.agent_unit = Path(root, "etc/systemd/system/loader.service")
        self._define_web_paths()
        self._define_config_paths()
        self._define_update_paths()
        self._define_election_paths()
        self._define_service_paths()

    def _define_web_paths(self) -> None:
        """Define the pages that Apache serves. The cluster may have its own Apache instance."""
        self.has_dedicated_apache = Path(self.root, "etc/apache2-bootstrap").is_dir()
        directory = "var/www/bootstrap" if self.has_dedicated_apache else "var/www/html"
        self.document_root = Path(self.root, directory)
        self.history_page = self.document_root / "history.jsonl"  # This is a copy of `history`.
        # The load balancer requests the probe, which exists only on the active node. It is written
        # as the staged probe first, and then renamed. Both are removed when the lease expires.
        self.probe = self.document_root / "probe.html"
        self.staged_probe = self.document_root / ".probe.html"
        self.status = self.document_root / "status.json"
        self.metrics = self.document_root / "metrics"

    def _define_config_paths(self) -> None:
        """Define the files that hold the node's configuration and keys."""
        self.loader_conf = self.config_dir / "loader.conf"
        self.nodes_info = self.config_dir / "nodes_info.json"
        self.allowed_signers = self.config_dir / "allowed_signers"
        self.cluster_name = self.config_dir / "cluster"
        self.cluster_key = self.config_dir / "cluster.key"
        self.next_keys = self.config_dir / "cluster.key.next"
        self.identity = self.runtime_dir / "identity.json"

    def _define_update_paths(self) -> None:
        """Set the attributes for the files that are used to install and roll back updates.

        A new update is on trial: it is rolled back unless the agent works for two periods in a row.
        """
        self.agent_file = self.config_dir / "loader.py"
        # A new agent is stored here during its self-check. Only root can read a failure's output.
        self.staged_agent = self.config_dir / "loader.tmp.py"
        self.self_check_output = self.runtime_dir / "self-check.said"
        self.manifest = self.config_dir / "manifest"  # It lists the files that the cluster created.
        self.installed_flag = self.config_dir / "installed"  # The first boot has finished.
        # This lists the application's files. The first one is the setup script.
        self.setup_checksums = self.config_dir / "setup.sha256"
        self.application_state = self.config_dir / "application.json"
        # Each release is stored as GENERATION/release.json and GENERATION/loader.py.
        self.releases_dir = self.config_dir / "releases"
        self.last_release_check = self.runtime_dir / "release.json"
        self.install_blocker = self.runtime_dir / "unready"  # It says why files are not installed.
        # While a new agent or new files are on trial, this holds what undo.sh needs to roll back.
        self.rollback_dir = self.config_dir / "undo"
        self.rollback_list = self.rollback_dir / "list"
        self.rollback_ready_flag = self.rollback_dir / "ready"  # All new files are in place.
        self.rolled_back_builds = self.config_dir / "files.refused"  # Each rollback adds a line.
        # This holds the ID of the update on trial once the agent has worked for the first period.
        self.trial_good_run = self.runtime_dir / "good_run"
        # Agents up to 0.5.0 mark an update as being on trial with this file instead.
        self.legacy_trial = self.config_dir / "loader.trial"

    def _define_election_paths(self) -> None:
        """Set the attributes for the files that hold the election state and coordinate processes.

        The keeper is a separate process that demotes the active node when its lease expires.
        """
        self.state = self.runtime_dir / "state.json"
        self.boot_timestamp = self.runtime_dir / "booted"
        # This holds how long a vote binds this node, so that it can wait that long after a reboot.
        self.promise_duration = self.config_dir / "promise_seconds"
        self.highest_voted_term = self.config_dir / "term"
        self.lease_until = self.runtime_dir / "lease_until"  # Apache reads the lease's end here.
        self.lease = self.runtime_dir / "lease"  # The keeper reads its deadlines here.
        self.keeper = self.runtime_dir / "keeper"  # It holds the keeper's term and process ID.
        # This holds the number of the last election (term) whose lease expired while the file
        # system was frozen, as it is during a backup.
        self.frozen_disk_term = self.runtime_dir / "frozen"
        self.last_logged_role = self.runtime_dir / "role"
        # This holds the last status logged to the journal, so that it is not repeated. Remaining
        # times are left out, because they change in every cycle.
        self.last_journal_line = self.runtime_dir / "told"
        self.lock = self.runtime_dir / "run.lock"
        self.lock_wanted_flag = self.runtime_dir / "awaited"  # A process waits for the lock.
        self.leaving_flag = self.runtime_dir / "leaving"  # A graceful shutdown has begun.

    def _define_service_paths(self) -> None:
        """Set the attributes for the files that track the service, its jobs and the shared disk."""
        # health.sh writes the result of the operator's health checks here.
        self.health = self.runtime_dir / "health"
        # Units may start while the first flag exists. stop.sh renames it to the second flag, which
        # stays until all units have stopped.
        self.start_allowed_flag = self.runtime_dir / "starts"
        self.stopping_flag = self.runtime_dir / "stops"
        # This lists the units that belong to the service without being enabled in active.target.
        self.managed_units = self.config_dir / "service"
        # setup.sh puts a drop-in here for each unit that the application no longer enables.
        self.dropped_units_dir = self.agent_unit.parent.with_name("system.control")
        self.manually_stopped_units = self.config_dir / "stopped"
        # This keeps manually stopped units from starting along with the others.
        self.inhibited_units_dir = self.runtime_dir / "held"
        # These timers and path units are stopped while a handover waits for a job.
        self.paused_triggers = self.runtime_dir / "paused"
        # This lists the service's cgroups, so that stop.sh can kill them without asking systemd.
        self.cgroup_list = self.runtime_dir / "groups"
        # These units were killed while stopping. Their `ExecStop=` commands run before their next
        # start.
        self.killed_units = self.runtime_dir / "killed"
        # stop.sh lists the units that did not stop in time, and the agent keeps a report of them.
        self.overrun_units = self.runtime_dir / "overran"
        self.killed_stop_report = self.config_dir / "killed_stop.json"
        # These flags exist while disk.py checks the shared disk, or has a lot to flush to it.
        self.disk_check_flag = self.runtime_dir / "checks_disk"
        self.disk_flush_flag = self.runtime_dir / "saves_disk"
        # These record since when recurring tasks have failed, and which jobs are due or missed.
        self.overdue_state = self.config_dir / "overdue.json"
        self.schedule_state = self.config_dir / "schedule.json"

    @property
    def notification_state(self) -> Path:
        """The file of pending notifications. The check for overdue tasks reads its key `due`."""
        return self.runtime_dir / "news.json"
