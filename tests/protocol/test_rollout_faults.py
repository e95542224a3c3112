"""What may happen while the active node leads a new version of the application to the others.

node1 is active, and node2 is the first to try a version. test_steps.py has each single decision.
"""

import pytest

from tests.protocol.simulator import services
from tests.protocol.support.patching import is_fully_patched
from tests.protocol.support.releases import NEW_BUILD, make_release, publish
from tests.protocol.support.rollouts import RolloutCluster, make_rollout_cluster

__all__ = ["make_rollout_cluster"]  # Makes the fixture available here.

ONE = ["one"] * 3
TWO = ["two"] * 3
STAYS = ["one", "bad", "one"]


def until_active(simulation, name):
    """Wait until the role has moved there."""
    deadline = simulation.now + 300
    while simulation.active() != [name]:
        simulation.run_for(2)
        assert simulation.now < deadline, simulation.rollout_log


def steps_since(simulation, line):
    """The states and nodes of all steps after that line of the story."""
    return [entry[6:8] for entry in simulation.rollout_log[line:] if len(entry) > 4]


def why_failed(simulation):
    """What the nodes say of the version that has failed: all of them the same."""
    (said,) = {feature.state.rollout_step.reason for _, feature in simulation.features.values()}
    return said


class Ends(RolloutCluster):
    """The version's service ends with exit code 0, as if somebody had stopped it."""

    def _set_service_state(self, node, state):
        super()._set_service_state(node, state)
        if state == "running" and self.installed_version(node.name) == "bad":

            def ends():
                if node.service == "running":
                    super(Ends, self)._set_service_state(node, "stopped")
                    node.manually_stopped = True

            self.at(self.now + 2, ends, node)


class Forgets(RolloutCluster):
    """No unit of the version joins."""

    def _build_context(self, node):
        is_bad = self.installed_version(node.name) == "bad"
        node.service_enabled = not is_bad
        joined = self.paths[node.name].agent_unit.parent / "active.target.wants/writer.service"
        joined.unlink(missing_ok=True) if is_bad else joined.touch()
        return super()._build_context(node)


class Kills(RolloutCluster):
    """Its start kills the machine, which boots again."""

    kills = 0

    def _start_service(self, node):
        super()._start_service(node)
        if self.installed_version(node.name) == "bad":
            self.kills += 1
            self.at(self.now + 0.4, lambda: self.crash(node.name), node)
            self.at(self.now + 40, lambda: None if node.up else self.boot(node.name))


class Firewall(RolloutCluster):
    """Its setup.sh closes the network at once."""

    def run_setup_script(self, node):
        super().run_setup_script(node)
        if self.installed_version(node.name) == "bad":
            others = [name for name in self.order if name != node.name]
            self.at(self.now + 0.3, lambda: [self.cut(node.name, other) for other in others])


class Hangs(RolloutCluster):
    """Its setup.sh never ends."""

    def run_setup_script(self, node):
        if self.installed_version(node.name) != "bad":
            super().run_setup_script(node)


@pytest.mark.parametrize(
    ("kind", "outage_seconds", "expected_reason"),
    [
        (Ends, 15, "writer.service failed, or has ended"),
        (Forgets, 1, "no unit of it runs with the role"),
        (Kills, 25, "it lost the role before it had served for long enough, twice"),
        (Firewall, 1, ""),
        (Hangs, 1, "its setup.sh has not ended within 60 minutes"),
    ],
)
def test_a_version_that_fails_silently_stays_on_one_node(
    kind, outage_seconds, expected_reason, make_rollout_cluster
):
    pace = {"look_seconds": 20} if kind is Hangs else {}
    simulation = make_rollout_cluster(1, kind=kind, **pace)
    simulation.publish_all(2, "bad")
    simulation.run_for(4000 if kind is Hangs else 900)
    assert simulation.installed_versions() == STAYS
    assert simulation.active() == ["node1"]
    assert simulation.longest_outage_seconds < outage_seconds
    if kind is not Firewall:  # else node2 has not heard of it
        assert why_failed(simulation) == expected_reason
    if kind is Ends:  # `status` says what to read in the journal
        reason = simulation.contexts["node2"].local.unhealthy_reason
        assert reason.code == "application_failed"
        assert reason.fields["unit"] == "writer.service"
    if kind is Kills:
        assert simulation.kills == 2
    simulation.heal()
    simulation.publish_all(3, "one")  # the documented way back
    simulation.run_for(200)
    assert simulation.installed_versions() == ONE
    assert simulation.active() == ["node1"]


