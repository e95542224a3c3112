"""Simulate faults during an application rollout.

node1 is active, and node2 is the canary. test_rollout_steps.py covers the single decisions.
"""

import pytest

from tests.protocol.simulator import services
from tests.protocol.simulator.units import MAIN
from tests.protocol.support.clusters import AGENT
from tests.protocol.support.patching import is_fully_patched
from tests.protocol.support.releases import NEW_BUILD, make_release, publish
from tests.protocol.support.rollouts import RolloutCluster, make_rollout_cluster
from tests.support.messages import assert_names

__all__ = ["make_rollout_cluster"]  # Makes the fixture available here.

ALL_ONE = ["one"] * 3
ALL_TWO = ["two"] * 3
BAD_ON_CANARY = ["one", "bad", "one"]


def run_until_active(simulation, name):
    """Run until the named node is active."""
    deadline = simulation.now + 300
    while simulation.active() != [name]:
        simulation.run_for(2)
        assert simulation.now < deadline, simulation.rollout_log


def list_steps_since(simulation, line):
    """Return the state and node of each rollout step from that line of the log on."""
    return [entry[6:8] for entry in simulation.rollout_log[line:] if len(entry) > 4]


def get_failure_reason(simulation):
    """Return the reason for the failed rollout, on which all nodes must agree."""
    (reason,) = {feature.state.rollout_step.reason for _, feature in simulation.features.values()}
    return reason


class ServiceExits(RolloutCluster):
    """The bad version's service exits with code 0, which looks like a manual stop."""

    def _set_service_state(self, node, state):
        super()._set_service_state(node, state)
        if state == "running" and self.installed_version(node.name) == "bad":

            def ends():
                if node.service == "running":
                    super(ServiceExits, self)._set_service_state(node, "stopped")
                    node.stopped_units[MAIN] = 0

            self.at(self.now + 2, ends, node)


class NoUnitEnabled(RolloutCluster):
    """The bad version enables no unit."""

    def _build_context(self, node):
        is_bad = self.installed_version(node.name) == "bad"
        node.service_enabled = not is_bad
        joined = self.paths[node.name].agent_unit.parent / "active.target.wants/writer.service"
        if is_bad:
            joined.unlink(missing_ok=True)
        else:
            joined.touch()
        return super()._build_context(node)


class StartCrashesVm(RolloutCluster):
    """Starting the bad version crashes the VM, which then reboots."""

    kills = 0

    def _start_service(self, node):
        super()._start_service(node)
        if self.installed_version(node.name) == "bad":
            self.kills += 1
            self.at(self.now + 0.4, lambda: self.crash(node.name), node)
            self.at(self.now + 40, lambda: None if node.up else self.boot(node.name))


class SetupBlocksNetwork(RolloutCluster):
    """The bad version's setup.sh cuts the node off at once."""

    def run_setup_script(self, node):
        super().run_setup_script(node)
        if self.installed_version(node.name).startswith("bad"):
            others = [name for name in self.order if name != node.name]
            self.at(self.now + 0.3, lambda: [self.cut(node.name, other) for other in others])


class SetupHangs(RolloutCluster):
    """The bad version's setup.sh never finishes."""

    def run_setup_script(self, node):
        if self.installed_version(node.name) != "bad":
            super().run_setup_script(node)


@pytest.mark.parametrize(
    ("kind", "outage_seconds", "facts"),
    [
        (ServiceExits, 15, ["writer.service"]),
        (NoUnitEnabled, 1, ["active.target"]),
        (StartCrashesVm, 25, []),
        (SetupBlocksNetwork, 1, []),
        (SetupHangs, 1, ["setup.sh", 60]),
    ],
)
def test_silently_failing_version_stays_on_one_node(
    kind, outage_seconds, facts, make_rollout_cluster
):
    pace = {"look_seconds": 20} if kind is SetupHangs else {}
    simulation = make_rollout_cluster(1, kind=kind, **pace)
    simulation.publish_all(2, "bad")
    simulation.run_for(4000 if kind is SetupHangs else 900)
    assert simulation.installed_versions() == BAD_ON_CANARY
    assert simulation.active() == ["node1"]
    assert simulation.longest_outage_seconds < outage_seconds
    if kind is not SetupBlocksNetwork:  # An isolated node2 never learns of the failure.
        assert_names(get_failure_reason(simulation), *facts)
    if kind is ServiceExits:  # `status` names the unit whose journal to read.
        reason = simulation.contexts["node2"].problems.failed_version_reason
        assert reason.code == "application_failed"
        assert reason.fields["unit"] == "writer.service"
    if kind is StartCrashesVm:
        assert get_failure_reason(simulation) == AGENT.CanaryProblem.DEMOTED_TWICE
        assert simulation.kills == 2
    simulation.heal()
    simulation.publish_all(3, "one")  # The documented way to roll back.
    simulation.run_for(200)
    assert simulation.installed_versions() == ALL_ONE
    assert simulation.active() == ["node1"]


