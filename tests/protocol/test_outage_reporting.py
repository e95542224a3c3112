"""Check that every outage is reported.

After each cycle, the node's result and `status` are compared with what clients get.
"""

import json
from dataclasses import replace

import pytest

from deploy.status.judging.cluster_view import build_cluster_view
from deploy.status.reading.fetch import ClusterEndpoints, FetchResult
from deploy.status.reading.node_view import NodeView
from tests.protocol.simulator.faults import Faults
from tests.protocol.support import clusters
from tests.protocol.support.clusters import AGENT, DEFAULT_PACE, seeds
from tests.protocol.support.webhook import Webhook
from tests.support.messages import assert_names

SERVICE = replace(DEFAULT_PACE, pause_seconds=5, stop_seconds=10)
MAX_DETECTION_SECONDS = 60.0
"""Every node knows of an outage within one probe check and the expiry of the votes."""


class ReportChecker:
    """Checks the result of every cycle."""

    def __init__(self, simulation):
        self.simulation = simulation
        self.agent = simulation.agent
        self.outcomes = {}
        self.seemed_served = True
        self.since = simulation.now
        self.votes_visible_until = {}  # By candidate.
        self.next_handler = simulation._handlers[simulation.agent.CycleResult]
        simulation._handlers[simulation.agent.CycleResult] = self.check_cycle

    def check_cycle(self, process, cycle_result):
        """Assert that a cycle reports an outage correctly, unless the situation just changed."""
        simulation = self.simulation
        name = process.node.name
        # A hung service appears to run until a unit that checks it fails.
        complete = [
            n for n in simulation.nodes.values() if not n.part_failed and n.part_started_at is None
        ]
        seems_served = any(
            simulation.answers_probe(node) and node.service == "running" for node in complete
        )
        if seems_served != self.seemed_served:
            self.seemed_served = seems_served
            self.since = simulation.now
        self.record_votes()
        if simulation.now - self.since > MAX_DETECTION_SECONDS and cycle_result.view.had_quorum:
            message = (
                f"{name} at {simulation.now:.0f} s: {cycle_result.cluster_outage or 'all is well'}"
            )
            if cycle_result.cluster_outage:
                assert not seems_served, message
            else:
                assert seems_served or self.has_unseen_candidate(name, cycle_result), message
            self.check_status(seems_served)
        self.outcomes[name] = simulation.now, cycle_result
        return self.next_handler(process, cycle_result)

    def record_votes(self):
        """Record until when a heartbeat may still show a vote for each candidate."""
        simulation = self.simulation
        for node in simulation.nodes.values():
            vote = node.state.vote if node.up and node.state else None
            remaining_seconds = vote.expires_at - node.raw_clock(simulation.now) if vote else 0
            if remaining_seconds > 0:
                expires_at = simulation.now + remaining_seconds
                self.votes_visible_until[vote.candidate] = max(
                    self.votes_visible_until.get(vote.candidate, 0),
                    expires_at + simulation.timing.max_marker_age_seconds,
                )

    def has_unseen_candidate(self, name, cycle_result):
        """Return whether a node that `name` cannot see holds a vote, and so may be serving."""
        unseen = self.votes_visible_until.keys() - {name, *cycle_result.view.markers}
        return any(self.simulation.now < self.votes_visible_until[peer] for peer in unseen)

    def check_status(self, seems_served):
        """Assert that `status` has the right verdict, if all nodes have a recent result."""
        simulation = self.simulation
        recent_cycles = [at for at, _ in self.outcomes.values() if simulation.now - at < 5]
        served = [name for name, node in simulation.nodes.items() if simulation.answers_probe(node)]
        if len(recent_cycles) < len(simulation.order) or len(served) > 1:
            return
        views = []
        for name, (_, cycle_result) in self.outcomes.items():
            role, code = ("active", 200) if name in served else ("passive", 403)
            fields = {"reason": cycle_result.reason, "outage": cycle_result.cluster_outage or None}
            fields |= {
                "codes": self.agent.collect_reason_fields(fields),
                "probe_code": code,
                "age_seconds": 0.0,
            }
            views.append(NodeView(name, "1", "-", "-", role, **self.agent.to_json(fields)))
        cluster = ClusterEndpoints((), "http://balancer", None, 80, is_internal=False)
        balancer = FetchResult(200, body=json.dumps({"node": "".join(served)}).encode())
        view = build_cluster_view(cluster, tuple(views), balancer)
        assert seems_served == (view.verdict == "served"), view.summary


