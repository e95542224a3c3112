"""A simulated cluster that rolls out application versions.

The agent decides, and works on real files. setup.sh and the service are simulated.
"""

import time
from dataclasses import replace
from hashlib import sha256
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from deploy.release.signing import encrypt_text
from tests.protocol.simulator.services import LIMIT_STARTS
from tests.protocol.simulator.units import PART
from tests.protocol.support.clusters import AGENT, DEFAULT_PACE, patch_clock_and_systemd
from tests.protocol.support.patching import PatchingCluster, with_start_seconds
from tests.protocol.support.releases import make_release
from tests.support.contexts import with_status
from tests.support.low_priority import PROGRAM_TIMEOUT_SECONDS

SERVICE = replace(
    DEFAULT_PACE, pause_seconds=5, stop_seconds=10, planned_stop_seconds=60, restart_seconds=0.5
)
CIPHERTEXTS = {}


def encrypt_once(text, key_file):
    """Return the result of `encrypt_text`, which is slow and the same for each cluster."""
    inputs = (text, key_file.read_text())
    if inputs not in CIPHERTEXTS:
        with patch("deploy.release.signing.TOOL_TIMEOUT_SECONDS", PROGRAM_TIMEOUT_SECONDS):
            CIPHERTEXTS[inputs] = encrypt_text(text, key_file)
    return CIPHERTEXTS[inputs]


class ImmediateWorker:
    """Replaces a `BackgroundWorker`, and runs each task at once."""

    is_pending = False

    def submit(self, task):
        self.is_pending = True
        self.value = task(None)

    def result(self, _):
        if not self.is_pending:
            return None
        self.is_pending = False
        return self.value


