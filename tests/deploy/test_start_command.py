"""Test which version `start` runs and where, and that it undrains no node too early.

Each safeguard of `start` has a test here that fails without it.
"""

import time

import pytest

from agent.protocol.rollout import VERSION_TRIAL_SECONDS
from agent.util.json_codec import to_json
from agent.util.node_warning import NodeWarning
from deploy.operations.stop_start.resume_node import STABLE_SECONDS
from deploy.release.edit import undrain_node
from deploy.release.service_stop import get_service_stop, request_trial, set_service_stop
from tests.deploy import test_status_errors
from tests.deploy.support import fake_cluster, held_nodes
from tests.deploy.support.fake_nodes import NODES
from tests.deploy.support.held_nodes import NEW, OLD
from tests.deploy.test_status_errors import MARIADB_FAILURE, TYPO
from tests.deploy.test_stop_advice import FORBIDDEN_ADVICE
from tests.support.messages import assert_names

pytestmark = pytest.mark.slow

cluster = fake_cluster.cluster
journal = test_status_errors.journal
nodes = held_nodes.nodes

FAILED_TRIAL = {"code": "application_failed", "version": NEW, "node": "node2"}
FAILED_UNIT = {"failed_units": ["mariadb.service"], "failure_age_seconds": 0, "serving_seconds": 0}


def test_standbys_are_released_only_once_the_service_runs(cluster, nodes):
    cluster.run_checked("start")
    assert nodes.runs == [("node1", OLD)]
    assert nodes.served_before_release >= STABLE_SECONDS
    assert cluster.read_release().drained == []


def stop_with_files(cluster, nodes):
    nodes.has_files = {"/data": True}
    cluster.run_checked("stop")


@pytest.mark.parametrize("version", [OLD, NEW])
def test_directory_that_was_emptied_is_served_only_on_request(cluster, nodes, version):
    stop_with_files(cluster, nodes)
    nodes.has_files = {"/data": False}
    cluster.run_checked("stop")  # A repeated stop must not take that for the usual state.
    nodes.publish(version)
    before = cluster.read_release()
    assert_names(str(cluster.run("start").exception), "/data", "node1", "--allow-empty")
    assert nodes.held == set(NODES)
    assert cluster.read_release() == before
    cluster.run_checked("start", "--allow-empty")


def stop_for_restore(cluster, nodes):
    nodes.edit(
        lambda release: set_service_stop(
            release, get_service_stop(release)._replace(restore_id="1")
        )
    )
    cluster.run_checked("stop")


@pytest.mark.parametrize(("is_unfinished", "remedy"), [(True, "--undo"), (None, "stop")])
def test_start_refuses_until_the_disk_shows_a_finished_restore(
    cluster, nodes, is_unfinished, remedy
):
    stop_for_restore(cluster, nodes)
    nodes.is_restore_unfinished = is_unfinished
    assert_names(str(cluster.run("start", "--allow-empty").exception), remedy)
    assert nodes.held == set(NODES)
    nodes.is_restore_unfinished = False
    cluster.run_checked("start")


def test_directory_that_has_files_again_is_served(cluster, nodes):
    stop_with_files(cluster, nodes)
    cluster.run_checked("start")


@pytest.mark.parametrize(("before", "is_refused"), [({}, True), ({"/data": True}, False)])
def test_files_count_once_the_service_has_stopped(cluster, nodes, before, is_refused):
    """A failing node has not mounted the data yet. A running service may have only a PID file."""

    def hold_service(name):
        nodes.has_files = {"/data": not before}
        return nodes.read_report(name)

    nodes.has_files = before
    nodes.hold_service = hold_service
    cluster.run_checked("stop")
    nodes.has_files = {"/data": False}
    assert bool(cluster.run("start").exception) == is_refused


def test_data_that_is_not_mounted_is_not_started_unseen(cluster, nodes):
    stop_with_files(cluster, nodes)
    nodes.has_files = {}
    assert_names(str(cluster.run("start").exception), "/data", "active-passive stop")


@pytest.mark.parametrize("has_files", [True, False])
def test_start_right_after_a_boot_waits_for_the_data_and_checks_it(cluster, nodes, has_files):
    stop_with_files(cluster, nodes)
    nodes.has_files = {}
    nodes.schedule(40, lambda: nodes.has_files.update({"/data": has_files}))
    error = cluster.run("start").exception
    assert nodes.runs == ([("node1", OLD)] if has_files else [])
    assert ("no files in /data" in str(error)) != has_files