@pytest.mark.parametrize("how", ["ends", "fails", "waits", "hangs"])
def test_cluster_wide_service_failure_sends_one_outage_alert(how):
    simulation = clusters.start_cluster(SERVICE, agent=AGENT)
    ReportChecker(simulation)
    hook = Webhook(simulation)
    simulation.run_for(30)
    simulation.set_service_fault(simulation.order, how, 600)
    simulation.fail_service("node1")
    simulation.run_for(600)
    first, *moves, outage = hook.messages
    assert first.serving_node == "node1"
    # A hung service appears to run for a while, so the first moves are taken for recoveries.
    assert len(moves) <= (2 if how == "hangs" else 0)
    assert all(move.serving_node for move in moves)
    assert outage.reports_outage
    assert_names(outage.text, "writer.service")
    # A hang lasts up to 35 s. The last retry, the recovery and its message take a minute each.
    # A start that hangs may just have begun a turn of 480 s.
    simulation.run_for(540 if how == "waits" else 240)
    recovery = hook.messages[len(moves) + 2]
    assert [recovery.serving_node] == simulation.active()
    assert recovery.outage_seconds > 500


def test_broken_link_between_two_nodes_is_reported_as_lost_redundancy():
    simulation = clusters.start_cluster(SERVICE, agent=AGENT)
    checker = ReportChecker(simulation)
    hook = Webhook(simulation)
    simulation.run_for(30)
    simulation.cut("node1", "node2")
    simulation.run_for(300)
    _, result = checker.outcomes["node1"]
    risk = AGENT.find_no_failover_reason(result.context, result.view.markers)
    assert_names(risk.message, "node1", "node2")
    assert [message.text for message in hook.messages[1:]] == [f"{risk}."]


@pytest.mark.wording
def test_outage_during_handover_does_not_call_any_node_active():
    simulation = clusters.start_cluster(SERVICE, agent=AGENT)
    checker = ReportChecker(simulation)
    simulation.run_for(30)
    simulation.set_service_fault(simulation.order, "waits")
    simulation.fail_service("node1")
    outages = set()
    for _ in range(60):
        simulation.run_for(1)
        outages |= {str(result.cluster_outage) for _, result in checker.outcomes.values()}
    explanations = [text.partition(": ")[2] for text in outages if text.startswith("No node is")]
    assert explanations
    assert not [text for text in explanations if " is active" in text]


def test_outage_is_alerted_once_if_starting_node_hangs():
    """The hung node may be serving for all its peers know, but only until its votes expire."""
    simulation = clusters.start_cluster(SERVICE, agent=AGENT)
    checker = ReportChecker(simulation)
    hook = Webhook(simulation)
    simulation.run_for(30)
    simulation.set_service_fault(simulation.order, "waits")
    simulation.fail_service("node1")
    simulation.run_for(MAX_DETECTION_SECONDS)
    (starting,) = (name for name, node in simulation.nodes.items() if node.service == "changing")
    simulation.hang(starting)
    simulation.run_for(simulation.timing.promise_seconds + 2 * simulation.timing.look_seconds)
    for name in {*simulation.order} - {starting}:
        _, cycle_result = checker.outcomes[name]
        assert cycle_result.cluster_outage, name
    simulation.run_for(120)
    first, outage = hook.messages
    assert first.serving_node == "node1"
    assert outage.reports_outage


@seeds(2, 10)
def test_reported_outages_match_real_outages_under_random_faults(seed):
    simulation = clusters.start_cluster(SERVICE, seed=seed, agent=AGENT)
    ReportChecker(simulation)
    faults = Faults(simulation, every_seconds=60)
    faults.start()
    simulation.run_for(1800)
