"""Check that unfit nodes and nodes with scheduled Azure events vote, but yield the role."""

import itertools
from dataclasses import replace

import pytest

from tests.protocol.simulator.simulation import Simulation
from tests.protocol.support.clusters import AGENT, BOTH_PACES, DEFAULT_PACE, seeds, start_cluster
from tests.support.contexts import with_status


def schedule_azure_event(simulation, *names):
    """Announce an Azure event for exactly these nodes."""
    simulation.announced = dict.fromkeys(names, "Azure announces Freeze")


def make_unfit(simulation, *names):
    """Make exactly these nodes unfit."""
    simulation.unfit = dict.fromkeys(names, "its application is not set up: no such package")


BOTH_CAUSES = pytest.mark.parametrize("make_ineligible", [schedule_azure_event, make_unfit])


@seeds(1, 5)
@BOTH_PACES
@BOTH_CAUSES
def test_ineligible_node_keeps_voting_after_handover(make_ineligible, calm, seed):
    simulation = start_cluster(calm, seed=seed)
    before = len(simulation.elections)
    make_ineligible(simulation, "node1")
    simulation.run_for(100)
    assert simulation.active_history()[before:] == ["node2"]
    shown = simulation.nodes["node1"].markers["node2"]
    assert not shown.is_candidate
    assert shown.vote.candidate == "node2"
    simulation.crash("node3")
    losses = len(simulation.losses)
    simulation.run_for(100)
    # node2 depends on node1's vote.
    assert simulation.active() == ["node2"]
    assert len(simulation.losses) == losses
    make_ineligible(simulation)
    simulation.run_for(100)
    assert simulation.active_history()[before:] == ["node2", "node1"]
    assert max(simulation.handover_gaps()) < (1 if calm.look_seconds else 3)


@BOTH_PACES
@BOTH_CAUSES
def test_handover_skips_ineligible_successor(make_ineligible, calm):
    simulation = start_cluster(calm)
    make_ineligible(simulation, "node1", "node2")
    simulation.run_for(100)
    assert simulation.active_history() == ["node1", "node3"]
    assert simulation.handover_gaps()[0] < (0.6 if calm.look_seconds else 3)


@BOTH_PACES
@BOTH_CAUSES
def test_no_failback_to_ineligible_node(make_ineligible, calm):
    simulation = start_cluster(calm)
    simulation.crash("node1")
    simulation.run_for(60)
    assert simulation.active() == ["node2"]
    make_ineligible(simulation, "node1")
    simulation.boot("node1")
    simulation.run_for(120)
    assert simulation.active_history() == ["node1", "node2"]


@seeds(1, 5)
@BOTH_PACES
@pytest.mark.parametrize(("make_ineligible", "most"), [(schedule_azure_event, 1), (make_unfit, 0)])
def test_one_node_stays_active_when_all_are_ineligible(make_ineligible, most, calm, seed):
    simulation = start_cluster(calm, seed=seed)
    make_ineligible(simulation, *simulation.order)
    simulation.run_for(100)
    active = simulation.active()
    losses = len(simulation.losses)
    assert len(active) == 1
    # A node may hand over before it learns that the others are ineligible too.
    assert losses <= most
    simulation.run_for(200)
    assert simulation.active() == active
    assert len(simulation.losses) == losses


@BOTH_PACES
@pytest.mark.parametrize(("count", "active"), [(1, ["node2"]), (3, [])])
def test_node_unhealthy_since_boot_never_becomes_active(count, active, calm):
    simulation = Simulation(calm, 1, AGENT)
    make_unfit(simulation, *simulation.order[:count])
    simulation.run_until(6 * calm.period_seconds + 1)
    assert simulation.active_history() == active


@BOTH_PACES
def test_no_node_is_active_if_all_are_unhealthy_and_configured_to_stop(calm):
    simulation = start_cluster(calm)
    for name, context in simulation.contexts.items():
        simulation.contexts[name] = with_status(context, stop_when_unfit=True)
    make_unfit(simulation, "node1")
    simulation.run_for(100)
    assert simulation.active_history() == ["node1", "node2"]  # A fit successor still takes over.
    assert simulation.handover_gaps()[0] < (1 if calm.look_seconds else 3)
    make_unfit(simulation, *simulation.order)
    simulation.run_for(100)
    assert simulation.active() == []


# Scheduled Azure events


@BOTH_PACES
@pytest.mark.parametrize(("gone", "other"), [("node2", "node3"), ("node3", "node2")])
def test_node_due_for_azure_maintenance_is_active_as_last_resort(gone, other, calm):
    simulation = start_cluster(calm)
    schedule_azure_event(simulation, "node1")
    simulation.crash(gone)
    simulation.run_for(100)
    assert simulation.active() == [other]
    schedule_azure_event(simulation, "node1", other)
    simulation.run_for(100)
    assert len(simulation.active()) == 1
    simulation.boot(gone)
    simulation.run_for(100)
    assert simulation.active() == [gone]


@BOTH_PACES
def test_active_node_stays_despite_azure_maintenance_if_no_peer_has_quorum(calm):
    """All other nodes see only the hub, so none of them has a majority."""
    simulation = start_cluster(replace(calm, nodes=5))
    for a, b in itertools.combinations(simulation.order[1:], 2):
        simulation.cut(a, b)
    simulation.run_for(60)
    schedule_azure_event(simulation, "node1")
    simulation.run_for(100)
    assert simulation.active() == ["node1"]
    assert simulation.losses == []


@pytest.mark.parametrize(("name", "successor"), [("node1", "node2"), ("node2", "node1")])
def test_azure_maintenance_causes_handover_only_if_it_affects_active_node(name, successor):
    simulation = start_cluster(DEFAULT_PACE)
    for _ in range(5):
        schedule_azure_event(simulation, name)
        simulation.run_for(20)
        assert simulation.active() == [successor]
        schedule_azure_event(simulation)
        simulation.run_for(20)
        assert simulation.active() == ["node1"]
    assert max(simulation.handover_gaps(), default=0) < 3
    assert bool(simulation.losses) == (name == "node1")


def block_takeover(simulation, *names):
    """Make these nodes expect that their promotion would fail."""
    for name in names:
        blocker = AGENT.parse_reason("a promotion would fail: port 443 is in use")
        simulation.contexts[name] = with_status(simulation.contexts[name], takeover_blocker=blocker)


@BOTH_PACES
def test_planned_move_skips_node_that_could_not_serve(calm):
    simulation = start_cluster(calm)
    block_takeover(simulation, "node2")
    schedule_azure_event(simulation, "node1")
    simulation.run_for(100)
    assert simulation.active_history() == ["node1", "node3"]


@seeds(1, 5)
@BOTH_PACES
def test_nodes_that_could_not_serve_take_over_only_after_crash(calm, seed):
    simulation = start_cluster(calm, seed=seed)
    block_takeover(simulation, "node2", "node3")
    simulation.run_for(60)
    for name, context in simulation.contexts.items():
        simulation.contexts[name] = context._replace(drained=("node1",), preferred_node="node2")
    simulation.run_for(100)
    assert simulation.active_history() == ["node1"]
    simulation.crash("node1")
    simulation.run_for(100)
    assert simulation.active_history() == ["node1", "node2"]
    assert simulation.active() == ["node2"]