class Downloads(RolloutCluster):
    """Its setup.sh needs the network, and tries again until it succeeds."""

    def run_setup_script(self, node):
        paths = self.paths[node.name]
        text = self.installed_version(node.name)
        self.rollout_log.append((round(self.now), node.name, "sets up", text))

        def tries():
            if self.installed_version(node.name) != text:
                return
            if text == "bad" or any(node.name in pair for pair in self.cuts):
                (paths.config_dir / "setup.failed").write_text("setup.sh failed (exit code 100)\n")
                self.at(self.now + 20, tries, node)
            else:
                (paths.config_dir / "setup.failed").unlink(missing_ok=True)
                (paths.config_dir / "setup.done").touch()

        self.at(self.now + 15, tries, node)


def sets_up(simulation, text):
    """Publish a version, and wait until its first node is at it."""
    simulation.publish_all(2, text)
    while simulation.installed_version("node2") != text:
        simulation.run_for(1)
    simulation.run_for(5)


@pytest.mark.parametrize("seconds", [75, 300])
@pytest.mark.parametrize("loses", ["power", "network"])
def test_a_good_version_may_lose_its_first_node_for_minutes(loses, seconds, make_rollout_cluster):
    simulation = make_rollout_cluster(1, kind=Downloads)
    sets_up(simulation, "two")
    simulation.crash("node2") if loses == "power" else simulation.isolate("node2")
    simulation.run_for(seconds)
    simulation.boot("node2") if loses == "power" else simulation.heal()
    simulation.run_for(700)
    assert simulation.installed_versions() == TWO, simulation.rollout_log
    assert simulation.active() == ["node1"], simulation.rollout_log


def test_a_setup_that_fails_has_failed_after_a_minute_however_often_its_node_is_away(
    make_rollout_cluster,
):
    simulation = make_rollout_cluster(1, kind=Downloads)
    sets_up(simulation, "bad")
    for _ in range(6):
        simulation.run_for(25)
        simulation.isolate("node2")
        simulation.run_for(25)
        simulation.heal()
    simulation.run_for(10)
    assert why_failed(simulation) == "setup.sh failed (exit code 100)"


class Stuck(RolloutCluster):
    """On node3, setup.sh waits for ever."""

    def run_setup_script(self, node):
        if node.name != "node3":
            super().run_setup_script(node)


def test_the_preferred_node_gets_the_role_back_though_another_never_gets_the_version(
    make_rollout_cluster,
):
    simulation = make_rollout_cluster(1, kind=Stuck)
    simulation.publish_all(2, "two")
    simulation.run_for(500)
    assert simulation.installed_version("node1") == "two", simulation.rollout_log
    assert simulation.active() == ["node1"], simulation.rollout_log


def test_updates_wait_an_hour_at_most_for_a_node_that_never_gets_the_version(make_rollout_cluster):
    simulation = make_rollout_cluster(1, kind=Stuck, look_seconds=20)
    since = int(simulation.now)
    simulation.publish_all(2, "two", patch_requested_at=since)
    simulation.run_for(3600)
    assert not is_fully_patched(simulation, since)
    simulation.run_for(1800)
    assert is_fully_patched(simulation, since), simulation.log


