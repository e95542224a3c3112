"""Simulate one row of the outage table, tests/protocol/outages.txt, which explains the values."""

import math
import random
import tempfile
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.protocol.simulator.conditions import Database
from tests.protocol.simulator.liveness import SAMPLE_SECONDS
from tests.protocol.simulator.simulation import Simulation
from tests.protocol.simulator.units import CHECK, DISK, MAIN
from tests.protocol.support.bad_updates import UpdatedCluster
from tests.protocol.support.clusters import AGENT, SHOP, patch_clock_and_systemd
from tests.protocol.support.releases import make_release, publish
from tests.protocol.support.rollouts import RolloutCluster
from tests.support.contexts import with_status

SEED = 1
POWER_OFF_SECONDS = 60
STABLE_SECONDS = 30  # An outage is over once clients have been served for this long.
NEVER_SECONDS = 1800  # An outage that lasts this long counts as endless.

DAEMONS = {
    "one server": None,
    "listed db": Database(is_listed=True),
    "pulled-in db": Database(),
    "pulled-in cache": Database(),
}


class Scenario(NamedTuple):
    """A cluster and an event, in the words of the table."""

    event: str
    standby: str
    nodes: str
    service: str
    check: str
    disk: str
    restart: str
    start_seconds: str


class SteadyRandom(random.Random):
    """Gives long durations their mean, so that one more draw in the simulator moves no figure."""

    def uniform(self, a, b):
        return (a + b) / 2 if b - a > 1 else super().uniform(a, b)


class MeasuredCluster(Simulation):
    """Adds up the time for which clients are not served."""

    def __init__(self, *args):
        super().__init__(*args)
        self.random = SteadyRandom(SEED)
        self.unserved_seconds = 0.0
        self.last_unserved_at = 0.0
        self.drained = ()
        self.server_recovery_seconds = 0  # The main server holds the data, and recovers it.

    def compute_allowed_outage_seconds(self):
        return math.inf  # The table has the limit for each row.

    def _check_liveness(self):
        if not any(map(self.serves_clients, self.nodes.values())):
            self.unserved_seconds += SAMPLE_SECONDS
            self.last_unserved_at = self.now
        super()._check_liveness()

    def _start_target(self, node):
        if node.service_fault == "hangs":
            node.service_fault = ""  # Only one process has hung.
        super()._start_target(node)

    def _set_service_state_later(self, node, seconds, state):
        if state == "running" and self._locate_data(node) in self.unclean_data:
            seconds += self.server_recovery_seconds
        super()._set_service_state_later(node, seconds, state)

    def _set_service_state(self, node, state):
        if state == "running" and self.server_recovery_seconds:
            self.unclean_data.discard(self._locate_data(node))
        super()._set_service_state(node, state)

    def drain(self, *names):
        """Drain these nodes, and undrain all others."""
        self.drained = names
        for name, context in self.contexts.items():
            self.contexts[name] = context._replace(drained=names)

    def get_active_node(self):
        (name,) = self.active()
        return self.nodes[name]

    def set_database_recovery(self, seconds):
        database = replace(self.conditions.database, recovery_seconds=seconds)
        self.conditions = replace(self.conditions, database=database)

    def run_until_true(self, condition):
        """Run until the condition holds. Return False if it never does."""
        deadline = self.now + NEVER_SECONDS
        while not condition():
            if self.now > deadline:
                return False
            self.run_for(1)
        return True

    def run_until_stable(self):
        """Run until an outage is over. Return False if it never is."""
        self.run_for(STABLE_SECONDS)
        return self.run_until_true(lambda: self.now - self.last_unserved_at > STABLE_SECONDS)


class MeasuredUpdates(MeasuredCluster, UpdatedCluster):
    def drain(self, *names):
        self.drained = names
        self.publish_release(drained=list(names))


class MeasuredRollout(MeasuredCluster, RolloutCluster):
    generation = 1

    def drain(self, *names):
        self.drained = names
        self.publish_version("one")

    def publish_version(self, version):
        self.generation += 1
        application = self.application(version)
        release = make_release(self.generation, application=application, drained=[*self.drained])
        publish(self, release)


# The standby


