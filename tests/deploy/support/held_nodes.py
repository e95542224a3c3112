"""Fake nodes for `stop` and `start`, which take time to install a version, to serve and to try it.

They follow the agent's rules for a rollout during a stop, which test_rollout_during_stop.py in
tests/protocol checks. The commands' waits run on a fake clock, so a trial takes no real time.
"""

import email.utils
import threading
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from agent.config.release import PublishedVersion
from agent.config.service_stop import ServiceStop, read_service_stop
from agent.protocol.rollout import VERSION_TRIAL_SECONDS
from agent.util.json_codec import to_json
from agent.util.reason import Reason
from agent.version.rollout.failed_setup import FailedSetup
from deploy.operations.change import rollout_progress
from deploy.operations.change.apply_release import ClusterSession, publish_change
from deploy.operations.nodes.access import NodeAccess, NodeAccessError
from deploy.operations.stop_start import (
    data_checks,
    resume_node,
    start_monitor,
    start_version,
    stop_service,
)
from deploy.release.service_stop import begin_stop, record_version_in_stop
from deploy.status.judging import cluster_view
from tests.deploy.support.fake_nodes import NODES
from tests.support.http_server import Page

OLD = "1 aaaaaaaa"
NEW = "2 bbbbbbbb"
HALF_INSTALLED = "a half-installed version"
UNITS = ("active-disk.service", "db.service", "service-check.service")
SETUP_ERROR = "setup.sh failed (exit code 1)"
MAX_POLLS = 200
POLL_SECONDS = 4
"""How far the clock advances while `start` sleeps for a second."""


def publish(release, version):
    return record_version_in_stop(
        release, release._replace(application=PublishedVersion(version, ""))
    )


@dataclass
class HeldNode:
    """The state of one node."""

    installed: str = OLD
    proven: str = OLD  # This is empty from the start of an installation until the trial has passed.
    is_held: bool = True
    is_down: bool = False
    installs_until: float | None = None
    serves_from: float | None = None
    attempt: tuple | None = None  # The last request for a trial that the node has begun.
    setup_fails: bool = False  # Whether an installation would fail.
    has_setup_failed: bool = False


