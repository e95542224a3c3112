"""Nodes that should not serve: they vote, and somebody else has the role, if anybody could."""

import itertools
from dataclasses import replace

import pytest

from tests.protocol.simulator.simulation import Simulation
from tests.protocol.support.clusters import AGENT, BOTH_PACES, DEFAULT_PACE, seeds, start_cluster


def are_to_go(simulation, *names):
    """Azure announces something for these nodes, and for no other."""
    simulation.announced = dict.fromkeys(names, "Azure announces Freeze")


def are_unfit(simulation, *names):
    """These nodes could not serve, and all others could."""
    simulation.unfit = dict.fromkeys(names, "its application is not set up: no such package")


WHY = pytest.mark.parametrize("should_not", [are_to_go, are_unfit])


@seeds(1, 5)
@BOTH_PACES
@WHY
def test_a_node_makes_way_and_votes_on_and_takes_the_role_back(should_not, calm, seed):
    simulation = start_cluster(calm, seed=seed)
    before = len(simulation.elections)
    should_not(simulation, "node1")
    simulation.run_for(100)
    assert simulation.active_history()[before:] == ["node2"]
    shown = simulation.nodes["node1"].markers["node2"]
    assert not shown.is_candidate
    assert shown.vote.candidate == "node2"
    simulation.crash("node3")
    losses = len(simulation.losses)
    simulation.run_for(100)
    assert simulation.active() == ["node2"]
    assert len(simulation.losses) == losses  # by node1's vote
    should_not(simulation)
    simulation.run_for(100)
    assert simulation.active_history()[before:] == ["node2", "node1"]
    assert max(simulation.handover_gaps()) < (1 if calm.look_seconds else 3)


@BOTH_PACES
@WHY
def test_the_role_goes_past_a_node_that_should_not_serve_either(should_not, calm):
    simulation = start_cluster(calm)
    should_not(simulation, "node1", "node2")
    simulation.run_for(100)
    assert simulation.active_history() == ["node1", "node3"]
    assert simulation.handover_gaps()[0] < (0.6 if calm.look_seconds else 3)


@BOTH_PACES
@WHY
def test_nobody_hands_the_role_back_to_a_node_that_should_not_serve(should_not, calm):
    simulation = start_cluster(calm)
    simulation.crash("node1")
    simulation.run_for(60)
    assert simulation.active() == ["node2"]
    should_not(simulation, "node1")
    simulation.boot("node1")
    simulation.run_for(120)
    assert simulation.active_history() == ["node1", "node2"]


@seeds(1, 5)
@BOTH_PACES
@pytest.mark.parametrize(("should_not", "most"), [(are_to_go, 1), (are_unfit, 0)])
def test_where_none_should_serve_one_serves_on_and_the_role_stays(should_not, most, calm, seed):
    simulation = start_cluster(calm, seed=seed)
    should_not(simulation, *simulation.order)
    simulation.run_for(100)
    active = simulation.active()
    losses = len(simulation.losses)
    assert len(active) == 1
    assert losses <= most  # some hear of it while the others still seem to stay
    simulation.run_for(200)
    assert simulation.active() == active
    assert len(simulation.losses) == losses


@BOTH_PACES
@pytest.mark.parametrize(("count", "active"), [(1, ["node2"]), (3, [])])
def test_a_node_that_never_could_serve_never_has_the_role(count, active, calm):
    simulation = Simulation(calm, 1, AGENT)
    are_unfit(simulation, *simulation.order[:count])
    simulation.run_until(6 * calm.period_seconds + 1)
    assert simulation.active_history() == active


@BOTH_PACES
def test_an_unfit_node_stops_where_the_operator_wants_nobody_rather_than_it(calm):
    simulation = start_cluster(calm)
    for name, context in simulation.contexts.items():
        simulation.contexts[name] = context.with_local_status(stop_when_unfit=True)
    are_unfit(simulation, "node1")
    simulation.run_for(100)
    assert simulation.active_history() == ["node1", "node2"]  # an heir comes first
    assert simulation.handover_gaps()[0] < (1 if calm.look_seconds else 3)
    are_unfit(simulation, *simulation.order)
    simulation.run_for(100)
    assert simulation.active() == []


# what Azure announces comes and goes


@BOTH_PACES
@pytest.mark.parametrize(("gone", "other"), [("node2", "node3"), ("node3", "node2")])
def test_one_without_an_end_keeps_nobody_from_serving_who_is_the_last_that_can(gone, other, calm):
    simulation = start_cluster(calm)
    are_to_go(simulation, "node1")
    simulation.crash(gone)
    simulation.run_for(100)
    assert simulation.active() == [other]
    are_to_go(simulation, "node1", other)
    simulation.run_for(100)
    assert len(simulation.active()) == 1
    simulation.boot(gone)
    simulation.run_for(100)
    assert simulation.active() == [gone]


@BOTH_PACES
def test_in_a_star_its_centre_serves_on_whatever_is_announced_for_it(calm):
    """All others see that one alone: nobody else has a majority."""
    simulation = start_cluster(replace(calm, nodes=5))
    for a, b in itertools.combinations(simulation.order[1:], 2):
        simulation.cut(a, b)
    simulation.run_for(60)
    are_to_go(simulation, "node1")
    simulation.run_for(100)
    assert simulation.active() == ["node1"]
    assert simulation.losses == []


@pytest.mark.parametrize(("name", "heir"), [("node1", "node2"), ("node2", "node1")])
def test_one_that_comes_and_goes_moves_the_role_with_it_and_no_further(name, heir):
    simulation = start_cluster(DEFAULT_PACE)
    for _ in range(5):
        are_to_go(simulation, name)
        simulation.run_for(20)
        assert simulation.active() == [heir]
        are_to_go(simulation)
        simulation.run_for(20)
        assert simulation.active() == ["node1"]
    assert max(simulation.handover_gaps(), default=0) < 3
    assert bool(simulation.losses) == (name == "node1")