def fail_health_checks_on_passive_nodes(cluster):
    passive_names = [name for name, node in cluster.nodes.items() if not node.probe]
    cluster.unhealthy = dict.fromkeys(passive_names, "its health check failed")
    repeat = partial(fail_health_checks_on_passive_nodes, cluster)
    cluster.at(cluster.now + 1, repeat)


def put_standby_into_backoff(cluster):
    """Let node2 lose the role twice by its own fault, which leaves no failed unit behind."""
    drained = cluster.drained
    standby = cluster.nodes["node2"]
    cluster.drain("node1", "node3")
    for _ in range(2):
        assert cluster.run_until_true(lambda: standby.probe)
        cluster.run_for(5)
        cluster._apply_fence(standby, None)
    assert cluster.run_until_true(lambda: standby.probe)
    cluster.drain(*drained)
    assert cluster.run_until_true(lambda: cluster.nodes["node1"].probe)
    cluster.run_for(5)
    assert standby.state.backoff.failures == 2


STANDBYS = {
    "sound": lambda _: None,
    "broken": lambda cluster: cluster.set_service_fault(["node2"], "fails"),
    "unhealthy": fail_health_checks_on_passive_nodes,
    "in backoff": put_standby_into_backoff,
}


# The events. Each returns when its cause is complete.


def cut_power(cluster, _scenario):
    cluster.crash("node1")
    cluster.at(cluster.now + POWER_OFF_SECONDS, lambda: cluster.boot("node1"))


def crash_server(cluster, _scenario):
    cluster.fail_service(cluster.get_active_node().name)


def hang_service(cluster, scenario):
    node = cluster.nodes["node1"]
    if scenario.check == "yes":
        cluster.set_service_fault(["node1"], "hangs")
    else:  # `set_service_fault` assumes that some unit notices the hang.
        node.service_fault = "hangs"
        node.service_fault_until = math.inf


def install_bad_update(cluster, scenario):
    requested_at = cluster.patch("fails", drained=[*cluster.drained])
    # The active node does not hand over to an unhealthy one, so the trial then never begins.
    name, step = ("node2", "done") if scenario.standby == "unhealthy" else ("node1", "failed")
    assert cluster.run_until_true(lambda: cluster.read_progress(name)[:2] == (requested_at, step))


def publish_bad_version(cluster, _scenario):
    cluster.version_faults["bad"] = "fails"
    cluster.publish_version("bad")
    assert cluster.run_until_true(lambda: any("failed" in step for step in cluster.rollout_log))


def force_recovery(seconds, cluster, scenario):
    """Cut the power. Without a shared disk, each node's own copy of the data needs the recovery."""
    if scenario.service.endswith(" db"):
        cluster.set_database_recovery(seconds)
    else:
        cluster.server_recovery_seconds = seconds
    cluster.unclean_data.update(cluster.order)
    cut_power(cluster, scenario)


def break_all_nodes(how, seconds, cluster):
    """Give all nodes a fault. The outage counts from the moment at which this function returns."""
    cluster.set_service_fault(cluster.order, how)
    cluster.run_for(seconds)
    cluster.unserved_seconds = 0.0


def break_all_nodes_briefly(how, seconds, cluster, _scenario):
    break_all_nodes(how, seconds, cluster)
    cluster.set_service_fault(cluster.order, "")


def break_all_nodes_and_repair_one(cluster, _scenario):
    break_all_nodes("fails", 100, cluster)
    passive_nodes = [node for node in cluster.nodes.values() if not node.state.has_role]
    last_in_line = max(passive_nodes, key=lambda node: node.state.backoff.last_active_term)
    cluster.set_service_fault([last_in_line.name], "")


EVENTS = {
    "power cut": cut_power,
    "crash": crash_server,
    "hang": hang_service,
    "bad update": install_bad_update,
    "bad version": publish_bad_version,
    "short recovery": partial(force_recovery, 90),
    "long recovery": partial(force_recovery, 400),
    "all fail, it ends": partial(break_all_nodes_briefly, "fails", 100),
    "all fail, one repaired": break_all_nodes_and_repair_one,
    "all exit, it ends": partial(break_all_nodes_briefly, "ends", 600),
}

