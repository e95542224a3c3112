"""Test what `publish` records during a stop, and which node `start` then chooses.

tests/protocol/test_rollout_during_stop.py has the agents' part, and tests/lab has both together.
"""

import pytest

from agent.config.service_stop import ServiceStop
from deploy import CommandError
from deploy.operations.change.apply_release import ClusterSession, publish_change
from deploy.operations.stop_start.hold_reports import NodeReport
from deploy.operations.stop_start.start_version import (
    choose_node_for_version,
    describe_interruption_of_clients,
    plan_renewed_stop,
)
from deploy.release.edit import drain_node, undrain_node
from deploy.release.service_stop import (
    end_stop,
    get_service_stop,
    move_data_to_canary,
    request_trial,
)
from tests.deploy.support import fake_cluster
from tests.deploy.support.fake_nodes import NODES
from tests.deploy.support.held_nodes import NEW, OLD, publish
from tests.deploy.test_service_stop import make_report, make_survey, stop_on
from tests.support.messages import assert_names

cluster = fake_cluster.cluster


@pytest.fixture
def running(cluster):
    return publish(cluster.read_release(), OLD)


@pytest.fixture
def corrected(running):
    """Return a release with a stop on node1, during which a new version was published."""
    return publish(stop_on(running, "node1"), NEW)


# ---- The record


def test_only_a_version_that_is_published_during_the_stop_is_recorded(running, corrected):
    assert get_service_stop(running) is None
    assert get_service_stop(publish(stop_on(running, "node1"), OLD)).version == ""
    assert get_service_stop(corrected).version == NEW
    assert get_service_stop(publish(corrected, OLD)).version == OLD


def test_repeated_stop_keeps_the_version_and_ends_its_trial(corrected):
    stop = get_service_stop(stop_on(request_trial(corrected, "node2", NEW), "node1"))
    assert stop.version == NEW
    assert stop.canary == ""


def test_start_on_another_node_leaves_no_drain_of_its_own(corrected):
    moved = move_data_to_canary(request_trial(corrected, "node2", NEW), "node2", NEW)
    assert moved.drained == ["node1", "node3"]
    assert end_stop(moved, NODES).drained == []
    assert get_service_stop(end_stop(moved, NODES[1:])) == ServiceStop("", ("node1",), ("node1",))


def test_start_moves_nothing_if_a_colleague_has_published_meanwhile(corrected):
    with pytest.raises(CommandError, match="Somebody"):
        move_data_to_canary(publish(corrected, "3 cccccccc"), "node2", NEW)


@pytest.fixture
def config(cluster, tmp_path):
    """Return the settings file of a new version, for a stopped cluster whose nodes have `OLD`."""
    renew_stop(cluster)
    cluster.extra_status = lambda _: {"application": OLD}
    (tmp_path / "setup.sh").write_text("#!/bin/sh\n")
    (tmp_path / "cluster.toml").write_text('setup = ["setup.sh"]\n')
    return str(tmp_path / "cluster.toml")


def renew_stop(cluster):
    session = ClusterSession("", False, cluster.state)
    publish_change(session, lambda release: stop_on(end_stop(release, NODES), "node1"))


def let_nodes_have_the_published_version(cluster):
    def build_status(_name):
        application = cluster.read_release().application
        return {"application": application.version if application else OLD}

    cluster.extra_status = build_status


@pytest.mark.slow
@pytest.mark.parametrize("is_repeated", [False, True], ids=["new", "published before"])
def test_publish_names_the_stop_and_does_not_wait_for_a_rollout(cluster, config, is_repeated):
    if is_repeated:
        cluster.run("publish", "--config", config)
        renew_stop(cluster)
    result = cluster.run("publish", "--config", config)
    assert result.exit_code == 1, result.output
    assert_names(result.output, "`stop`", "`active-passive start`")
    release = cluster.read_release()
    assert get_service_stop(release).version == release.application.version


