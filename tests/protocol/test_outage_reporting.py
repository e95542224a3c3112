"""The law of what people are told: no state in which clients get nothing is silent.

Every node looks, and what its page, its metrics and its messages say is compared with what clients
get. All of them ask one function, `why_unserved`.
"""

import json
from dataclasses import replace

import pytest

from deploy.status.cluster_view import build_cluster_view
from deploy.status.fetch import ClusterEndpoints, FetchResult
from deploy.status.node_view import NodeView
from tests.protocol.simulator.faults import Faults
from tests.protocol.support import clusters
from tests.protocol.support.clusters import AGENT, DEFAULT_PACE, seeds

SERVICE = replace(DEFAULT_PACE, pause_seconds=5, stop_seconds=10)
SOON_SECONDS = 60.0
"""Within so long every node knows: a run asks its own Apache, then votes for a lost node expire."""


class Told:
    """Listens to each look of each node, and gets its messages at once."""

    def __init__(self, simulation):
        self.simulation = simulation
        self.agent = simulation.agent
        self.news = {}
        self.messages = []
        self.outcomes = {}
        self.seemed = True
        self.since = simulation.now
        self.next_handler = simulation._handlers[simulation.agent.CycleResult]
        simulation._handlers[simulation.agent.CycleResult] = self.hears

    def hears(self, process, cycle_result):
        """A node has looked: it knows whether clients are served, unless that is quite new."""
        simulation = self.simulation
        name = process.node.name
        # A service that hangs seems to run, until a unit that asks it ends with an error.
        whole = [
            n for n in simulation.nodes.values() if not n.part_failed and n.part_started_at is None
        ]
        seems = any(simulation.answers_probe(node) and node.service == "running" for node in whole)
        if seems != self.seemed:
            self.seemed = seems
            self.since = simulation.now
        if simulation.now - self.since > SOON_SECONDS and cycle_result.view.had_quorum:
            said = (
                f"{name} at {simulation.now:.0f} s: {cycle_result.cluster_outage or 'all is well'}"
            )
            assert seems == (not cycle_result.cluster_outage), said
            self.is_shown_right(seems)
        self.outcomes[name] = simulation.now, cycle_result
        self.gets_messages(name, cycle_result)
        return self.next_handler(process, cycle_result)

    def is_shown_right(self, seems):
        """`status` asks all nodes, if each has looked just now, and the load balancer."""
        simulation = self.simulation
        looks = [at for at, _ in self.outcomes.values() if simulation.now - at < 5]
        served = [name for name, node in simulation.nodes.items() if simulation.answers_probe(node)]
        if len(looks) < len(simulation.order) or len(served) > 1:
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
        assert seems == (view.verdict == "served"), view.summary

    def gets_messages(self, name, cycle_result):
        empty = self.agent.NotificationState("", {}, [], {})
        news = self.agent.update_notification_state(
            self.news.get(name, empty), cycle_result, self.simulation.now
        )
        if news.pending_messages:
            self.messages.append(" ".join(news.pending_messages.values()))
            news = news._replace(
                notified_topics=[*news.notified_topics, *news.pending_messages], pending_messages={}
            )
        self.news[name] = news
        context = self.simulation.contexts[name]
        self.simulation.contexts[name] = context.with_local_status(
            outage_alert_sent=self.agent.OUTAGE_TOPIC in news.notified_topics
        )


@pytest.mark.parametrize("how", ["ends", "fails", "waits", "hangs"])
def test_a_service_that_is_broken_everywhere_is_told_once_and_so_is_its_end(how):
    simulation = clusters.start_cluster(SERVICE, agent=AGENT)
    people = Told(simulation)
    simulation.run_for(30)
    simulation.set_service_fault(simulation.order, how, 600)
    simulation.fail_service("node1")
    simulation.run_for(600)
    first, *moves, outage = people.messages
    assert first == "node1 is active."
    # One that hangs seems to run until a unit that asks it ends, so the role may have come back.
    back = ["node1 is active, after node2."] * (how == "hangs")
    known = ["node2 is active, after node1.", *back]
    assert [one[:29] for one in moves] == known[: len(moves)]
    reason = "was not there after" if how == "waits" else "failed: writer.service"
    assert f"its service {reason}" in outage
    people.messages.clear()
    # A hang lasts up to 35 s. Then a minute each: the last try, the end of the outage, its message.
    simulation.run_for(400 if how == "waits" else 240)  # late starts have more time
    (active,) = simulation.active()
    assert people.messages[0].startswith(f"{active} is active")


def test_a_node_that_does_not_see_the_active_one_is_no_alarm():
    simulation = clusters.start_cluster(SERVICE, agent=AGENT)
    people = Told(simulation)
    simulation.run_for(30)
    simulation.cut("node1", "node2")
    simulation.run_for(300)
    weak = "The cluster can't bear another failure: node1 does not see node2."
    assert people.messages == ["node1 is active.", weak]


@seeds(2, 10)
def test_whatever_happens_nodes_know_whether_clients_are_served(seed):
    simulation = clusters.start_cluster(SERVICE, seed=seed, agent=AGENT)
    Told(simulation)
    faults = Faults(simulation, every_seconds=60)
    faults.start()
    simulation.run_for(1800)