class HeldNodes:
    """The nodes' side of a stop. At first, node1 has the data, and all nodes have `OLD`."""

    install_seconds = 30
    catch_up_seconds = 10
    start_seconds = 6
    failure_reason = "db.service failed"

    def __init__(self, cluster):
        self.cluster = cluster
        self.nodes = {name: HeldNode() for name in NODES}
        self.now = 0.0
        self.poll_count = 0
        self.lock = threading.RLock()
        self.events = []  # Each has a time, and a function to call then.
        self.runs = []  # Each has a node, and the version with which it has started the service.
        self.calls = []  # Each has a node, and the function of `hold_program` that ran there.
        self.served_before_release = None  # For how long, when the first standby was released.
        self.data_user = ""
        self.directories = ["/data"]
        self.has_files = {}  # This has each directory that the active node has mounted.
        self.is_restore_unfinished = None  # The active node reads this from the shared disk.
        self.failure = None  # The node on which the published version has failed.
        self.failed_application = None  # A new publication of that version ends the failure.
        self.started_status = {}  # What the node reports on which the service has started.

    def __getitem__(self, name):
        return self.nodes[name]

    @property
    def held(self):
        return {name for name, node in self.nodes.items() if node.is_held}

    def edit(self, change):
        publish_change(ClusterSession("", False, self.cluster.state), change)

    def publish(self, version):
        self.edit(lambda release: publish(release, version))

    def schedule(self, seconds, function):
        self.events.append((self.now + seconds, function))

    def fail_version(self, name):
        self.failure = name
        self.failed_application = self.cluster.read_release().application

    def power_off(self, name):
        self[name].is_down = True
        self[name].serves_from = None

    def power_on(self, name):
        self[name].is_down = False

    def sleep(self, seconds):
        with self.lock:
            self.advance()
            self.now += seconds
            self.poll_count += 1
            assert self.poll_count < MAX_POLLS, "The command is still waiting."
            for event in [event for event in self.events if event[0] <= self.now]:
                self.events.remove(event)
                event[1]()

    # ---- The agents

    def advance(self):
        """Let each node do what the release asks of it."""
        release = self.cluster.read_release()
        stop = read_service_stop(release)
        if release.application != self.failed_application:
            self.failure = None
        for name, node in self.nodes.items():
            if node.is_down:
                continue
            if name == self.find_active_node():
                self.advance_active_node(name, stop, release.application)
            else:
                self.advance_standby(name, stop, release)

    def find_active_node(self):
        """Return the most preferred node that may serve. A proven version comes before all else."""
        release = self.cluster.read_release()
        names = [name for name in NODES if name not in release.drained and not self[name].is_down]
        version = release.application.version
        return min(names, key=lambda name: self[name].proven != version, default="")

    def advance_active_node(self, name, stop, application):
        node = self[name]
        if node.is_held:
            node.serves_from = None
            return
        if node.serves_from is None:
            node.serves_from = self.now + self.start_seconds
            self.runs.append((name, node.installed))
        is_on_trial = stop.canary == name and node.installed == application.version
        has_served = self.now - node.serves_from >= VERSION_TRIAL_SECONDS
        if is_on_trial and has_served and not self.failure:
            node.proven = node.installed

    def advance_standby(self, name, stop, release):
        node = self[name]
        node.serves_from = None
        version = release.application.version
        attempt = (version, release.application.publication)
        has_passed = any(peer.proven == version for peer in self.nodes.values())
        has_turn = stop.canary == name or (has_passed and name not in release.drained)
        if has_turn and node.proven != version and node.attempt != attempt:
            node.attempt = attempt
            node.installed = HALF_INSTALLED
            node.proven = ""
            seconds = self.catch_up_seconds if has_passed else self.install_seconds
            node.installs_until = self.now + seconds
        if node.installs_until is not None and self.now >= node.installs_until:
            node.installs_until = None
            node.has_setup_failed = node.setup_fails
            if not node.setup_fails:
                node.installed = version
                node.proven = version if has_passed else ""
            elif stop.canary == name:
                self.fail_version(name)

    def measure_serving_seconds(self, name):
        serves_from = self[name].serves_from
        return 0 if serves_from is None else max(0, self.now - serves_from)

    def build_status(self, name):
        with self.lock:
            self.advance()
            release = self.cluster.read_release()
            stop = read_service_stop(release)
            node = self[name]
            version = release.application.version
            fields = {
                "role": "active" if self.passes_probe(name) else "passive",
                "units": UNITS if self.directories else UNITS[1:],
                "stop": to_json(stop),
                "drained": name in release.drained,
                "held_by_stop": node.is_held,
                "stopped_units": UNITS[1:] if node.is_held else (),
                "application": node.proven,
                "serving_seconds": self.measure_serving_seconds(name),
                "start_seconds": 2 * self.start_seconds,
                "codes": {},
            }
            if fields["role"] == "active":
                fields["successors"] = self.list_successors(name, release)
            if stop.canary and self[stop.canary].installed == version:
                fields["awaited_canary"] = stop.canary
            if node.proven != version:
                fields["application_due"], reason = self.describe_rollout(node, version)
                fields["codes"]["application_due"] = reason | {"version": version}
            if node.has_setup_failed:
                error = Reason("setup_failed", SETUP_ERROR)
                fields |= {"setup": error, "unfit": Reason("not_set_up", SETUP_ERROR, error)}
                fields["failed_setup"] = FailedSetup(node.attempt[0], bool(node.installs_until))
                is_proven = any(peer.proven == version for peer in self.nodes.values())
                fields["passed_over"] = is_proven and node.attempt[0] == version
            if node.serves_from is None:
                return fields
            codes = fields["codes"] | self.started_status.get("codes", {})
            return fields | self.started_status | {"codes": codes}

    def list_successors(self, active, release):
        return [
            name
            for name, node in self.nodes.items()
            if name not in (active, *release.drained) and node.proven and not node.is_down
        ]

    def describe_rollout(self, node, version):
        if self.failure:
            message = f"version {version} failed on {self.failure}: {self.failure_reason}"
            return message, {"code": "application_failed", "node": self.failure}
        if node.installs_until is not None:
            return f"version {version} is being installed", {"code": "application_set_up"}
        return f"the node is waiting to install version {version}", {"code": "application_waits"}

    def passes_probe(self, name):
        """Return whether a node is active. A held one is, although it runs no unit."""
        with self.lock:
            self.advance()
            is_ready = self[name].is_held or self.measure_serving_seconds(name) > 0
            return name == self.find_active_node() and is_ready

    def serve_status(self, name, request):
        if not name or self[name].is_down:
            return Page("down", 503)
        return self.cluster.make_status_handler(name)(request)

    def serve_probe(self, name):
        return Page() if self.passes_probe(name) else Page("no", 404)

    # ---- The functions of `hold_program`

    def call(self, name, function):
        if self[name].is_down:
            raise NodeAccessError(f"Could not log in to {name}.")
        self.calls.append((name, function.__name__))
        with self.lock:
            self.advance()
            return getattr(self, function.__name__)(name)

    def find_data_user(self, _name):
        return self.data_user

    def hold_service(self, name):
        self[name].is_held = True
        return self.read_report(name)

    def resume_service(self, name):
        self[name].is_held = False

    def release_passive_node(self, name):
        self[name].is_held = False
        if self.runs and self.served_before_release is None:
            self.served_before_release = max(map(self.measure_serving_seconds, NODES))

    def read_report(self, name):
        node = self[name]
        return {
            "status": self.serve_status(name, None).body,
            "date": email.utils.formatdate(usegmt=True),
            "has_probe": self.passes_probe(name),
            "has_role": name == self.find_active_node(),
            "is_held": node.is_held,
            "recorded_units": [],
            "directories": self.directories,
            "has_files": self.has_files if name == self.find_active_node() else {},
            "restore_unfinished": (
                self.is_restore_unfinished if name == self.find_active_node() else None
            ),
            "installed_hash": "" if node.installed == HALF_INSTALLED else node.installed[-8:],
        }


