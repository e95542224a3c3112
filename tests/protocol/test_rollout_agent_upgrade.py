"""New versions of the application while nodes still run the agent of 0.6.0, without steps."""

import json
from dataclasses import replace

import pytest

from tests.protocol.support.clusters import AGENT, patch_clock_and_systemd
from tests.protocol.support.old_releases import (
    Agent05,
    Agent06,
    Agent07,
    AgentD6d4057b,
    get,
    get_fields,
    load_released_agent,
)
from tests.protocol.support.patching import IN_PROGRESS_STEPS, PatchingCluster, is_fully_patched
from tests.protocol.support.released_rules import ReleasedRules, ReleasedUpdateRules
from tests.protocol.support.releases import LONG, NEW_BUILD, OLD_BUILD
from tests.protocol.support.rollouts import SERVICE, RolloutCluster

COMMIT = Agent06.commit
MOVE_SECONDS = 8  # clients may get nothing for so long while the role moves as planned


class Mixed(RolloutCluster):
    """All nodes run that agent, until a release brings today's."""

    def __init__(self, conditions, *argv):
        super().__init__(replace(conditions, pages=True), *argv)
        self.agents = {name: Agent06(AGENT) for name in self.order}

    def is_old(self, name):
        return isinstance(self.agents[name], Agent05)

    def get_rules(self, name):
        return ReleasedRules(self.agents[name]) if self.is_old(name) else AGENT

    def get_feature(self, node):
        known = self.features.get(node.name)
        feature = super().get_feature(node)
        is_new = not known or known[1] is not feature
        if is_new and self.is_old(node.name) and node.run and node.run.leaving:
            vars(feature.feature)["until"] = 0  # The process that hands over only checks.
        return feature

    def _do_report(self, process, cycle_result):
        if not self.is_old(process.node.name):
            yield from super()._do_report(process, cycle_result)
            return
        self.get_feature(process.node).after_cycle(cycle_result)
        yield from PatchingCluster._do_report(self, process, cycle_result)

    def _finish_run(self, process):
        node = process.node
        build = process.node.build
        super()._finish_run(process)
        if self.is_old(node.name) and node.build == NEW_BUILD != build:
            self.replace(node)

    def replace(self, node):
        """Today's agent reads what the other has kept."""
        adapter = self.agents[node.name]
        self.agents[node.name] = AGENT
        self.features.pop(node.name, None)
        if node.state:
            state = json.loads(json.dumps(get_fields(adapter.old_state(node.state))))
            node.state = AGENT.parse_state(state)


class Upgraded(RolloutCluster):
    """All nodes run a released agent, and go by its rules, until a release brings today's."""

    def __init__(self, adapter, conditions, *argv):
        super().__init__(replace(conditions, pages=True), *argv)
        self.agents = {name: adapter(AGENT) for name in self.order}

    def get_rules(self, name):
        agent = self.agents[name]
        return ReleasedUpdateRules(agent) if isinstance(agent, Agent05) else AGENT

    def _finish_run(self, process):
        node = process.node
        build = process.node.build
        super()._finish_run(process)
        if node.build == NEW_BUILD != build:
            Mixed.replace(self, node)


@pytest.fixture(params=[Agent07, AgentD6d4057b])
def simulation(request, tmp_path, monkeypatch):
    """A cluster of the last release in which node1 is active."""
    made = Upgraded(request.param, SERVICE, 1, tmp_path, "one")
    patch_clock_and_systemd(monkeypatch, made, (AGENT, load_released_agent(request.param.commit)))
    made.settle()
    return made


@pytest.mark.parametrize("state", ["sets up", "moves", "tries", "proven"])
def test_a_new_agent_goes_on_with_any_step_of_the_last_release(state, simulation):
    simulation.publish_all(2, "two")
    while state not in {told[6] for told in simulation.rollout_log if len(told) > 6}:
        simulation.run_for(1)
        assert simulation.now < 600, simulation.rollout_log
    moves = len(simulation.active_history())
    simulation.publish_all(3, "two", build=NEW_BUILD)
    simulation.run_for(900)
    assert {*simulation.agents.values()} == {AGENT}
    assert simulation.installed_versions() == ["two"] * 3
    assert simulation.active() == ["node1"]
    assert (
        len(simulation.active_history()) <= moves + 4
    )  # there and back, for the version and the agent
    assert simulation.longest_outage_seconds < MOVE_SECONDS


