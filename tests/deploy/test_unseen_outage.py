"""Test what `publish` says if clients do not reach a new version that passes its trial."""

from types import SimpleNamespace

import pytest

from agent.config.release import NodeSettings
from agent.util.json_codec import to_json
from agent.util.node_warning import NodeWarning
from agent.util.reason import Reason
from deploy.operations.change import rollout_progress
from deploy.operations.change.apply_release import describe_killed_stops
from deploy.status.judging.cluster_view import fetch_cluster_view
from deploy.status.reading.fetch import load_cluster_endpoints
from tests.deploy.support import fake_nodes
from tests.support.messages import assert_names

pytestmark = pytest.mark.wording

cluster = fake_nodes.cluster
ON_TRIAL = {"application_due": {"code": "application_on_trial", "version": "v2"}}
LOOPBACK = to_json(NodeWarning("port_loopback_only", "port 8080 is only on loopback", "change it"))


@pytest.fixture
def follow_outage(cluster, monkeypatch):
    """Return a function that moves the service to node2, and returns what `publish` prints."""
    clock = SimpleNamespace(seconds=0, monotonic=lambda: clock.seconds)
    monkeypatch.setattr(rollout_progress, "time", clock)
    endpoints = load_cluster_endpoints(cluster.state)

    def follow(*polls, codes=ON_TRIAL, **fields):
        """Each poll has the seconds since clients were served, and since node2 began to serve."""
        lines = []
        monitor = rollout_progress.RolloutMonitor(SimpleNamespace(echo=lines.append))
        monitor.report_outage(fetch_cluster_view(endpoints))
        cluster.balancer.pages.clear()
        cluster.set_status("node1", "passive", application="v1")
        for outage_seconds, seconds in polls:
            clock.seconds = outage_seconds
            cluster.set_status("node2", "active", serving_seconds=seconds, codes=codes, **fields)
            monitor.report_outage(fetch_cluster_view(endpoints))
        return "\n".join(lines)

    return follow


@pytest.mark.parametrize("warnings", [[], [LOOPBACK]], ids=["other address", "loopback"])
def test_publish_says_once_how_to_go_back_and_promises_nothing(follow_outage, warnings):
    output = follow_outage((35, 0), (55, 20), (75, 40), (95, 60), warnings=warnings)
    assert output.count("trial cannot see") == 1
    assert_names(output, "NOT served", "loopback" if warnings else "load balancer", "rollback")
    assert "goes back" not in output


@pytest.mark.parametrize(
    "poll", [(12, 8), (300, 20), (2, 90)], ids=["move", "DNS after slow start", "one lost request"]
)
def test_usual_delay_causes_no_warning(follow_outage, poll):
    assert "trial cannot see" not in follow_outage(poll)


def test_port_that_never_answered_this_computer_causes_no_warning(cluster, follow_outage):
    cluster.balancer.pages.clear()
    assert follow_outage((95, 90)) == ""


def test_outage_without_a_trial_causes_no_warning(follow_outage):
    assert "trial" not in follow_outage((95, 90), codes={})


def test_way_back_is_promised_if_the_node_sees_the_outage(follow_outage):
    output = follow_outage((95, 0), outage=Reason("unserved", "web.service is restarting"))
    assert "goes back" in output
    assert "trial cannot see" not in output


@pytest.mark.parametrize(("outage_seconds", "has_failed"), [(75, False), (200, True)])
def test_stop_that_takes_all_of_its_time_fails_no_rollout(cluster, outage_seconds, has_failed):
    view = fetch_cluster_view(load_cluster_endpoints(cluster.state))
    settings = NodeSettings(20, 2, 2, "private", scheduled_events=True, failback="auto")
    release = SimpleNamespace(generation=0, application=None, settings=settings)
    monitor = rollout_progress.RolloutMonitor(SimpleNamespace(echo=print, state_dir=cluster.state))
    monitor.is_on_all_nodes = True
    monitor.measure_outage_seconds = lambda: outage_seconds
    assert monitor.has_failed(view, release) == has_failed


def test_killed_stop_leads_to_a_shorter_limit(cluster):
    killed = "web.service was killed: the stop took longer than `stop_seconds` (60 s)"
    cluster.set_status("node2", "passive", killed_stop=killed)
    (warning,) = describe_killed_stops(fetch_cluster_view(load_cluster_endpoints(cluster.state)))
    assert_names(warning, killed, "shorter `stop_seconds`")
