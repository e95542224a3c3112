"""Simulate clusters in which some nodes run the agent of an older release."""

import json
from dataclasses import replace

import pytest

from deploy.release.edit import serialize_release
from deploy.util.checkout import CHECKOUT_DIR
from tests.protocol.simulate import find_recovery_failure
from tests.protocol.simulator.conditions import conditions_of
from tests.protocol.simulator.faults import Faults
from tests.protocol.simulator.safety import TwoActive
from tests.protocol.support.clusters import AGENT, DEFAULT_PACE, SHOP, seeds
from tests.protocol.support.old_releases import (
    COMMIT_0_2,
    COMMIT_0_4,
    COMMIT_0_5,
    Agent02,
    Agent03,
    Agent04,
    Agent05,
    Agent07,
    AgentD6d4057b,
    get,
    load_released_agent,
    make_mixed_cluster,
    make_record,
    replace_agent,
)
from tests.protocol.support.recent_releases import (
    Agent010,
    Agent011,
    Agent012,
    Agent0121,
    Agent013,
    Agent0131,
    Agent0132,
    Agent0133,
    Agent014,
    Agent0141,
    Agent0142,
    Agent015,
    Agent016,
    PreviousAgent,
)
from tests.protocol.support.releases import make_release

PACE = replace(DEFAULT_PACE, pause_seconds=5)
RECENT_RELEASES = (
    Agent010,
    Agent011,
    Agent012,
    Agent0121,
    Agent013,
    Agent0131,
    Agent0132,
    Agent0133,
    PreviousAgent,
)
RELEASES = pytest.mark.parametrize(
    "release", [Agent02, Agent03, Agent04, Agent05, Agent07, AgentD6d4057b, *RECENT_RELEASES]
)


@pytest.mark.parametrize(
    "old",
    [
        ("node2", "node3"),
        *(pytest.param(old, marks=pytest.mark.long) for old in (("node1",), ("node1", "node3"))),
    ],
    ids="-".join,
)
@RELEASES
def test_mixed_version_cluster_fails_over_and_fails_back(old, release):
    simulation = make_mixed_cluster(PACE, 1, AGENT, old=old, release=release)
    simulation.run_for(80)
    assert simulation.active() == ["node1"]
    simulation.crash("node1")
    simulation.run_for(40)
    assert simulation.active() == ["node2"]
    simulation.boot("node1")
    simulation.run_for(60)
    assert simulation.active() == ["node1"]
    assert simulation.handover_gaps()[-1] < 1


@pytest.mark.parametrize("old", [("node1",), ("node3",), ("node1", "node2")], ids="-".join)
@pytest.mark.parametrize("fault", ["fails", "waits"])
@pytest.mark.parametrize("release", RECENT_RELEASES)
def test_mixed_version_cluster_finds_the_one_node_whose_service_works(old, fault, release):
    """The simulator's own limit for outages does not apply to clusters with older agents."""
    simulation = make_mixed_cluster(SHOP, 1, AGENT, old=old, release=release)
    simulation.run_for(80)
    assert simulation.active() == ["node1"]
    simulation.set_service_fault(["node1", "node2"], fault)
    simulation.run_for(240)
    assert simulation.serves_clients(simulation.nodes["node3"])


