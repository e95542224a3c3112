"""Clusters while a release rolls out: some nodes run the first one's agent, others today's."""

import json
from dataclasses import replace

import pytest

from deploy.release.edit import serialize_release
from deploy.util.checkout import CHECKOUT_DIR
from tests.protocol.clusters import AGENT, OFTEN, seeds
from tests.protocol.simulate import unrecovered
from tests.protocol.simulator.conditions import conditions_of
from tests.protocol.simulator.faults import Faults
from tests.protocol.simulator.laws import TwoActive
from tests.protocol.support.old_releases import (
    FIRST,
    LAST,
    THIRD,
    Before,
    Eighth,
    Last,
    Second,
    Seventh,
    Third,
    cluster,
    get,
    make_record,
    released,
    replaced,
)
from tests.protocol.test_releases import release

PACE = replace(OFTEN, pause_seconds=5)
RELEASES = pytest.mark.parametrize("release", [Before, Second, Third, Last, Seventh, Eighth])


@pytest.mark.parametrize(
    "old",
    [
        ("node2", "node3"),
        *(pytest.param(old, marks=pytest.mark.long) for old in (("node1",), ("node1", "node3"))),
    ],
    ids="-".join,
)
@RELEASES
def test_whoever_runs_which_agent_the_preferred_node_is_active_and_returns(old, release):
    simulation = cluster(PACE, 1, AGENT, old=old, release=release)
    simulation.run_for(80)
    assert simulation.active() == ["node1"]
    simulation.crash("node1")
    simulation.run_for(40)
    assert simulation.active() == ["node2"]
    simulation.boot("node1")
    simulation.run_for(60)
    assert simulation.active() == ["node1"]
    assert simulation.gaps()[-1] < 1


