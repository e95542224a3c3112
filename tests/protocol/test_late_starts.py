"""Check whose late starts are forgotten when an outage of all nodes ends."""

import pytest

from tests.protocol.support.clusters import start_cluster
from tests.protocol.support.histories import AgedCluster
from tests.protocol.support.rollouts import make_rollout_cluster
from tests.protocol.test_availability import list_serving_nodes, record_service_starts
from tests.protocol.test_jobs import change_contexts
from tests.protocol.test_outages_end import DATABASE

__all__ = ["make_rollout_cluster"]


def list_late_nodes(cluster):
    return [name for name in cluster.order if cluster.nodes[name].state.backoff.late_starts]


@pytest.mark.parametrize("outage_seconds", [300, 500])
def test_new_version_that_ends_an_outage_makes_all_nodes_ready(
    make_rollout_cluster, outage_seconds
):
    cluster = make_rollout_cluster(1, kind=AgedCluster, look_seconds=5)
    cluster.set_service_fault(cluster.order, "waits")
    cluster.run_for(outage_seconds)
    assert list_late_nodes(cluster) == ["node1", "node2", "node3"]
    cluster.change("two")
    cluster.run_for(900)
    assert list_late_nodes(cluster) == []
    assert list_serving_nodes(cluster) == ["node1"]


def test_trial_node_that_was_never_late_excuses_no_other(make_rollout_cluster):
    cluster = make_rollout_cluster(1, kind=AgedCluster, look_seconds=5)
    cluster.set_service_fault(["node1"], "waits")
    cluster.run_for(300)
    assert list_late_nodes(cluster) == ["node1"]
    cluster.change("two")
    cluster.run_for(900)
    assert list_late_nodes(cluster) == ["node1"]


def test_switchover_to_the_only_repaired_node_excuses_no_other():
    simulation = start_cluster(DATABASE)
    simulation.set_service_fault(simulation.order, "waits")
    simulation.run_for(220)
    simulation.set_service_fault(["node3"], "")
    change_contexts(simulation, preferred_node="node3", generation=7)
    simulation.run_for(600)
    assert list_serving_nodes(simulation) == ["node3"]
    change_contexts(simulation, preferred_node=None)
    starts = record_service_starts(simulation)
    simulation.run_for(1200)
    assert not starts
    assert list_late_nodes(simulation) == ["node1", "node2"]