@seeds(1, 24)
@pytest.mark.parametrize("release", [Agent02, *RECENT_RELEASES])
def test_rolling_agent_upgrade_moves_active_role_only_twice(seed, release):
    old = ("node1", "node2", "node3")
    simulation = make_mixed_cluster(PACE, seed, AGENT, old=old, release=release)
    simulation.run_for(100)
    assert simulation.active() == ["node1"]
    simulation.losses.clear()
    del simulation.elections[:-1]
    for name in ("node3", "node2", "node1"):
        if name == "node1":
            simulation.announced[name] = "its agent is to be replaced"
            simulation.run_for(10)
        simulation.run_until((simulation.now // 20 + 1) * 20 - 0.4)  # Between two runs.
        replace_agent(simulation, name, AGENT)
        simulation.announced.clear()
        simulation.run_for(60)
    assert simulation.active_history() == ["node1", "node2", "node1"]
    assert max(simulation.handover_gaps()) < 4


@pytest.mark.parametrize("old", ["node1", "node3"])
@pytest.mark.parametrize("release", [Agent03, Agent04, Agent05])
def test_mixed_version_cluster_survives_loss_of_node_with_old_agent(old, release):
    simulation = make_mixed_cluster(PACE, 1, AGENT, old=(old,), release=release)
    simulation.run_for(100)
    simulation.losses.clear()
    simulation.set_pace("node2", 20, 20)
    simulation.run_for(100)
    assert simulation.active() == ["node1"]
    assert simulation.losses == []
    simulation.crash(old)
    simulation.run_for(100)
    assert simulation.measure_longest_outage(200) == 0


def simulate_mixed_cluster(seed, seconds, agent=AGENT, release=Agent02, stop_seconds=0):
    """Inject faults for `seconds`, while nodes switch between the two agents at random."""
    conditions = replace(conditions_of(seed, (20, 2)), pause_seconds=5, stop_seconds=stop_seconds)
    if stop_seconds and release in RECENT_RELEASES:
        conditions = replace(conditions, extra_units=SHOP.extra_units)
    simulation = make_mixed_cluster(
        conditions, seed, agent, old=("node1", "node2"), release=release
    )
    simulation.checks_terms = agent is AGENT
    faults = Faults(simulation, every_seconds=14)

    def switch_agent():
        if not faults.enabled:
            return
        name, node = simulation.random.choice([*simulation.nodes.items()])
        # Only passive nodes switch.
        if node.up and not node.probe and node.service == "stopped":
            now = simulation.agents[name]
            replace_agent(simulation, name, release(agent) if now is agent else agent)
        simulation.at(simulation.now + simulation.random.expovariate(1 / 120), switch_agent)

    faults.start()
    switch_agent()
    simulation.run_for(seconds)
    faults.stop()
    if conditions.extra_units:  # A forgotten stop would rightly hold the role for ever.
        for name, node in simulation.nodes.items():
            for unit in sorted({*node.stopped_units, *node.recorded_manual_stops}):
                simulation.end_manual_stop(name, unit)
    return simulation


@pytest.mark.parametrize(
    ("seed", "seconds"),
    [(8, 600), *(pytest.param(seed, 1500, marks=pytest.mark.long) for seed in range(1, 201))],
)
@pytest.mark.parametrize(
    ("release", "stop_seconds"),
    [
        pytest.param(Agent02, 0, marks=pytest.mark.long),
        pytest.param(Agent03, 0, marks=pytest.mark.long),
        pytest.param(Agent04, 0, marks=pytest.mark.long),
        pytest.param(Agent04, 10, marks=pytest.mark.long),
        pytest.param(Agent05, 0, marks=pytest.mark.long),
        pytest.param(Agent05, 10, marks=pytest.mark.long),
        pytest.param(Agent07, 10, marks=pytest.mark.long),
        (AgentD6d4057b, 0),
        (AgentD6d4057b, 10),
        (Agent010, 0),
        (Agent010, 10),
        (Agent011, 0),
        (Agent011, 10),
        (Agent012, 10),
        (Agent0121, 10),
        pytest.param(Agent013, 10, marks=pytest.mark.long),
        (Agent0131, 0),
        (Agent0131, 10),
        (Agent0132, 0),
        (Agent0132, 10),
        (Agent0133, 0),
        (Agent0133, 10),
        pytest.param(Agent014, 10, marks=pytest.mark.long),
        pytest.param(Agent0141, 10, marks=pytest.mark.long),
        pytest.param(Agent0142, 10, marks=pytest.mark.long),
        pytest.param(Agent015, 10, marks=pytest.mark.long),
        pytest.param(Agent016, 10, marks=pytest.mark.long),
        (PreviousAgent, 0),
        (PreviousAgent, 10),
    ],
)
@pytest.mark.sample(2)
def test_mixed_version_cluster_recovers_from_random_faults(seed, seconds, release, stop_seconds):
    simulation = simulate_mixed_cluster(seed, seconds, release=release, stop_seconds=stop_seconds)
    for name in simulation.order:
        replace_agent(simulation, name, AGENT)
    simulation.run_for(2 * simulation.timing.promise_seconds)
    assert find_recovery_failure(simulation) == ""
    assert len(simulation.elections) > 2  # Otherwise the faults had no effect.


def test_downgraded_agent_delays_voting_if_state_file_has_newer_format(tmp_path):
    """The old agent cannot read the new promise, so it must not vote until that has expired."""
    paths = AGENT.Paths(str(tmp_path))
    now = 1000.0
    paths.runtime_dir.mkdir(parents=True)
    vote = AGENT.Vote("node1", "an epoch", 1, now + 9, 10.25, 7)
    state = AGENT.ElectionState(incarnation_id="mine", holdoff_ends_at=0.0, vote=vote)
    paths.state.write_text(json.dumps(AGENT.to_json(state)))
    old = load_released_agent(COMMIT_0_2)
    old_paths = get(old, "Paths")(str(tmp_path))
    found = get(old, "load_state")(old_paths, get(old, "timing")(20, 2, 5))
    assert get(found, "epoch") != "mine"
    assert get(found, "vote") is None
    assert get(found, "hold_until_seconds") - get(get(found, "clocks"), "slow_seconds") > 10


def roll_back_voter(seed, **how):
    """Let node3 vote for node2, roll its agent back, and connect it only to candidate node1."""
    simulation = make_mixed_cluster(PACE, seed, AGENT, old=("node3",))
    simulation.run_for(100)
    replace_agent(simulation, "node3", AGENT, **how)
    simulation.run_for(20)
    simulation.isolate("node1")
    while simulation.active() != ["node2"]:
        simulation.run_for(0.01)
    replace_agent(simulation, "node3", Agent02(AGENT), **how)
    simulation.cuts = {("node2", "node3"), ("node3", "node2"), ("node1", "node2")}
    simulation.run_for(20)


def test_sharing_state_file_between_agent_versions_prevents_split_brain():
    roll_back_voter(1)
    with pytest.raises(TwoActive):
        for seed in range(1, 20):
            roll_back_voter(seed, separate_files=True)


@pytest.mark.parametrize("commit", [COMMIT_0_4, COMMIT_0_5])
def test_old_agents_parse_config_and_heartbeats_with_new_fields(commit):
    old = load_released_agent(commit)
    nodes = json.loads((CHECKOUT_DIR / "nodes_info.json").read_text())
    newest = make_release(7, application=AGENT.Application("2.1 3f2a9c01", "U2Fs"))
    settings = newest.settings._replace(optional={"start_seconds": 120, "unhealthy": "stop"})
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


def test_building_record_for_older_agent_fails_if_a_field_is_missing():
    with pytest.raises(LookupError, match="needs candidate, epoch"):
        make_record(get(load_released_agent(COMMIT_0_5), "Term"), {"number": 1})