@pytest.mark.parametrize(("seed", "spare_nodes"), [(1, 1), (5, 2)], ids=["3 nodes", "5 nodes"])
def test_versions_that_cut_nodes_off_never_cost_the_majority(
    seed, spare_nodes, make_rollout_cluster
):
    simulation = make_rollout_cluster(seed, kind=SetupBlocksNetwork, look_seconds=5)
    for generation, text in enumerate(["bad", "bad 2", "one", "bad 3"], start=2):
        simulation.publish_all(generation, text)
        simulation.run_for(100)
    assert simulation.longest_outage_seconds == 0
    assert sum(text != "one" for text in simulation.installed_versions()) == spare_nodes
    simulation.publish_all(6, "two")
    simulation.run_for(700)
    simulation.heal()
    simulation.run_for(700)
    assert set(simulation.installed_versions()) == {"two"}


def test_drain_of_cut_off_canary_lets_a_version_end_an_outage(make_rollout_cluster):
    simulation = make_rollout_cluster(1, kind=SetupBlocksNetwork)
    simulation.publish_all(2, "bad")
    simulation.run_for(100)
    simulation.set_service_fault(simulation.order, "fails")
    simulation.fail_service("node1")
    simulation.publish_all(3, "two")
    simulation.run_for(200)
    assert simulation.installed_versions() == BAD_ON_CANARY
    assert simulation.outage_seconds > 100
    simulation.publish_all(4, "two", drained=["node2"])
    simulation.run_for(600)
    assert simulation.installed_versions() == ["two", "bad", "two"], simulation.rollout_log
    assert simulation.outage_seconds == 0


class SetupNeedsNetwork(RolloutCluster):
    """setup.sh needs the network, and is retried until it succeeds."""

    def run_setup_script(self, node):
        paths = self.paths[node.name]
        text = self.installed_version(node.name)
        self.rollout_log.append((round(self.now), node.name, "sets up", text))

        def attempt():
            if self.installed_version(node.name) != text:
                return
            if text == "bad" or any(node.name in pair for pair in self.cuts):
                (paths.config_dir / "setup.failed").write_text("setup.sh failed (exit code 100)\n")
                self.at(self.now + 20, attempt, node)
            else:
                (paths.config_dir / "setup.failed").unlink(missing_ok=True)
                (paths.config_dir / "setup.done").touch()

        self.at(self.now + 15, attempt, node)


def publish_until_setup_runs(simulation, text):
    """Publish a version, and run until the canary is setting it up."""
    simulation.publish_all(2, text)
    while simulation.installed_version("node2") != text:
        simulation.run_for(1)
    simulation.run_for(5)


@pytest.mark.parametrize("seconds", [75, 300])
@pytest.mark.parametrize("loses", ["power", "network"])
def test_rollout_survives_canary_being_offline_for_minutes(loses, seconds, make_rollout_cluster):
    simulation = make_rollout_cluster(1, kind=SetupNeedsNetwork)
    publish_until_setup_runs(simulation, "two")
    if loses == "power":
        simulation.crash("node2")
        simulation.run_for(seconds)
        simulation.boot("node2")
    else:
        simulation.isolate("node2")
        simulation.run_for(seconds)
        simulation.heal()
    simulation.run_for(700)
    assert simulation.installed_versions() == ALL_TWO, simulation.rollout_log
    assert simulation.active() == ["node1"], simulation.rollout_log


