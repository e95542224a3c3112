"""A node that was away brings no old version back, and costs the proven version nothing."""

import pytest

from tests.protocol.support.clusters import AGENT
from tests.protocol.support.histories import AgedCluster
from tests.protocol.support.rollouts import make_rollout_cluster

__all__ = ["make_rollout_cluster"]  # Makes the fixture available here.


@pytest.fixture
def cluster(make_rollout_cluster):
    return make_rollout_cluster(1, kind=AgedCluster, look_seconds=5)


# ---- A node that lacks the last proven version is a last resort.


def leave_node1_behind(cluster):
    """Drain node1 while version two passes, and version three fails on node3."""
    cluster.roll_out("two", drained=["node1"])
    cluster.roll_out("three", "fails")
    assert cluster.installed_versions() == ["one", "two", "three"]
    cluster.change(drained=[])


@pytest.mark.parametrize("first", ["one", None], ids=["in first release", "only in custom data"])
def test_undrained_node_does_not_bring_first_version_back(first, make_rollout_cluster):
    cluster = make_rollout_cluster(1, first, AgedCluster, look_seconds=5)
    leave_node1_behind(cluster)
    assert cluster.watch_versions(120) == {"two"}


def test_node_that_was_off_does_not_bring_its_version_back(cluster):
    cluster.crash("node1")
    cluster.roll_out("two")
    cluster.roll_out("three", "setup")
    cluster.boot("node1")
    assert cluster.watch_versions(120) == {"two"}


def test_new_vm_with_outdated_custom_data_does_not_bring_its_version_back(cluster):
    leave_node1_behind(cluster)
    cluster.replace_vm("node1", "one")
    assert cluster.watch_versions(200) == {"two"}


def test_node_that_returns_during_a_good_rollout_serves_only_the_new_version(cluster):
    cluster.roll_out("two", drained=["node1"])
    cluster.roll_out("three", drained=["node1", "node3"])
    cluster.change(drained=[])
    assert cluster.watch_versions(450) == {"two", "three"}
    assert cluster.installed_versions() == ["three"] * 3


def test_outdated_node_stays_back_if_next_version_cannot_be_decrypted(cluster):
    leave_node1_behind(cluster)
    cluster.key.write_text("77" * 32 + "\n")
    cluster.change("four")
    assert cluster.watch_versions(120) == {"two"}


def test_outdated_node_serves_as_a_last_resort_unless_it_is_drained(cluster):
    leave_node1_behind(cluster)
    cluster.change(drained=["node1"])
    cluster.run_for(30)
    cluster.crash("node2")
    assert "one" not in cluster.watch_versions(120)
    cluster.change(drained=[])
    assert "one" in cluster.watch_versions(120)


def test_publishing_the_proven_version_again_brings_all_nodes_up_to_date(cluster):
    leave_node1_behind(cluster)
    cluster.change("two")
    assert cluster.watch_versions(300) == {"two"}
    assert cluster.installed_versions() == ["two"] * 3
    assert cluster.active() == ["node1"]


def test_version_that_was_installed_by_hand_makes_no_node_outdated(cluster):
    cluster.versions["two"] = cluster.application("two")._replace(is_preinstalled=True)
    cluster.change("two")
    for _ in range(60):
        cluster.run_for(1)
        assert not any(context.problems.avoid_reason for context in cluster.contexts.values())
    assert cluster.installed_versions() == ["two"] * 3


# ---- Once a rollout has come to rest, a crash is an ordinary crash.


def assert_all_nodes_get_version_two(cluster):
    assert cluster.watch_versions(250) == {"two"}
    assert cluster.step.state == "proven"
    assert set(cluster.installed_versions()) == {"two"}


def test_earlier_crash_does_not_fail_the_version_when_a_node_catches_up(cluster):
    cluster.roll_out("two", drained=["node1"], failback="never")
    cluster.crash_server()
    cluster.run_for(60)
    cluster.change(drained=[])
    assert_all_nodes_get_version_two(cluster)