VALUES = Scenario(
    event=tuple(EVENTS),
    standby=tuple(STANDBYS),
    nodes=("three", "witness"),
    service=tuple(DAEMONS),
    check=("yes", "no"),
    disk=("yes", "no"),
    restart=("yes", "no"),
    start_seconds=("60", "300"),
)
"""The values of each column, of which the table has every pair."""


# Rarer standbys and events, which have a few rows each. Any node may be active at first.


def repair_all_nodes_after_outage(cluster):
    """Leave the standbys sound, but with an hour of backoff."""
    nodes = [cluster.nodes["node1"], cluster.nodes["node2"]]
    cluster.set_service_fault(cluster.order, "ends")
    assert cluster.run_until_true(lambda: all(node.state.backoff.failures > 3 for node in nodes))
    cluster.set_service_fault(cluster.order, "")
    assert cluster.run_until_stable()
    for node in cluster.nodes.values():
        node.service_failed = False  # The operator runs `systemctl reset-failed`.
    assert cluster.run_until_stable()


def repair_active_node_after_outage(cluster):
    repair_all_nodes_after_outage(cluster)
    passive_names = [name for name in cluster.order if name not in cluster.active()]
    cluster.set_service_fault(passive_names, "fails")


def break_server(cluster, _scenario):
    cluster.set_service_fault(cluster.active(), "fails")


def restart_broken_server(cluster, scenario):
    break_server(cluster, scenario)
    cluster.start_unit(cluster.get_active_node().name, MAIN)


def leave_data_unclean(event, cluster, scenario):
    cluster.set_database_recovery(20)
    cluster.unclean_data.add(DISK)
    event(cluster, scenario)


def recover_database_in_place(cluster, _scenario):
    node = cluster.get_active_node()
    cluster.set_database_recovery(90)
    cluster.unclean_data.add(DISK)
    cluster.start_database(node)
    cluster.fail_service(node.name)
    cluster.start_unit(node.name, MAIN)


RARE_STANDBYS = {
    "repaired": repair_all_nodes_after_outage,
    "still broken": repair_active_node_after_outage,
}
RARE_EVENTS = {
    "breaks": break_server,
    "failed restart": restart_broken_server,
    "breaks, recovery": partial(leave_data_unclean, break_server),
    "crash, recovery": partial(leave_data_unclean, crash_server),
    "recovery in place": recover_database_in_place,
}


def create_cluster(scenario, root, monkeypatch):
    """Return the simplest simulated cluster in which the scenario's event can happen."""
    units = {DISK: scenario.disk, CHECK: scenario.check}
    conditions = replace(
        SHOP,
        extra_units=tuple(unit for unit, answer in units.items() if answer == "yes"),
        database=DAEMONS[scenario.service],
        restart_seconds=0.1 if scenario.restart == "yes" else None,
    )
    if scenario.event == "bad update":
        cluster = MeasuredUpdates(conditions, SEED, root)
    elif scenario.event == "bad version":
        cluster = MeasuredRollout(conditions, SEED, root, "one")
    else:
        return MeasuredCluster(conditions, SEED, AGENT)
    patch_clock_and_systemd(monkeypatch, cluster)
    return cluster


def measure_outage(scenario):
    """Return for how many seconds clients are not served in a scenario, or infinity."""
    with tempfile.TemporaryDirectory() as root, pytest.MonkeyPatch.context() as monkeypatch:
        cluster = create_cluster(scenario, Path(root), monkeypatch)
        for name, context in cluster.contexts.items():
            cluster.contexts[name] = with_status(context, start_seconds=int(scenario.start_seconds))
        if scenario.nodes == "witness":
            cluster.drain("node3")
        cluster.run_until(61)
        (STANDBYS | RARE_STANDBYS)[scenario.standby](cluster)
        assert cluster.serves_clients(cluster.get_active_node())
        assert cluster.active() == ["node1"] or scenario.event not in VALUES.event
        cluster.unserved_seconds = 0.0
        (EVENTS | RARE_EVENTS)[scenario.event](cluster, scenario)
        return math.ceil(cluster.unserved_seconds) if cluster.run_until_stable() else math.inf