@seeds(1, 24)
def test_nodes_go_over_one_after_another_and_the_role_moves_twice(seed):
    simulation = cluster(PACE, seed, AGENT, old=("node1", "node2", "node3"))
    simulation.run_for(100)
    assert simulation.active() == ["node1"]
    simulation.losses.clear()
    del simulation.elections[:-1]
    for name in ("node3", "node2", "node1"):
        if name == "node1":
            simulation.announced[name] = "its agent is to be replaced"
            simulation.run_for(10)
        simulation.run_until((simulation.now // 20 + 1) * 20 - 0.4)  # between two runs
        replaced(simulation, name, AGENT)
        simulation.announced.clear()
        simulation.run_for(60)
    assert simulation.roles() == ["node1", "node2", "node1"]
    assert max(simulation.gaps()) < 4


@pytest.mark.parametrize("old", ["node1", "node3"])
@pytest.mark.parametrize("release", [Second, Third, Last])
def test_new_nodes_with_other_times_go_on_beside_one_of_an_earlier_release_and_without(
    old, release
):
    simulation = cluster(PACE, 1, AGENT, old=(old,), release=release)
    simulation.run_for(100)
    simulation.losses.clear()
    simulation.set_pace("node2", 20, 20)
    simulation.run_for(100)
    assert (simulation.active(), simulation.losses) == (["node1"], [])
    simulation.crash(old)
    simulation.run_for(100)
    assert simulation.seconds_without(200) == 0


def mixed(seed, seconds, agent=AGENT, release=Before, stop_seconds=0):
    """For so long there are faults, and nodes take one agent or the other at any time."""
    conditions = replace(conditions_of(seed, (20, 2)), pause_seconds=5, stop_seconds=stop_seconds)
    simulation = cluster(conditions, seed, agent, old=("node1", "node2"), release=release)
    simulation.checks_terms = agent is AGENT
    faults = Faults(simulation, every_seconds=14)

    def another():
        if not faults.on:
            return
        name, node = simulation.random.choice([*simulation.nodes.items()])
        if node.up and not node.probe and node.service == "stopped":  # passive ones alone
            now = simulation.agents[name]
            replaced(simulation, name, release(agent) if now is agent else agent)
        simulation.at(simulation.now + simulation.random.expovariate(1 / 120), another)

    faults.start()
    another()
    simulation.run_for(seconds)
    faults.stop()
    return simulation


@pytest.mark.parametrize(
    ("seed", "seconds"),
    [(8, 600), *(pytest.param(seed, 1500, marks=pytest.mark.long) for seed in range(1, 201))],
)
@pytest.mark.parametrize(
    ("release", "stop_seconds"),
    [
        (Before, 0),
        (Second, 0),
        (Third, 0),
        (Third, 10),
        (Last, 0),
        (Last, 10),
        (Seventh, 10),
        (Eighth, 0),
        (Eighth, 10),
    ],
)
def test_under_faults_never_two_are_active_and_always_one_is_again(
    seed, seconds, release, stop_seconds
):
    simulation = mixed(seed, seconds, release=release, stop_seconds=stop_seconds)
    for name in simulation.order:
        replaced(simulation, name, AGENT)
    simulation.run_for(2 * simulation.times.promise_seconds)
    assert unrecovered(simulation) == ""
    assert len(simulation.elections) > 2  # else nothing has happened in it


def test_the_agent_that_is_brought_back_does_not_read_what_was_promised_since(tmp_path):
    """It takes the state for none, and votes for nobody until all of that is over."""
    paths, now = AGENT.Paths(str(tmp_path)), 1000.0
    paths.runtime_dir.mkdir(parents=True)
    vote = AGENT.Vote("node1", "an epoch", 1, now + 9, 10.25, 7)
    state = AGENT.ElectionState(incarnation_id="mine", holdoff_ends_at=0.0, vote=vote)
    paths.state.write_text(json.dumps(AGENT.to_json(state)))
    old = released(FIRST)
    old_paths = get(old, "Paths")(str(tmp_path))
    found = get(old, "load_state")(old_paths, get(old, "timing")(20, 2, 5))
    assert (get(found, "epoch") != "mine", get(found, "vote")) == (True, None)
    assert get(found, "hold_until_seconds") - get(get(found, "clocks"), "slow_seconds") > 10


def node3_votes_and_is_brought_back(seed, **how):
    """It votes for node2 with the new agent, and then reaches node1 alone, which asks."""
    simulation = cluster(PACE, seed, AGENT, old=("node3",))
    simulation.run_for(100)
    replaced(simulation, "node3", AGENT, **how)
    simulation.run_for(20)
    simulation.isolate("node1")
    while simulation.active() != ["node2"]:
        simulation.run_for(0.01)
    replaced(simulation, "node3", Before(AGENT), **how)
    simulation.cuts = {("node2", "node3"), ("node3", "node2"), ("node1", "node2")}
    simulation.run_for(20)


def test_were_there_two_files_two_nodes_would_be_active():
    node3_votes_and_is_brought_back(1)
    with pytest.raises(TwoActive):
        for seed in range(1, 20):
            node3_votes_and_is_brought_back(seed, apart=True)


@pytest.mark.parametrize("commit", [THIRD, LAST])
def test_earlier_nodes_take_a_release_with_an_application_and_what_nodes_say_of_it(commit):
    old, nodes = released(commit), json.loads((CHECKOUT_DIR / "nodes_info.json").read_text())
    newest = release(7, application=AGENT.Application("2.1 3f2a9c01", "U2Fs"))
    settings = newest.settings._replace(start_seconds=120, unhealthy="stop")
    text = serialize_release(newest._replace(nodes=nodes, settings=settings))
    assert get(get(old, "parse_release")(text), "generation") == 7
    sender = AGENT.ClusterContext(
        "node2", tuple(nodes), (bytes(32),), AGENT.derive_timing(20, 2, 5)
    )
    receiver = get(old, "Members")(
        "node1", tuple(nodes), (bytes(32),), get(old, "timing")(20, 2, 5)
    )
    for version in ("2.1 3f2a9c01", "", None):
        marker = AGENT.build_local_marker(sender, AGENT.ElectionState("epoch", 0.0), 1.0)
        marker = marker._replace(receiver="node1", proven_version=version)
        body = AGENT.format_marker(sender, marker, {}).encode()
        answer = {"status": 200, "body": body, "headers": {}, "whole": True}
        known = make_record(get(old, "Answer"), answer)
        assert get(get(old, "parse_marker")(receiver, "node2", known), "sender") == "node2"


def test_a_field_of_an_earlier_release_that_is_not_supplied_is_an_error():
    with pytest.raises(LookupError, match="needs candidate, epoch"):
        make_record(get(released(LAST), "Term"), {"number": 1})