@pytest.mark.slow
def test_version_that_the_operator_has_installed_is_not_left_to_start(cluster, config):
    let_nodes_have_the_published_version(cluster)
    cluster.run_checked("publish", "--config", config, "--installed")
    assert get_service_stop(cluster.read_release()).version == ""


@pytest.mark.slow
def test_unchanged_files_that_all_nodes_have_change_nothing(cluster, config):
    let_nodes_have_the_published_version(cluster)
    cluster.run("publish", "--config", config)
    renew_stop(cluster)
    before = cluster.read_release()
    cluster.run_checked("publish", "--config", config)
    assert cluster.read_release() == before


@pytest.mark.slow
def test_correction_that_reaches_no_node_never_counts_as_tried(cluster, config):
    for site in cluster.sites.nodes.values():
        site.pages.clear()
    cluster.sites.balancer.pages.clear()
    cluster.run_checked("publish", "--config", config, code=1)
    cluster.run_checked("publish", "--config", config, code=1)


# ---- The choice of a node


def report(name, application=OLD, *, installed_hash="", has_record=True, directories=("/data",)):
    stop = ServiceStop("node1") if has_record else None
    view, hold = make_report(name, has_role=name == "node1", application=application, stop=stop)
    return NodeReport(view, hold._replace(directories=directories, installed_hash=installed_hash))


def choose(release, *reports):
    survey = make_survey(release, *reports)
    return choose_node_for_version(survey, plan_renewed_stop(survey), NEW)


@pytest.mark.parametrize(
    ("reports", "chosen"),
    [
        pytest.param([report("node1"), report("node2"), report("node3")], "node2", id="first"),
        pytest.param([report("node1"), report("node3")], "node3", id="one is down"),
        pytest.param([report("node1", NEW), report("node2", NEW)], "node1", id="in place"),
        pytest.param([report("node1", "", installed_hash="bbbbbbbb")], "node1", id="untried"),
        pytest.param([report("node1"), report("node2"), report("node3", "")], "node3", id="failed"),
        pytest.param(
            [report("node1", has_record=False), report("node2"), report("node3", NEW)],
            "node3",
            id="has served",
        ),
    ],
)
def test_start_chooses_the_node_that_costs_least(corrected, reports, chosen):
    assert choose(corrected, *reports) == chosen


@pytest.mark.parametrize(
    ("reports", "obstacle"),
    [
        ([report("node1")], "no node"),
        ([report("node1"), report("node3", NEW)], "no node"),
        ([report("node1", directories=()), report("node2", NEW)], "shared disk"),
        ([report("node1", "", installed_hash=OLD, directories=()), report("node2", NEW)], "disk"),
        ([report("node1", has_record=False), report("node2")], "records the stop"),
    ],
    ids=["down", "witness", "no disk", "no disk, untried", "no record"],
)
def test_start_that_cannot_move_the_data_names_the_version_that_can_run(
    corrected, reports, obstacle
):
    with pytest.raises(CommandError, match=obstacle) as refusal:
        choose(drain_node(corrected, "node3"), *reports)
    assert_names(str(refusal.value), "Nothing was changed", OLD, "publish --config")


def test_without_a_shared_disk_the_version_starts_on_the_node_that_the_operator_undrains(corrected):
    """Otherwise a stop could never end if the installed version does not start."""
    reports = [report(name, directories=()) for name in NODES]
    with pytest.raises(CommandError, match="undrain that node"):
        choose(corrected, *reports)
    assert choose(undrain_node(corrected, "node3"), *reports) == "node3"


@pytest.mark.parametrize(("application", "is_warned"), [(OLD, True), (NEW, False)])
def test_start_warns_before_it_stops_a_service_that_has_come_up(corrected, application, is_warned):
    serving = make_report("node1", has_role=True, application=application, serving_seconds=60)
    serving = serving._replace(hold=serving.hold._replace(is_held=False))
    survey = make_survey(corrected, serving, report("node2"))
    assert any(describe_interruption_of_clients(survey)) == is_warned