def test_failed_installer_aborts_rollout_even_if_network_is_flaky(make_rollout_cluster):
    simulation = make_rollout_cluster(1, kind=SetupNeedsNetwork)
    publish_until_setup_runs(simulation, "bad")
    for _ in range(6):
        simulation.run_for(25)
        simulation.isolate("node2")
        simulation.run_for(25)
        simulation.heal()
    simulation.run_for(10)
    assert_names(get_failure_reason(simulation), "setup.sh", 100)


class SetupHangsOnNode3(RolloutCluster):
    """setup.sh never finishes on node3."""

    def run_setup_script(self, node):
        if node.name != "node3":
            super().run_setup_script(node)


def test_hung_installer_on_one_node_does_not_block_failback(make_rollout_cluster):
    simulation = make_rollout_cluster(1, kind=SetupHangsOnNode3)
    simulation.publish_all(2, "two")
    simulation.run_for(500)
    assert simulation.installed_version("node1") == "two", simulation.rollout_log
    assert simulation.active() == ["node1"], simulation.rollout_log


def test_hung_installer_delays_os_updates_by_about_an_hour(make_rollout_cluster):
    simulation = make_rollout_cluster(1, kind=SetupHangsOnNode3, look_seconds=20)
    since = int(simulation.now)
    simulation.publish_all(2, "two", patch_requested_at=since)
    simulation.run_for(3600)
    assert not is_fully_patched(simulation, since)
    simulation.run_for(1800)
    assert is_fully_patched(simulation, since), simulation.log


def test_rollout_halts_if_new_version_fails_after_passing_canary_phase(
    make_rollout_cluster, monkeypatch
):
    monkeypatch.setitem(services.ENDS_AFTER_SECONDS, "ends late", (110, 120))
    simulation = make_rollout_cluster(1, restart_seconds=None)
    simulation.version_faults["bad"] = "ends late"
    simulation.publish_all(2, "bad")
    simulation.run_for(600)
    assert "one" in simulation.installed_versions()
    (active,) = simulation.active()
    assert simulation.installed_version(active) == "one"


def test_agent_update_and_application_rollout_both_finish_if_they_overlap(make_rollout_cluster):
    simulation = make_rollout_cluster(1)
    simulation.publish_all(2, "two")
    run_until_active(simulation, "node2")
    simulation.run_for(30)
    simulation.publish_all(3, "two", build=NEW_BUILD)
    simulation.run_for(600)
    assert simulation.installed_versions() == ALL_TWO
    assert simulation.active() == ["node1"]
    assert {node.build for node in simulation.nodes.values()} == {NEW_BUILD}


def test_failed_version_is_retried_only_when_republished(make_rollout_cluster):
    simulation = make_rollout_cluster(1)
    simulation.version_faults["bad"] = "fails"
    simulation.publish_all(2, "bad")
    simulation.run_for(200)
    line = len(simulation.rollout_log)
    simulation.publish_all(3, "bad", drained=["node2"])
    simulation.run_for(60)
    simulation.crash("node2")
    simulation.run_for(60)
    simulation.boot("node2")
    simulation.publish_all(4, "bad")
    simulation.run_for(200)
    assert simulation.installed_versions() == BAD_ON_CANARY
    assert simulation.active() == ["node1"]
    assert {*list_steps_since(simulation, line)} <= {("failed", "node2")}

    simulation.version_faults.clear()  # The fault was the node's, and has been repaired.
    simulation.set_service_fault(["node2"], "")
    simulation.publish_again("bad")
    simulation.publish_all(5, "bad")
    simulation.run_for(600)
    assert simulation.installed_versions() == ["bad"] * 3
    assert simulation.active() == ["node1"]


def test_vm_replaced_during_failed_version_stays_passive_until_corrected(make_rollout_cluster):
    """The new VM never sees the step that failed the version of its first boot."""
    simulation = make_rollout_cluster(1)
    simulation.version_faults["bad"] = "hangs"
    simulation.publish_all(2, "bad")
    simulation.run_for(200)
    simulation.replace_vm("node1", "bad")
    simulation.version_faults["worse"] = "setup"
    simulation.publish_all(3, "worse")
    for _ in range(300):
        simulation.run_for(1)
        assert "node1" not in simulation.active()
    assert simulation.active() == ["node3"]
    assert simulation.installed_versions() == ["bad", "worse", "one"]
    simulation.publish_all(4, "two")
    simulation.run_for(900)
    assert simulation.installed_versions() == ALL_TWO, simulation.rollout_log
    assert simulation.outage_seconds == 0


