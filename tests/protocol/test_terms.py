"""Terms: one for each time that the role is taken, greater than all before, on no second node."""

import pytest

from tests.protocol.simulator.agents import load_agent
from tests.protocol.simulator.safety import WrongTerm
from tests.protocol.support.clusters import AGENT, start_cluster
from tests.protocol.support.mutations import (
    EQUAL_TERM_VOTED_TWICE,
    KEEPS_WHAT_IT_ASKED_WITH,
    LEARNS_NOTHING,
)

SLOW_SECONDS = 60 * 20_000
"""So slow that a wall clock gives no term; whole minutes, so that all look at one time."""


def clocks_are_slow(simulation):
    for node in simulation.nodes.values():
        node.wall_offset -= SLOW_SECONDS


def others_reboot(new_disks, slow_seconds):
    """node1 is gone for good, and who voted for it knows what its disk and its clock say."""
    simulation = start_cluster()
    simulation.crash("node1")
    for name in ("node2", "node3"):
        node = simulation.nodes[name]
        node.highest_voted_term = None if name in new_disks else node.highest_voted_term
        simulation.crash(name)
        node.wall_offset -= slow_seconds  # nothing has set it since
        simulation.boot(name)
    simulation.run_for(150)
    return [name for _, name in simulation.terms]


@pytest.mark.parametrize(
    ("new_disks", "slow_seconds"), [("", SLOW_SECONDS), ("node2", SLOW_SECONDS), ("node2 node3", 0)]
)
def test_who_takes_the_role_after_all_rebooted_has_a_greater_term_by_a_disk_or_by_its_clock(
    new_disks, slow_seconds
):
    assert others_reboot(new_disks, slow_seconds) == ["node1", "node2"]


def test_where_neither_knows_a_term_is_too_small_where_clocks_are_wrong():
    with pytest.raises(WrongTerm, match="node2 serves with the term 1 "):
        others_reboot("node2 node3", SLOW_SECONDS)


def test_state_that_is_lost_without_a_reboot_repeats_no_term():
    simulation = start_cluster(prepare=clocks_are_slow)
    for name in simulation.order:
        simulation.lose_state(name)
    simulation.run_for(150)
    assert simulation.terms == [(1, "node1"), (2, "node1")]


# what voters refuse, and candidates learn


def node2_asked_with_node1s_term(agent):
    """Both began with 1, without a clock; node2 never saw node1, which is gone by now."""

    def begins(simulation):
        clocks_are_slow(simulation)
        simulation.cut("node1", "node2")

    simulation = start_cluster(agent=agent, prepare=begins)
    simulation.crash("node1")
    simulation.run_for(150)
    return simulation


def test_who_asked_in_vain_with_the_term_of_another_takes_the_role_with_the_next_one():
    assert node2_asked_with_node1s_term(AGENT).terms == [(1, "node1"), (2, "node2")]


def test_voters_alone_keep_a_term_from_coming_twice():
    """A candidate that learns nothing gets no vote; one that votes for it again makes it two."""
    assert node2_asked_with_node1s_term(load_agent(LEARNS_NOTHING)).terms == [(1, "node1")]
    with pytest.raises(WrongTerm, match=r"node2 serves with the term 1 at .*, as node1 did"):
        node2_asked_with_node1s_term(load_agent(LEARNS_NOTHING, EQUAL_TERM_VOTED_TWICE))


def node2_asked_in_vain_and_node3_dies(agent):
    """For a minute it saw node3 alone, and voted for itself; by now it sees node1 again."""
    simulation = start_cluster(agent=agent)
    simulation.cut("node1", "node2")
    simulation.run_for(60)
    assert simulation.nodes["node2"].state.vote.candidate == "node2"
    simulation.heal()
    simulation.run_for(60)
    simulation.crash("node3")
    simulation.run_for(120)
    return simulation


def test_who_asked_in_vain_votes_for_the_active_node_again():
    """It keeps no term of its own that it never served with."""
    for mutations in ((), (KEEPS_WHAT_IT_ASKED_WITH,)):
        simulation = node2_asked_in_vain_and_node3_dies(load_agent(*mutations))
        assert simulation.active() == ["node1"]
        assert bool(simulation.losses) == bool(mutations)