def test_earlier_crash_does_not_fail_the_version_when_a_vm_is_replaced(cluster):
    cluster.roll_out("two", failback="never")
    cluster.crash_server()
    cluster.run_for(30)
    cluster.replace_vm("node3", "one")
    assert_all_nodes_get_version_two(cluster)


def crash_server_while_a_node_catches_up(cluster):
    cluster.crash("node3")
    cluster.roll_out("two")
    cluster.boot("node3")
    cluster.wait_for(lambda: cluster.installed_version("node3") == "two")
    cluster.crash_server()


def test_crash_while_a_node_catches_up_does_not_fail_the_version(cluster):
    crash_server_while_a_node_catches_up(cluster)
    assert_all_nodes_get_version_two(cluster)


def test_that_crash_would_fail_the_version_if_no_rollout_were_complete(cluster, monkeypatch):
    monkeypatch.setattr(AGENT, "completes_rollout", lambda *_: False)
    crash_server_while_a_node_catches_up(cluster)
    cluster.rest()
    assert cluster.step.state == "failed"


def test_crash_just_after_the_trial_still_halts_the_rollout(cluster):
    cluster.roll_out("two")
    cluster.change("three")
    cluster.wait_for(lambda: cluster.step.state == "tries")
    cluster.wait_for(lambda: cluster.step.state == "proven")
    cluster.crash_server()
    cluster.rest()
    assert cluster.step.state == "failed"
    assert cluster.list_serving_versions() == ["two"]


# ---- `unhealthy = "stop"` does not apply to a failed version.


@pytest.fixture
def failed_everywhere(cluster):
    """Return a cluster whose server has crashed once while the last node installed version two."""
    cluster.stops_when_unhealthy = True
    cluster.change("two", failback="never")
    cluster.wait_for(lambda: cluster.installed_versions() == ["two"] * 3)
    cluster.crash_server()
    cluster.rest()
    assert cluster.step.state == "failed"
    return cluster


def test_version_that_has_failed_on_all_nodes_keeps_serving(failed_everywhere):
    assert failed_everywhere.list_serving_versions() == ["two"]


@pytest.mark.parametrize("problem", ["unhealthy", "unfit"])
def test_another_problem_still_stops_a_node_with_a_failed_version(problem, failed_everywhere):
    cluster = failed_everywhere
    problems = getattr(cluster, problem)
    problems.update(dict.fromkeys(cluster.order, "its disk is full"))
    cluster.run_for(30)
    assert cluster.active() == []
    problems.clear()
    assert cluster.watch_versions(60) == {"two"}


# ---- What a drained node once ran spares no version its trial.


def test_going_back_to_the_version_of_a_drained_node_takes_a_trial(cluster):
    cluster.roll_out("two", drained=["node3"])
    cluster.roll_out("one", "ends after a minute")
    assert cluster.step.state == "failed"
    assert cluster.list_serving_versions() == ["two"]


@pytest.mark.parametrize("name", ["node1", "node3"])
def test_undrain_does_not_spare_the_trial_of_a_version_that_waits(name, cluster):
    cluster.roll_out("two", drained=[name])
    cluster.roll_out("one", "ends after a minute", drained=["node1", "node3"])
    cluster.set_service_fault([name], "ends after a minute")
    assert cluster.step.state == "waits"
    cluster.change(drained=[])
    cluster.rest()
    assert cluster.step.state == "failed"
    assert cluster.list_serving_versions() == ["two"]


def test_undrained_node_does_not_spare_its_outdated_version_the_trial(cluster):
    leave_node1_behind(cluster)
    cluster.set_service_fault(["node1"], "ends after a minute")
    cluster.roll_out("one", "ends after a minute")
    assert cluster.step.state == "failed"
    assert cluster.list_serving_versions() == ["two"]


def test_going_back_in_the_middle_of_a_rollout_needs_no_trial(cluster):
    cluster.change("two")
    cluster.wait_for(lambda: cluster.step.state == "tries")
    cluster.wait_for(lambda: cluster.step.state == "proven")
    cluster.rollout_log.clear()
    cluster.roll_out("one")
    assert cluster.installed_versions() == ["one"] * 3
    assert not any("tries" in entry for entry in cluster.rollout_log)