class RolloutCluster(PatchingCluster):
    """A cluster whose nodes start with version "one" of an application.

    A version is identified by the text of its setup.sh. `first` is the version that the first
    release names, if any.
    """

    def __init__(self, conditions, seed, root, first):
        self.key = root / "key"
        self.versions = {}
        self.key.write_text("5e" * 32 + "\n")
        self.features = {}  # (run, feature), by node.
        self.rollout_log = []
        self.version_faults = {}  # How a version fails, by its text.
        self.status_entries = {}  # What each node's status.json says about the version.
        self.due_messages = set()  # The nodes' messages about a pending version.
        self.outage_seconds = self.longest_outage_seconds = 0.0
        super().__init__(conditions, seed, root)
        application = first and self.application(first)
        for node in self.nodes.values():
            node.published_release = node.published_release._replace(application=application)

    def settle(self):
        """Run until node1 has been active for a while."""
        self.run_until(81)
        assert self.active() == ["node1"]
        self.longest_outage_seconds = 0.0
        self.rollout_log.clear()

    def application(self, text):
        """Return the release's `PublishedVersion` entry for a version."""
        if text not in self.versions:
            digest = sha256(text.encode()).hexdigest()
            secret = encrypt_once(f"# salt\n{digest}  setup.sh", self.key)
            self.versions[text] = AGENT.PublishedVersion(digest[:8], secret)
        return self.versions[text]

    def publish_again(self, text):
        """Publish the same files again, as `publish --config` does."""
        application = self.application(text)
        self.versions[text] = application._replace(publication=application.publication + 1)

    def install(self, name, text):
        """Write the files that a successful first boot leaves behind."""
        paths = self.paths[name]
        for path in (
            paths.application_state,
            paths.config_dir / "setup.failed",
            paths.config_dir / "patched",
        ):
            path.unlink(missing_ok=True)
        paths.cluster_key.write_text(self.key.read_text())
        paths.setup_checksums.write_text(f"{sha256(text.encode()).hexdigest()}  setup.sh\n")
        (paths.config_dir / "setup.done").touch()
        joined = paths.agent_unit.parent / "active.target.wants"
        joined.mkdir(parents=True, exist_ok=True)
        (joined / "writer.service").touch()

    def replace_vm(self, name, text):
        """Replace a node with a new VM that installs the given version."""
        self.crash(name)
        self.install(name, text)
        if self.version_faults.get(text) == "setup":
            (self.paths[name].config_dir / "setup.done").unlink()
        self.nodes[name].current_release = None
        self.at(self.now + 60, lambda: self.boot(name))
        self.set_service_fault([name], self.version_faults.get(text, ""))

    def boot(self, name, booted=None):
        self.paths[name].runtime_dir.mkdir(parents=True, exist_ok=True)
        if not self.paths[name].setup_checksums.exists():
            self.install(name, "one")
        super().boot(name, booted)
        if not (self.paths[name].config_dir / "setup.done").exists():
            self.run_setup_script(self.nodes[name])

    def get_feature(self, node):
        """Return the node's `RolloutFeature`, which is created once per run."""
        self.current = node
        cached = self.features.get(node.name)
        if not cached or cached[0] is not node.run:
            facts = {"release": node.current_release, "context": self.contexts[node.name]}
            facts["settings"] = AGENT.AgentSettings()
            machine = SimpleNamespace(paths=self.paths[node.name], **facts)
            background = SimpleNamespace(create_worker=lambda _: ImmediateWorker())
            until = time.monotonic() + 3600  # On a busy host, openssl must not time out.
            feature = self.get_rules(node.name).RolloutFeature(machine, background, until)
            cached = self.features[node.name] = node.run, feature
        cached[1].node.role = node.state.role if node.state else ""
        return cached[1]

    def _build_context(self, node):
        context = super()._build_context(node)
        reason = AGENT.find_setup_problem(self.paths[node.name])
        unfit = reason and AGENT.parse_reason(f"its application is not set up: {reason}")
        context = with_status(
            context,
            unfit_reason=unfit or context.problems.unfit_reason,
            failed_version_reason=None,
            is_canary=False,
            rollout_step=AGENT.RolloutStep(),
        )
        self.get_feature(node).node.release = node.current_release
        self.contexts[node.name] = self.get_feature(node).before_cycle(context)
        return self.contexts[node.name]

    def _do_report(self, process, cycle_result):
        feature = self.get_feature(process.node)
        before = feature.state
        entries = self.status_entries[process.node.name] = feature.after_cycle(cycle_result)
        self.due_messages.add(str(entries["application_due"]))
        if feature.state.rollout_step != before.rollout_step:
            self.rollout_log.append(
                (round(self.now), process.node.name, *feature.state.rollout_step)
            )
        yield from super()._do_report(process, cycle_result)

    def _finish_run(self, process):
        self.get_feature(process.node).finish_run()
        super()._finish_run(process)

    def _check_liveness(self):
        served = any(map(self.serves_clients, self.nodes.values()))
        self.outage_seconds = 0.0 if served else self.outage_seconds + 0.5
        self.longest_outage_seconds = max(self.outage_seconds, self.longest_outage_seconds)
        super()._check_liveness()

    def ask_systemd(self, *argv):
        """Simulate a systemctl command of the current node's agent."""
        if argv[1] == "reset-failed":
            self.current.service_failed = False
            self.current.service_starts.clear()
            # A random fault may fail this unit although the cluster does not list it.
            if PART in argv or PART not in self.conditions.extra_units:
                self.current.part_failed = False
            if self.current.service == "failed":
                self.current.service = "stopped"
        elif argv[-1] != "setup.service":
            super().ask_systemd(*argv)
        elif argv[1] == "start":
            self.run_setup_script(self.current)
        return ""

    def installed_version(self, name):
        """Return the text of the version that is installed on a node."""
        files = self.paths[name].setup_checksums.read_text()
        texts = {text: sha256(text.encode()).hexdigest() for text in (*self.versions, "one")}
        return next(text for text, digest in texts.items() if files.startswith(digest))

    def installed_versions(self):
        return [self.installed_version(name) for name in self.order]

    def run_setup_script(self, node):
        """Simulate setup.sh, which takes a while and may fail for a bad version."""
        paths = self.paths[node.name]
        text = self.installed_version(node.name)
        how = self.version_faults.get(text, "")
        self.rollout_log.append((round(self.now), node.name, "sets up", text))

        def ended():
            if self.installed_version(node.name) != text:
                return
            if how == "setup":
                (paths.config_dir / "setup.failed").write_text("setup.sh failed (exit code 1)\n")
            elif not (paths.config_dir / "setup.done").exists():
                self.set_service_fault([node.name], how)
                (paths.config_dir / "setup.done").touch()

        self.at(self.now + self.random.uniform(3, 60), ended, node)

    def publish_all(self, generation, text, start_seconds=None, **directives):
        """Publish a release with this version to all nodes."""
        order = " ".join(directives.pop("order", self.order))
        newest = make_release(generation, order, application=self.application(text), **directives)
        newest = with_start_seconds(newest, start_seconds)
        for name in self.order:
            self.publish(name, newest)


@pytest.fixture
def make_rollout_cluster(tmp_path, monkeypatch):
    """Return a factory for settled clusters. Every fifth seed has five nodes."""

    def make_cluster(seed, first="one", kind=RolloutCluster, **more):
        conditions = replace(SERVICE, nodes=5 if seed % 5 == 0 else 3, **more)
        simulation = kind(conditions, seed, tmp_path, first)
        patch_clock_and_systemd(monkeypatch, simulation)
        simulation.settle()
        return simulation

    return make_cluster


# A node notices within one cycle that it must step down, and then stops the service.
HANDOVER_SECONDS = SERVICE.look_seconds + max(SERVICE.service_stops_seconds)
START_SECONDS = max(SERVICE.service_starts_seconds)
# A unit with `Restart=` may be waiting for its database, so it has failed only at its start limit.
FAILED_STARTS_SECONDS = LIMIT_STARTS * START_SECONDS + (LIMIT_STARTS - 1) * SERVICE.restart_seconds

OUTAGE_SECONDS = {
    "setup": 1,
    "fails": HANDOVER_SECONDS + FAILED_STARTS_SECONDS + HANDOVER_SECONDS + START_SECONDS,
    "ends": 15,
    "ends after a minute": 15,
    "waits": 620,
    "hangs": 60,
}
"""The longest allowed outage, by the way in which a bad version fails."""
