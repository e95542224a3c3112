"""No wait of `start` is silent about a lost node or a failed installation, or ends too early."""

import re

import pytest

from deploy.operations.stop_start.start_version import ABSENCE_SECONDS, TRIAL_TIMEOUT_SECONDS
from tests.deploy import test_status_errors
from tests.deploy.support import fake_cluster, held_nodes
from tests.deploy.support.fake_nodes import NODES
from tests.deploy.support.held_nodes import NEW, SETUP_ERROR
from tests.support.http_server import Page
from tests.support.messages import assert_names

pytestmark = [pytest.mark.slow, pytest.mark.rotating]

cluster = fake_cluster.cluster
journal = test_status_errors.journal
nodes = held_nodes.nodes

INSTALLATION = 10
FIRST_START = 34
TRIAL = 80
CATCH_UP = 142
"""The seconds after which `start` is in each phase of a correction."""


def find_losses(output):
    """Return the time at which `start` has reported each lost node."""
    lines = re.findall(r"([\d.]+) s  (node\d): the node is down", output)
    return {name: float(seconds) for seconds, name in lines}


@pytest.mark.parametrize("seconds", [INSTALLATION, FIRST_START, TRIAL])
def test_canary_that_reboots_is_reported_and_may_finish(cluster, nodes, seconds):
    nodes.publish(NEW)
    nodes.schedule(seconds, lambda: nodes.power_off("node2"))
    nodes.schedule(seconds + 90, lambda: nodes.power_on("node2"))
    output = cluster.run_checked("start")
    assert seconds < find_losses(output)["node2"] < seconds + 15
    assert "node2: the node reports again" in output
    assert {version for _, version in nodes.runs} == {NEW}


@pytest.mark.parametrize(
    ("seconds", "tolerated_seconds"),
    [(INSTALLATION, ABSENCE_SECONDS), (FIRST_START, 600), (TRIAL, TRIAL_TIMEOUT_SECONDS)],
)
def test_lost_canary_is_named_and_the_version_is_not_blamed(
    cluster, nodes, monkeypatch, seconds, tolerated_seconds
):
    nodes.publish(NEW)
    nodes.schedule(seconds, lambda: nodes.power_off("node2"))
    nodes.schedule(seconds + 20, lambda: monkeypatch.setattr(held_nodes, "POLL_SECONDS", 40))
    output = cluster.run_checked("start", code=1)
    assert nodes.now > tolerated_seconds
    assert_names(output, "node2 is down", "active-passive stop", "active-passive start")
    assert "publish --config" not in output
    assert "node3" in nodes.held


def test_loss_of_the_node_with_the_data_says_how_to_go_on_at_once(cluster, nodes):
    nodes.schedule(4, lambda: nodes.power_off("node1"))
    nodes.schedule(40, lambda: nodes.power_on("node1"))
    output = cluster.run_checked("start")
    assert re.search("node1: the node is down.*Ctrl-C.*`active-passive stop`", output)


def test_standby_that_is_lost_during_the_trial_is_reported(cluster, nodes):
    nodes.publish(NEW)
    nodes.schedule(TRIAL, lambda: nodes.power_off("node3"))
    output = cluster.run_checked("start")
    assert list(find_losses(output)) == ["node3"]
    assert "Ctrl-C" not in output


def test_standby_that_is_lost_while_it_catches_up_is_reported(cluster, nodes):
    nodes.publish(NEW)
    nodes.schedule(CATCH_UP, lambda: nodes.power_off("node3"))
    output = cluster.run_checked("start")
    assert list(find_losses(output)) == ["node3"]
    assert "warning: node3 is down" in output


def test_one_missed_request_is_no_loss(cluster, nodes):
    nodes.schedule(4, lambda: nodes.power_off("node3"))
    nodes.schedule(8, lambda: nodes.power_on("node3"))
    assert "node3 is down" not in cluster.run_checked("start").replace(": the node", "")


def test_lost_canary_is_reported_behind_a_jump_host(cluster, nodes):
    for site in [*cluster.sites.nodes.values(), cluster.sites.balancer]:
        site.pages["/status.json"] = Page("forbidden", 403)
    nodes.publish(NEW)
    nodes.schedule(TRIAL, lambda: nodes.power_off("node2"))
    nodes.schedule(TRIAL + 60, lambda: nodes.power_on("node2"))
    assert list(find_losses(cluster.run_checked("start"))) == ["node2"]


def test_long_recovery_may_finish(cluster, nodes, monkeypatch):
    nodes.start_seconds = 800
    monkeypatch.setattr(held_nodes, "POLL_SECONDS", 40)
    assert not find_losses(cluster.run_checked("start"))


def test_failed_installation_on_the_canary_starts_nothing(cluster, nodes, journal):
    journal([])
    nodes.publish(NEW)
    nodes["node2"].setup_fails = True
    assert_names(cluster.run_checked("start", code=1), "node2", SETUP_ERROR, "publish --config")
    assert nodes.now < 2 * nodes.install_seconds
    assert nodes.held == set(NODES)


def test_failed_installation_on_one_standby_is_reported_and_start_succeeds(cluster, nodes):
    nodes.publish(NEW)
    nodes["node3"].setup_fails = True
    output = cluster.run_checked("start")
    assert_names(output, "warning: node3 cannot take over", SETUP_ERROR, "Clients are served")
    assert nodes["node1"].installed == NEW
