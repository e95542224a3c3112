"""Check which nodes are reported as successors. test_webhook_story.py adds random faults."""

from tests.protocol.simulator.units import PART
from tests.protocol.support.bad_updates import make_updated_cluster
from tests.protocol.support.clusters import SHOP, start_cluster
from tests.protocol.support.failover_promise import FailoverPromise
from tests.protocol.support.rollouts import make_rollout_cluster
from tests.protocol.support.webhook import Webhook

__all__ = ["make_rollout_cluster", "make_updated_cluster"]


def list_successors(simulation):
    promise = FailoverPromise(simulation)
    simulation.run_for(30)
    return promise.successors


def test_nodes_whose_packages_failed_their_trial_are_no_successors(make_updated_cluster):
    simulation = make_updated_cluster()
    simulation.patch("fails")
    simulation.wait_for_failed_trial()
    hook = Webhook(simulation)
    assert list_successors(simulation) == []
    text = " ".join(message.text for message in hook.messages)
    assert "node2 and node3" in text
    assert "on node1" not in text


def test_node_with_failed_version_is_no_successor_while_the_next_one_waits(make_rollout_cluster):
    simulation = make_rollout_cluster(1)
    simulation.version_faults["two"] = "ends"
    simulation.publish_all(2, "two")
    simulation.run_for(180)
    simulation.nodes["node2"].service_failed = False  # A reboot does this.
    assert list_successors(simulation) == ["node3"]
    simulation.publish_all(3, "three", maintenance_until=3600)
    simulation.run_for(30)
    assert list_successors(simulation) == ["node3"]


def test_node_with_stopped_server_is_no_successor():
    simulation = start_cluster(SHOP)
    simulation.stop_unit("node1", PART)
    simulation.run_for(10)
    simulation.crash("node1")
    simulation.run_for(30)
    simulation.boot("node1")
    assert list_successors(simulation) == ["node3"]


def test_no_failover_is_promised_while_passive_nodes_cannot_reach_each_other():
    simulation = start_cluster(SHOP)
    assert list_successors(simulation) == ["node2", "node3"]
    simulation.cut("node2", "node3", one_way=True)
    assert list_successors(simulation) == []