class FirstStartFails(RolloutCluster):
    """The service always needs a second start, because its database is not yet up."""

    def _start_service(self, node):
        super()._start_service(node)
        if len(node.service_starts) == 1:
            number = node.service_id
            self.at(
                self.now + 0.01,
                lambda: node.service_id == number and self._set_service_state(node, "failed"),
                node,
            )


class CheckNeedsService(RolloutCluster):
    """A health check queries the service, so it fails on all passive nodes."""

    def _build_context(self, node):
        serves = node.service == "running"
        self.unhealthy[node.name] = "" if serves else "its health check asks.sh failed"
        return super()._build_context(node)


class UnhealthyCanary(RolloutCluster):
    """A health check fails on node2, regardless of the version."""

    def _build_context(self, node):
        self.unhealthy["node2"] = "its health check space.sh failed"
        return super()._build_context(node)


class WitnessDiskFull(RolloutCluster):
    """node3 is a small witness without space for the new version."""

    def run_setup_script(self, node):
        self.version_faults["two"] = "setup" if node.name == "node3" else ""
        super().run_setup_script(node)


@pytest.mark.parametrize(
    "kind", [FirstStartFails, CheckNeedsService, UnhealthyCanary, WitnessDiskFull]
)
def test_unrelated_node_problem_does_not_block_good_version(kind, make_rollout_cluster):
    simulation = make_rollout_cluster(1, kind=kind)
    simulation.publish_all(2, "two")
    simulation.run_for(700)
    assert simulation.installed_versions() == ALL_TWO, simulation.rollout_log
    assert simulation.active() == ["node2" if kind is CheckNeedsService else "node1"]


def test_version_that_already_runs_is_accepted_without_canary_phase(make_rollout_cluster):
    simulation = make_rollout_cluster(1, first=None)
    simulation.fail_service("node1")  # `Restart=always` brings it back.
    simulation.run_for(200)
    newest = make_release(2, application=simulation.application("one"))
    publish(simulation, newest, after=(0, 0, 20))
    simulation.run_for(300)
    assert simulation.active_history() == ["node1"]
    assert {feature.state.rollout_step.state for _, feature in simulation.features.values()} == {
        "proven"
    }


def test_bad_version_stays_on_one_node_despite_partial_partition(make_rollout_cluster):
    simulation = make_rollout_cluster(1)
    simulation.version_faults["bad"] = "fails"
    simulation.cut("node2", "node3")
    simulation.run_for(30)
    simulation.publish_all(2, "bad")
    simulation.run_for(300)
    assert simulation.installed_versions() == BAD_ON_CANARY
    assert simulation.active() == ["node1"]


@pytest.mark.parametrize("text", ["two", "bad"])
@pytest.mark.parametrize("number", range(1, 8))
@pytest.mark.rotating
def test_rollout_survives_coordinator_crash_after_any_step(number, text, make_rollout_cluster):
    simulation = make_rollout_cluster(1)
    simulation.version_faults["bad"] = "hangs"
    simulation.publish_all(2, text)
    steps = {}
    while len(steps) < number and simulation.now < 600:
        simulation.run_for(0.25)
        for name, (_, feature) in simulation.features.items():
            if (
                simulation.nodes[name].state.role
                and feature.state.term == feature.state.rollout_step.term
            ):
                steps.setdefault(feature.state.rollout_step[:2], name)
    *_, leader = steps.values()
    simulation.crash(leader)
    simulation.at(simulation.now + 60, lambda: simulation.boot(leader))
    simulation.run_for(900)
    have = sorted(simulation.installed_versions())
    assert have == (ALL_TWO if text == "two" else sorted(BAD_ON_CANARY)), simulation.rollout_log
    assert simulation.active() == ["node1"]
    assert simulation.longest_outage_seconds < 70  # Two nodes fail in a row.