@pytest.mark.parametrize("is_unfinished", [True, False])
def test_start_right_after_a_boot_waits_for_the_outcome_of_a_restore(cluster, nodes, is_unfinished):
    stop_for_restore(cluster, nodes)
    nodes.schedule(40, lambda: setattr(nodes, "is_restore_unfinished", is_unfinished))
    error = cluster.run("start").exception
    assert nodes.runs == ([] if is_unfinished else [("node1", OLD)])
    assert ("--undo" in str(error)) == is_unfinished


def test_slow_migration_of_restored_data_is_awaited(cluster, nodes, monkeypatch):
    nodes.start_seconds = 400
    cluster.extra_status = lambda name: nodes.build_status(name) | {"start_seconds": 30}
    monkeypatch.setattr(held_nodes, "POLL_SECONDS", 40)
    cluster.run_checked("start")


def test_correction_is_installed_and_tried_before_any_standby_is_released(cluster, nodes):
    nodes.publish(NEW)
    cluster.run_checked("start")
    assert nodes.runs == [("node2", NEW), ("node1", NEW)]
    assert nodes.served_before_release >= VERSION_TRIAL_SECONDS
    assert [nodes[name].installed for name in NODES] == [NEW] * 3
    assert cluster.read_release().drained == []


def test_correction_that_has_served_before_is_watched_while_others_lack_it(cluster, nodes):
    nodes.publish(NEW)
    nodes["node3"].installed = NEW
    nodes["node3"].proven = NEW
    cluster.run_checked("start")
    assert nodes.runs[0] == ("node3", NEW)
    assert nodes.served_before_release >= VERSION_TRIAL_SECONDS


def test_untried_correction_on_the_node_with_the_data_gets_its_trial(cluster, nodes):
    nodes.publish(NEW)
    nodes["node1"].installed = NEW
    nodes["node1"].proven = ""
    cluster.run_checked("start")
    assert nodes.runs == [("node1", NEW)]
    assert nodes["node1"].proven == NEW


def test_untried_correction_gets_a_new_trial_after_a_failed_one(cluster, nodes):
    nodes.publish(NEW)
    nodes.edit(lambda release: request_trial(release, "node1", NEW))
    nodes["node1"].installed = NEW
    nodes["node1"].proven = ""
    nodes.fail_version("node1")
    cluster.run_checked("start")
    assert nodes["node1"].proven == NEW


def test_earlier_failure_is_ignored_until_the_nodes_have_the_new_release(cluster, nodes):
    nodes.publish(NEW)
    old_release = {"effective": cluster.read_release().generation}
    cluster.release_overrides = dict.fromkeys(NODES, old_release)
    verdict = {"application_due": "it failed", "codes": {"application_due": FAILED_TRIAL}}
    cluster.extra_status = lambda name: (
        nodes.build_status(name) | (verdict if cluster.release_overrides else {})
    )
    nodes.schedule(20, cluster.release_overrides.clear)
    assert "it failed" not in cluster.run_checked("start")


def test_slow_migration_of_a_correction_gets_more_time_than_a_start(cluster, nodes, monkeypatch):
    nodes.publish(NEW)
    nodes.start_seconds = 400
    nodes.schedule(400, lambda: setattr(nodes, "start_seconds", 6))
    cluster.extra_status = lambda name: nodes.build_status(name) | {"start_seconds": 30}
    monkeypatch.setattr(held_nodes, "POLL_SECONDS", 40)
    cluster.run_checked("start")
    assert nodes.runs[0] == ("node2", NEW)


def test_nothing_is_installed_unless_the_renewed_stop_holds_all_nodes(cluster, nodes):
    nodes["node1"].is_held = False
    nodes.publish(NEW)

    def hold_and_lose_standby(name):
        nodes.power_off("node3")
        return held_nodes.HeldNodes.hold_service(nodes, name)

    nodes.hold_service = hold_and_lose_standby
    assert_names(str(cluster.run("start").exception), "not started", "node3")
    assert nodes["node2"].installed == OLD


def test_old_version_that_has_come_up_is_stopped_before_the_installation(cluster, nodes):
    """An earlier `start` has lifted the hold, so the old version would go on damaging the data."""
    nodes["node1"].is_held = False
    nodes.publish(NEW)
    held_during_installation = []
    nodes.schedule(nodes.install_seconds / 2, lambda: held_during_installation.extend(nodes.held))
    cluster.run_checked("start")
    assert sorted(held_during_installation) == list(NODES)


