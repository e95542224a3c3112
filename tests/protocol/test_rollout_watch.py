"""A version is watched until its rollout is complete. A pause does not complete it."""

import pytest

from tests.protocol.support.histories import AgedCluster
from tests.protocol.support.rollouts import make_rollout_cluster

__all__ = ["make_rollout_cluster"]  # Makes the fixture available here.


@pytest.fixture
def cluster(make_rollout_cluster):
    return make_rollout_cluster(1, kind=AgedCluster, look_seconds=5)


def pause_by_power_cut(cluster):
    """Let version two pass, and power off the next node. Return a function that ends the pause."""
    cluster.change("two")
    name = cluster.wait_for_next_installation()
    cluster.crash(name)
    cluster.run_for(30)
    return lambda: cluster.boot(name)


def pause_by_maintenance(cluster):
    """Let version two pass in maintenance mode. Return a function that ends the pause."""
    cluster.change("two")
    cluster.wait_for(lambda: cluster.step.state == "tries")
    cluster.change(maintenance_until=int(cluster.now) + 3600)
    cluster.wait_for(lambda: cluster.step.state == "proven")
    cluster.run_for(30)
    return lambda: cluster.change(maintenance_until=None)


BOTH_PAUSES = pytest.mark.parametrize("pause", [pause_by_power_cut, pause_by_maintenance])


@BOTH_PAUSES
def test_version_that_fails_after_a_pause_does_not_reach_all_nodes(pause, make_rollout_cluster):
    cluster = make_rollout_cluster(1, kind=AgedCluster)  # The outage depends on the default pace.
    resume = pause(cluster)
    resume()
    cluster.wait_for_next_installation()
    cluster.longest_outage_seconds = 0
    cluster.break_published_version()
    cluster.rest()
    assert cluster.step.state == "failed"
    assert cluster.installed_version("node3") == "one"
    assert cluster.list_serving_versions() == ["one"]
    assert cluster.longest_outage_seconds < 30


@BOTH_PAUSES
def test_crash_during_a_pause_is_not_counted_later(pause, cluster):
    resume = pause(cluster)
    cluster.crash_server()
    cluster.run_for(30)
    resume()
    cluster.rest()
    assert cluster.step.state == "proven"
    assert cluster.installed_versions() == ["two"] * 3


@BOTH_PAUSES
def test_going_back_during_a_pause_waits_neither_for_its_end_nor_for_a_trial(pause, cluster):
    pause(cluster)
    cluster.change("one")
    cluster.run_for(45)
    assert cluster.watch_versions(30) == {"one"}


def test_crash_while_only_the_canary_goes_back_does_not_fail_the_old_version(cluster):
    pause_by_maintenance(cluster)
    cluster.change("one", maintenance_until=None)
    cluster.wait_for(lambda: cluster.installed_version("node2") == "one")
    cluster.run_for(5)
    cluster.crash_server()
    cluster.rest()
    assert cluster.step.state == "proven"
    assert cluster.installed_versions() == ["one"] * 3


def test_going_back_on_several_nodes_halts_if_the_old_version_no_longer_works(cluster):
    """Version two may have migrated the data during its trial."""
    cluster.change("two")
    cluster.wait_for(lambda: cluster.installed_versions() == ["two", "two", "one"])
    cluster.set_service_fault(["node3"], "fails")
    cluster.roll_out("one", "fails")
    assert cluster.step.state == "failed"
    assert cluster.list_serving_versions() == ["two"]


def test_crash_while_a_failed_node_goes_back_does_not_fail_the_proven_version(cluster):
    cluster.roll_out("two")
    cluster.roll_out("three", "fails")
    cluster.change("two")
    cluster.wait_for(lambda: cluster.installed_version("node2") == "two")
    cluster.crash_server()
    cluster.rest()
    assert cluster.step.state == "proven"
    assert cluster.installed_versions() == ["two"] * 3


def test_crash_on_a_node_that_has_just_caught_up_does_not_fail_the_version(make_rollout_cluster):
    cluster = make_rollout_cluster(5, kind=AgedCluster, look_seconds=5)
    cluster.roll_out("two", drained=["node1", "node4", "node5"])
    cluster.change(drained=[])
    cluster.wait_for(lambda: cluster.serves_clients(cluster.nodes["node1"]))
    cluster.run_for(10)
    assert "one" in cluster.installed_versions()
    cluster.crash_server()
    assert cluster.watch_versions(200) == {"two"}
    assert cluster.installed_versions() == ["two"] * 5


def test_old_version_that_is_published_right_after_an_undrain_takes_a_trial(cluster):
    cluster.roll_out("two", drained=["node3"])
    cluster.change(drained=[])
    cluster.set_service_fault(["node3"], "ends after a minute")
    cluster.roll_out("one", "ends after a minute")
    assert cluster.step.state == "failed"
    assert cluster.list_serving_versions() == ["two"]