@pytest.fixture
def nodes(cluster, monkeypatch):
    nodes = HeldNodes(cluster)
    stop = ServiceStop("node1", held=NODES)
    nodes.edit(lambda release: begin_stop(publish(release, OLD), stop))
    cluster.extra_status = nodes.build_status
    for name, site in cluster.sites.nodes.items():
        site.pages["/status.json"] = lambda request, name=name: nodes.serve_status(name, request)
        site.pages["/probe.html"] = lambda _, name=name: nodes.serve_probe(name)
    cluster.sites.balancer.pages["/status.json"] = lambda request: nodes.serve_status(
        nodes.find_active_node(), request
    )
    # This stands for SSH.
    monkeypatch.setattr(NodeAccess, "call", lambda _, name, call, *__: nodes.call(name, call))
    clock = SimpleNamespace(monotonic=lambda: nodes.now, sleep=nodes.sleep)
    fast_clock = SimpleNamespace(
        monotonic=clock.monotonic, sleep=lambda seconds: nodes.sleep(POLL_SECONDS * seconds)
    )
    for module in (start_monitor, resume_node, rollout_progress, start_version, stop_service):
        monkeypatch.setattr(module, "time", fast_clock)
    monkeypatch.setattr(data_checks, "time", fast_clock)
    monkeypatch.setattr(cluster_view, "time", clock)
    return nodes