def test_node_that_was_undrained_by_mistake_is_drained_until_the_trial_has_passed(cluster, nodes):
    nodes.publish(NEW)
    nodes.edit(lambda release: undrain_node(release, "node3"))
    drained_during_installation = []
    nodes.schedule(
        nodes.install_seconds / 2,
        lambda: drained_during_installation.extend(cluster.read_release().drained),
    )
    cluster.run_checked("start")
    assert drained_during_installation == ["node2", "node3"]


def test_database_of_the_operator_is_stopped_before_its_node_is_demoted(cluster, nodes):
    cluster.run_checked("start")
    assert nodes.calls.index(("node1", "hold_service")) < nodes.calls.index(
        ("node1", "resume_service")
    )


def test_process_that_appears_during_the_installation_keeps_the_data_in_place(cluster, nodes):
    nodes.publish(NEW)
    nodes.schedule(5, lambda: setattr(nodes, "data_user", "process 77 (bash) is using /data"))
    assert_names(str(cluster.run("start").exception), "node1", "process 77 (bash)")
    assert nodes.runs == []
    assert cluster.read_release().drained == ["node2", "node3"]


def test_canary_that_cannot_take_over_does_not_get_the_data(cluster, nodes, journal):
    journal([])
    nodes.publish(NEW)
    warning = NodeWarning(
        "disk_directory_missing", "/new is missing", "copy it", blocks_takeover=True
    )
    cluster.extra_status = lambda name: nodes.build_status(name) | {"warnings": [to_json(warning)]}
    assert_names(cluster.run_checked("start", code=1), "node2", "/new is missing")
    assert nodes.held == set(NODES)


def test_correction_is_refused_in_maintenance_mode(cluster, nodes):
    nodes.publish(NEW)
    nodes.edit(lambda release: release._replace(maintenance_until=int(time.time()) + 600))
    before = cluster.read_release()
    assert_names(str(cluster.run("start").exception), "maintenance off")
    assert cluster.read_release() == before


def test_start_releases_no_standby_while_the_node_with_the_data_is_down(cluster, nodes):
    nodes.power_off("node1")
    assert_names(str(cluster.run("start").exception), "node1", "active-passive stop")
    assert nodes.held == set(NODES)


@pytest.mark.parametrize(
    "status",
    [{"application_due": "it failed", "codes": {"application_due": FAILED_TRIAL}}, FAILED_UNIT],
    ids=["verdict", "failed unit"],
)
@pytest.mark.parametrize("seconds", [0, 90], ids=["at the start", "in the trial"])
def test_failed_trial_leaves_the_other_nodes_held(cluster, nodes, journal, status, seconds):
    journal(MARIADB_FAILURE)
    nodes.publish(NEW)
    nodes.schedule(seconds, lambda: nodes.started_status.update(status))
    assert_names(cluster.run_checked("start", code=1), "publish --config", "on node2", TYPO)
    assert nodes.now < seconds + 60
    assert nodes.held == {"node1", "node3"}
    assert cluster.read_release().drained == ["node1", "node3"]


@pytest.mark.parametrize(("version", "is_held"), [(OLD, True), (NEW, True), (NEW, False)])
def test_process_that_uses_the_data_keeps_everything_as_it_is(cluster, nodes, version, is_held):
    nodes["node1"].is_held = is_held
    held = nodes.held
    nodes.publish(version)
    before = cluster.read_release()
    nodes.data_user = "process 77 (bash) is using /data"
    assert_names(str(cluster.run("start").exception), "node1", "process 77 (bash)")
    assert nodes.held == held
    assert cluster.read_release() == before


def test_failed_start_shows_its_errors_and_a_later_one_the_backoff(cluster, nodes, journal):
    journal(MARIADB_FAILURE)
    nodes.started_status = FAILED_UNIT
    output = cluster.run_checked("start", code=1)
    assert_names(output, "mariadb on node1", TYPO)
    assert output.index("active-passive stop") < output.index("active-passive start")
    assert not FORBIDDEN_ADVICE.search(output)
    assert "publish" not in output

    nodes.started_status = {"resting_seconds": 3000}
    assert_names(cluster.run_checked("start"), "The backoff of node1")
    assert cluster.read_release().drained == []


def test_standby_that_has_not_noticed_the_start_gets_no_advice(cluster, nodes):
    """A standby may apply the release before its next look at its units."""
    reason = {"code": "passive", "cause": {"code": "stopped_by_hand", "unit": "mariadb.service"}}
    stale = {"reason": "node3 stays passive because of a manual stop", "codes": {"reason": reason}}
    cluster.extra_status = lambda name: (
        nodes.build_status(name) | (stale if name == "node3" else {})
    )
    output = cluster.run_checked("start")
    assert "manual stop" not in output
    assert "switchover" not in output