def test_one_that_fails_before_all_have_it_does_not_reach_the_last_node(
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


def test_a_new_agent_during_the_trial_holds_up_nothing(make_rollout_cluster):
    simulation = make_rollout_cluster(1)
    simulation.publish_all(2, "two")
    until_active(simulation, "node2")
    simulation.run_for(30)
    simulation.publish_all(3, "two", build=NEW_BUILD)
    simulation.run_for(600)
    assert simulation.installed_versions() == TWO
    assert simulation.active() == ["node1"]
    assert {node.build for node in simulation.nodes.values()} == {NEW_BUILD}


def test_what_has_failed_is_tried_again_only_if_the_operator_asks_for_it(make_rollout_cluster):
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
    assert simulation.installed_versions() == STAYS
    assert simulation.active() == ["node1"]
    assert {*steps_since(simulation, line)} <= {("failed", "node2")}

    simulation.version_faults.clear()  # it was the node's fault, and is repaired
    simulation.set_service_fault(["node2"], "")
    simulation.publish_again("bad")
    simulation.publish_all(5, "bad")
    simulation.run_for(600)
    assert simulation.installed_versions() == ["bad"] * 3
    assert simulation.active() == ["node1"]


class Database(RolloutCluster):
    """Each start of the service needs a second one, until its database is there."""

    def _start_service(self, node):
        super()._start_service(node)
        if len(node.service_starts) == 1:
            number = node.service_id
            self.at(
                self.now + 0.01,
                lambda: node.service_id == number and self._set_service_state(node, "failed"),
                node,
            )


class Asks(RolloutCluster):
    """A health check asks the service, and so fails on all passive nodes."""

    def _build_context(self, node):
        serves = node.service == "running"
        self.unhealthy[node.name] = "" if serves else "its health check asks.sh failed"
        return super()._build_context(node)


class Sick(RolloutCluster):
    """One of node2's checks fails, whatever runs there."""

    def _build_context(self, node):
        self.unhealthy["node2"] = "its health check space.sh failed"
        return super()._build_context(node)


class Full(RolloutCluster):
    """node3 has no room for the version: it is a small witness."""

    def run_setup_script(self, node):
        self.version_faults["two"] = "setup" * (node.name == "node3")
        super().run_setup_script(node)


@pytest.mark.parametrize("kind", [Database, Asks, Sick, Full])
def test_what_ails_a_node_or_its_old_version_holds_up_no_good_one(kind, make_rollout_cluster):
    simulation = make_rollout_cluster(1, kind=kind)
    simulation.publish_all(2, "two")
    simulation.run_for(700)
    assert simulation.installed_versions() == TWO, simulation.rollout_log
    assert simulation.active() == ["node2" if kind is Asks else "node1"]


def test_an_application_that_has_served_for_long_is_not_tried(make_rollout_cluster):
    simulation = make_rollout_cluster(1, first=None)
    simulation.fail_service("node1")  # `Restart=always`
    simulation.run_for(200)
    newest = make_release(2, application=simulation.application("one"))
    publish(simulation, newest, after=(0, 0, 20))
    simulation.run_for(300)
    assert simulation.active_history() == ["node1"]
    assert {feature.state.rollout_step.state for _, feature in simulation.features.values()} == {
        "proven"
    }


def test_a_bad_version_stays_on_one_node_though_two_nodes_do_not_see_each_other(
    make_rollout_cluster,
):
    simulation = make_rollout_cluster(1)
    simulation.version_faults["bad"] = "fails"
    simulation.cut("node2", "node3")
    simulation.run_for(30)
    simulation.publish_all(2, "bad")
    simulation.run_for(300)
    assert simulation.installed_versions() == STAYS
    assert simulation.active() == ["node1"]


@pytest.mark.parametrize("text", ["two", "bad"])
@pytest.mark.parametrize("number", range(1, 8))
def test_whoever_leads_may_die_after_any_step(number, text, make_rollout_cluster):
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
    assert have == (TWO if text == "two" else sorted(STAYS)), simulation.rollout_log
    assert simulation.active() == ["node1"]
    assert simulation.longest_outage_seconds < 70  # two nodes fail in a row
