"""Upgrade the agent from an older release during application rollouts and OS updates."""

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
MOVE_SECONDS = 8  # The longest allowed outage during a planned handover.


class ClusterOf06(RolloutCluster):
    """All nodes run 0.6.0, which has no rollout steps, until a release updates the agent."""

    def __init__(self, conditions, *args):
        super().__init__(replace(conditions, pages=True), *args)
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
            self.upgrade_agent(node)

    def upgrade_agent(self, node):
        """Switch a node to the current agent, which reads the old agent's state."""
        adapter = self.agents[node.name]
        self.agents[node.name] = AGENT
        self.features.pop(node.name, None)
        if node.state:
            state = json.loads(json.dumps(get_fields(adapter.old_state(node.state))))
            node.state = AGENT.parse_state(state)


class ClusterOfRelease(RolloutCluster):
    """All nodes run a released agent with its own update rules, until a release updates it."""

    def __init__(self, adapter, conditions, *args):
        super().__init__(replace(conditions, pages=True), *args)
        self.agents = {name: adapter(AGENT) for name in self.order}

    def get_rules(self, name):
        agent = self.agents[name]
        return ReleasedUpdateRules(agent) if isinstance(agent, Agent05) else AGENT

    def _finish_run(self, process):
        node = process.node
        build = process.node.build
        super()._finish_run(process)
        if node.build == NEW_BUILD != build:
            ClusterOf06.upgrade_agent(self, node)


@pytest.fixture(params=[pytest.param(Agent07, marks=LONG), AgentD6d4057b])
def simulation(request, tmp_path, monkeypatch):
    """Return a settled cluster that runs 0.7.0 or a later release."""
    simulation = ClusterOfRelease(request.param, SERVICE, 1, tmp_path, "one")
    patch_clock_and_systemd(
        monkeypatch, simulation, (AGENT, load_released_agent(request.param.commit))
    )
    simulation.settle()
    return simulation


@pytest.mark.parametrize("state", ["sets up", "moves", "tries", "proven"])
def test_upgraded_agent_continues_rollout_from_any_step(state, simulation):
    simulation.publish_all(2, "two")
    while state not in {entry[6] for entry in simulation.rollout_log if len(entry) > 6}:
        simulation.run_for(1)
        assert simulation.now < 600, simulation.rollout_log
    moves = len(simulation.active_history())
    simulation.publish_all(3, "two", build=NEW_BUILD)
    simulation.run_for(900)
    assert {*simulation.agents.values()} == {AGENT}
    assert simulation.installed_versions() == ["two"] * 3
    assert simulation.active() == ["node1"]
    # A handover and a failback each for the version and the agent.
    assert len(simulation.active_history()) <= moves + 4
    assert simulation.longest_outage_seconds < MOVE_SECONDS


@pytest.mark.parametrize(
    "name", ["node3", *(pytest.param(n, marks=LONG) for n in ("node1", "node2"))]
)
@pytest.mark.parametrize("step", IN_PROGRESS_STEPS)
def test_upgraded_agent_continues_os_updates_in_progress(name, step, simulation):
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
    """Return a settled cluster that runs 0.6.0."""
    simulation = ClusterOf06(SERVICE, 1, tmp_path, "one")
    patch_clock_and_systemd(monkeypatch, simulation, (AGENT, load_released_agent(COMMIT)))
    simulation.settle()
    return simulation


@pytest.mark.parametrize(("text", "have"), [("two", ["two"] * 3), ("bad", ["one", "bad", "one"])])
def test_agents_update_first_if_published_together_with_application(text, have, upgraded):
    upgraded.version_faults["bad"] = "fails"
    upgraded.publish_all(2, text, build=NEW_BUILD)
    upgraded.run_for(700)
    assert not any(map(upgraded.is_old, upgraded.order))
    assert upgraded.installed_versions() == have
    assert upgraded.active() == ["node1"]


@pytest.mark.parametrize(("text", "has_failed"), [("two", False), ("bad", True)])
def test_old_agent_reads_application_state_written_by_new_agent(text, has_failed, upgraded):
    for node in upgraded.nodes.values():
        node.build = NEW_BUILD
        upgraded.kill_agent(node.name)
        upgraded.upgrade_agent(node)
    upgraded.version_faults["bad"] = "fails"
    upgraded.publish_all(2, text, build=NEW_BUILD)
    upgraded.run_for(500)
    old = load_released_agent(COMMIT)
    path = upgraded.paths["node2"].application_state
    known = get_fields(get(old, "read_json")(path, get(old, "VersionHere")))
    assert known["runs"] == ("" if has_failed else known["version"])
    assert known["why"] == (json.loads(path.read_text())["why"] or "")
    assert bool(known["why"]) == has_failed


def test_upgraded_agent_does_not_retry_failed_version(upgraded):
    upgraded.version_faults["bad"] = "fails"
    upgraded.publish_all(2, "bad")
    upgraded.run_for(200)
    assert upgraded.installed_versions() == ["one", "one", "bad"]
    upgraded.longest_outage_seconds = 0.0
    upgraded.publish_all(3, "bad", build=NEW_BUILD)
    upgraded.run_for(500)
    assert upgraded.installed_versions() == ["one", "one", "bad"]
    assert upgraded.active() == ["node1"]
    # The role moves only for the agent update.
    assert upgraded.longest_outage_seconds < MOVE_SECONDS
    (step,) = {feature.state.rollout_step[4:6] for _, feature in upgraded.features.values()}
    assert step == ("failed", "node3")


def test_application_rollout_keeps_same_canary_node_across_agent_upgrade(upgraded):
    upgraded.publish_all(2, "two")
    while upgraded.active() != ["node3"]:
        upgraded.run_for(2)
    upgraded.publish_all(3, "two", build=NEW_BUILD)
    upgraded.run_for(900)
    assert upgraded.installed_versions() == ["two"] * 3
    assert upgraded.active() == ["node1"]
    assert {line[7] for line in upgraded.rollout_log if line[6:7] == ("moves",)} <= {"node3"}


def test_rollout_waits_while_any_node_runs_old_agent(upgraded):
    for name in ("node1", "node2"):
        upgraded.nodes[name].build = NEW_BUILD
        upgraded.kill_agent(name)
        upgraded.upgrade_agent(upgraded.nodes[name])
    upgraded.nodes["node3"].failed_builds.add(NEW_BUILD)
    upgraded.publish_all(2, "two", build=NEW_BUILD)
    upgraded.run_for(300)
    assert upgraded.installed_versions() == ["one"] * 3
    assert upgraded.nodes["node3"].build == OLD_BUILD
