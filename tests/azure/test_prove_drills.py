"""The limits by which `azure prove` judges the outages of a switchover and of a loss of power."""

from collections import Counter
from dataclasses import replace

import pytest

from deploy.cluster.settings import Settings
from deploy.operations.drill.drill_report import DrillMove, DrillReport
from deploy.prove.drills import ObservedDrill, is_faster_than_lease_expiry, judge_drill
from tests.support.messages import assert_names

pytestmark = pytest.mark.quick


def make_move(*active_nodes, clients=13.0, nodes=10.0):
    path = [(name, "") for name in active_nodes]
    return DrillMove("Move", active_nodes[-1], "", "", clients, [], nodes, path)


def make_drill(away=None, back=None, responders=("node1", "node2"), **changed):
    """Return a drill from node1 to node2 and back, whose own limits would let any outage pass."""
    report = DrillReport(
        cluster="",
        started_at="",
        ended_at="",
        signed_by="",
        version="",
        moves=[
            make_move("node1", "node2", **away or {}),
            make_move("node2", "node1", **back or {}),
        ],
        client_outage_limit_seconds=999,
        no_active_limit_seconds=999,
        dual_active_responses=0,
        load_balancer="http://203.0.113.20",
        request_count=1,
        is_restored=True,
        served_intervals={"load balancer": [], "node1": [], "node2": [], "node3": []},
    )
    return ObservedDrill(replace(report, **changed), Counter(responders))


POWER_LOSSES = {
    "as in the lab": (make_drill(), True),
    "slow disk": (make_drill({"nodes": 28, "clients": 38}), True),
    "flapped probe": (make_drill({"clients": 50}, {"nodes": 3, "clients": 50}), True),
    "no active node for 70 s": (make_drill({"nodes": 70, "clients": 72}), False),
    "clients wait for 200 s": (make_drill({"clients": 200}), False),
    "clients wait for 200 s at the failback": (make_drill(back={"clients": 200}), False),
    "clients not measured": (make_drill({"clients": None}), False),
    "successor never reached": (make_drill(responders=["node1"]), False),
    "passive node reached": (make_drill(responders=["node1", "node2", "node3"]), False),
    "no failover": (make_drill(moves=[make_move("node1"), make_move("node1")]), False),
    "two active nodes": (make_drill(dual_active_responses=1), False),
    "not restored": (make_drill(is_restored=False), False),
}


@pytest.mark.parametrize(("drill", "passes"), POWER_LOSSES.values(), ids=POWER_LOSSES)
def test_power_loss_passes_only_if_clients_reach_successor_in_time(drill, passes):
    finding = judge_drill(drill, Settings(), is_probe_steady=False)
    assert finding.is_expected == passes, finding.observed


@pytest.mark.parametrize(("lag_seconds", "passes"), [(9, True), (11, False)])
def test_load_balancer_must_follow_first_switchover_within_two_probes(lag_seconds, passes):
    drill = make_drill({"nodes": 1, "clients": 1 + lag_seconds})
    assert judge_drill(drill, Settings(), is_probe_steady=True).is_expected == passes


def test_outage_limit_follows_timing_settings():
    drill = make_drill({"nodes": 70, "clients": 80})
    assert judge_drill(drill, Settings(pause_seconds=60), is_probe_steady=False).is_expected


def test_slow_load_balancer_is_not_blamed_on_nodes():
    finding = judge_drill(make_drill({"clients": 90.0}), Settings(), is_probe_steady=False)
    assert_names(finding.observed, "90.0", "80.0")
    assert "10.0" not in finding.observed


@pytest.mark.parametrize(("seconds", "is_handover"), [(0.7, True), (3, True), (8, False)])
def test_quick_failover_shows_that_the_node_did_not_just_lose_power(seconds, is_handover):
    move = make_move("node1", "node2", nodes=seconds)
    assert is_faster_than_lease_expiry(move, Settings()) == is_handover
