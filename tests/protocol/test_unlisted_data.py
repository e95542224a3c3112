"""A move that can wait does not take the service away from data on the active node's own disk."""

import pytest

from tests.protocol.support.clusters import AGENT, seeds
from tests.protocol.support.patching import is_fully_patched
from tests.protocol.support.releases import NEW_BUILD, OLD_BUILD
from tests.protocol.support.rollouts import RolloutCluster, make_rollout_cluster
from tests.support.contexts import with_status

__all__ = ["make_rollout_cluster"]  # Makes the fixture available here.


class ClusterWithData(RolloutCluster):
    """Version "one" does not list the data that the nodes in `data_nodes` have. Later ones do."""

    def __init__(self, *args):
        self.data_nodes = set()
        self.warnings = {}  # Each node's latest warning about a waiting move, or None.
        super().__init__(*args)

    def _build_context(self, node):
        has_data = node.name in self.data_nodes and self.installed_version(node.name) == "one"
        return with_status(
            super()._build_context(node),
            has_unlisted_data=has_data,
            avoid_reason=self.announced.get(node.name)
            or self.contexts[node.name].problems.avoid_reason,
        )

    def _do_report(self, process, cycle_result):
        self.warnings[process.node.name] = AGENT.describe_waiting_move(cycle_result)
        yield from super()._do_report(process, cycle_result)

    def list_builds(self):
        return [self.nodes[name].build for name in self.order]


@pytest.fixture
def simulation(seed, make_rollout_cluster):
    """Return a cluster whose active node, node1, has unlisted data."""
    simulation = make_rollout_cluster(seed, kind=ClusterWithData)
    simulation.data_nodes.add("node1")
    return simulation


@seeds(1, 5)
def test_failback_waits_until_the_data_is_gone(simulation):
    simulation.data_nodes = {"node2"}
    simulation.crash("node1")
    simulation.run_for(60)
    assert simulation.warnings["node2"] is None  # No move is due.
    simulation.boot("node1")
    simulation.run_for(300)
    assert simulation.active_history() == ["node1", "node2"]
    assert "failback to node1" in simulation.warnings["node2"].message

    simulation.data_nodes.clear()
    simulation.run_for(60)
    assert simulation.active() == ["node1"]
    assert not any(simulation.warnings.values())


@seeds(1, 5)
def test_agent_update_waits_for_a_version_that_lists_the_data(simulation):
    simulation.publish_all(2, "one", build=NEW_BUILD)
    simulation.run_for(500)
    assert simulation.active_history() == ["node1"]
    assert simulation.list_builds() == [OLD_BUILD] + [NEW_BUILD] * (len(simulation.order) - 1)
    assert "update" in simulation.warnings["node1"].message

    simulation.publish_all(3, "two", build=NEW_BUILD)
    simulation.run_for(700)
    assert set(simulation.installed_versions()) == {"two"}, simulation.rollout_log
    assert set(simulation.list_builds()) == {NEW_BUILD}


@seeds(1, 5)
def test_version_that_lists_the_data_rolls_out_together_with_a_new_agent(simulation):
    simulation.publish_all(2, "two", build=NEW_BUILD)
    simulation.run_for(1000)
    assert set(simulation.installed_versions()) == {"two"}, simulation.rollout_log
    assert set(simulation.list_builds()) == {NEW_BUILD}
    assert simulation.active_history() == ["node1", "node2", "node1"]


@seeds(1, 4)
def test_package_updates_of_the_active_node_wait_until_the_data_is_gone(simulation):
    since = int(simulation.wall_seconds())
    simulation.publish_all(2, "one", patch_requested_at=since)
    simulation.run_for(1200)
    assert simulation.active_history() == ["node1"]
    steps = [simulation.read_progress(name).step for name in simulation.order]
    assert steps == ["waits", "done", "done"]
    assert "update" in simulation.warnings["node1"].message

    simulation.data_nodes.clear()
    simulation.run_for(600)
    assert is_fully_patched(simulation, since), simulation.log


def announce_maintenance(simulation):
    simulation.announced["node1"] = AGENT.Reason("azure_event", "Azure has scheduled a Reboot")


def switch_over(simulation):
    preferred = AGENT.PreferredNode("node2", int(simulation.wall_seconds()) + 3600)
    simulation.publish_all(2, "one", preferred=preferred)


MOVES = {
    "failure": lambda simulation: simulation.set_service_fault(["node1"], "ends"),
    "shutdown": lambda simulation: simulation.leave("node1"),
    "maintenance of Azure": announce_maintenance,
    "drain": lambda simulation: simulation.publish_all(2, "one", drained=["node1"]),
    "switchover": switch_over,
}


@pytest.mark.parametrize("move", MOVES)
@seeds(1, 2)
def test_urgent_or_requested_move_does_not_wait(simulation, move):
    MOVES[move](simulation)
    simulation.run_for(60)
    assert simulation.active_history()[:2] == ["node1", "node2"]