@pytest.mark.parametrize(
    "name", ["node3", *(pytest.param(n, marks=LONG) for n in ("node1", "node2"))]
)
@pytest.mark.parametrize("step", IN_PROGRESS_STEPS)
def test_a_new_agent_goes_on_with_updates_of_the_last_release(name, step, simulation):
    since = int(simulation.now)
    simulation.publish_all(2, "one", patch_requested_at=since)
    while simulation.read_progress(name).step != step:
        simulation.run_for(1)
        assert simulation.now < since + 3600, simulation.log
    simulation.publish_all(3, "one", patch_requested_at=since, build=NEW_BUILD)
    simulation.run_for(1800)
    assert {*simulation.agents.values()} == {AGENT}
    assert is_fully_patched(simulation, since), simulation.log
    assert simulation.active() == ["node1"]
    assert simulation.longest_outage_seconds < MOVE_SECONDS


@pytest.fixture
def upgraded(tmp_path, monkeypatch):
    """A cluster of 0.6.0 in which node1 is active."""
    made = Mixed(SERVICE, 1, tmp_path, "one")
    patch_clock_and_systemd(monkeypatch, made, (AGENT, load_released_agent(COMMIT)))
    made.settle()
    return made


@pytest.mark.parametrize(("text", "have"), [("two", ["two"] * 3), ("bad", ["one", "bad", "one"])])
def test_one_publish_brings_the_agent_to_all_nodes_and_then_the_version(text, have, upgraded):
    upgraded.version_faults["bad"] = "fails"
    upgraded.publish_all(2, text, build=NEW_BUILD)
    upgraded.run_for(700)
    assert not any(map(upgraded.is_old, upgraded.order))
    assert upgraded.installed_versions() == have
    assert upgraded.active() == ["node1"]


@pytest.mark.parametrize(("text", "reason"), [("two", ""), ("bad", "its service did not start")])
def test_a_node_that_goes_back_to_the_old_agent_knows_what_has_served(text, reason, upgraded):
    for node in upgraded.nodes.values():
        node.build = NEW_BUILD
        upgraded.kill_agent(node.name)
        upgraded.replace(node)
    upgraded.version_faults["bad"] = "fails"
    upgraded.publish_all(2, text, build=NEW_BUILD)
    upgraded.run_for(500)
    old = load_released_agent(COMMIT)
    path = upgraded.paths["node2"].application_state
    known = get_fields(get(old, "read_json")(path, get(old, "VersionHere")))
    assert known["runs"] == ("" if reason else known["version"])
    assert known["why"].startswith(reason)
    assert bool(known["why"]) == bool(reason)


def test_a_version_that_had_failed_is_not_tried_anew_by_the_new_agent(upgraded):
    upgraded.version_faults["bad"] = "fails"
    upgraded.publish_all(2, "bad")
    upgraded.run_for(200)
    assert upgraded.installed_versions() == ["one", "one", "bad"]
    upgraded.longest_outage_seconds = 0.0
    upgraded.publish_all(3, "bad", build=NEW_BUILD)
    upgraded.run_for(500)
    assert upgraded.installed_versions() == ["one", "one", "bad"]
    assert upgraded.active() == ["node1"]
    assert upgraded.longest_outage_seconds < MOVE_SECONDS  # the role moves for the new agent alone
    (step,) = {feature.state.rollout_step[4:6] for _, feature in upgraded.features.values()}
    assert step == ("failed", "node3")


def test_a_version_on_trial_with_the_old_agent_goes_on_where_it_was(upgraded):
    upgraded.publish_all(2, "two")
    while upgraded.active() != ["node3"]:
        upgraded.run_for(2)
    upgraded.publish_all(3, "two", build=NEW_BUILD)
    upgraded.run_for(900)
    assert upgraded.installed_versions() == ["two"] * 3
    assert upgraded.active() == ["node1"]
    assert {line[7] for line in upgraded.rollout_log if line[6:7] == ("moves",)} <= {"node3"}


def test_while_a_node_keeps_the_old_agent_no_version_begins(upgraded):
    for name in ("node1", "node2"):
        upgraded.nodes[name].build = NEW_BUILD
        upgraded.kill_agent(name)
        upgraded.replace(upgraded.nodes[name])
    upgraded.nodes["node3"].failed_builds.add(NEW_BUILD)
    upgraded.publish_all(2, "two", build=NEW_BUILD)
    upgraded.run_for(300)
    assert upgraded.installed_versions() == ["one"] * 3
    assert upgraded.nodes["node3"].build == OLD_BUILD
