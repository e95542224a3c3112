"""Test the order of the steps of `start`, and what it prints, on nodes that obey at once."""

import pytest

from agent.config.service_stop import read_service_stop
from agent.util.json_codec import to_json
from deploy.operations.apply_release import ClusterSession, publish_change
from deploy.operations.node_access import NodeAccess
from deploy.operations.node_reports import HoldState, NodeReport, NodeSurvey
from deploy.status.cluster_view import fetch_cluster_view
from tests.deploy import test_status_errors
from tests.deploy.support import fake_cluster
from tests.deploy.support.fake_nodes import NODES
from tests.deploy.test_service_stop import UNITS, stop_on
from tests.deploy.test_start_version import NEW, OLD, publish
from tests.deploy.test_status_errors import MARIADB_FAILURE, TYPO
from tests.deploy.test_stop_advice import FORBIDDEN_ADVICE
from tests.support.messages import assert_names

pytestmark = pytest.mark.slow

cluster = fake_cluster.cluster
journal = test_status_errors.journal


class HeldNodes:
    """The nodes' side of a stop on node1. A canary has installed its version at once."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.held = set(NODES)
        self.lifted_holds = []  # Each has its node, and the nodes that were drained at the time.
        self.data_user = ""
        self.started_status = {}  # What the node reports on which the service has started.
        self.versions = dict.fromkeys(NODES, OLD)

    def edit(self, change):
        publish_change(ClusterSession("", False, self.cluster.state), change)

    def build_status(self, name):
        release = self.cluster.read_release()
        stop = read_service_stop(release)
        has_started = name == self.cluster.find_active_node() and name not in self.held
        if not stop.node or (has_started and name == stop.canary):
            self.versions[name] = release.application.version
        fields = {
            "units": UNITS,
            "stop": to_json(stop),
            "drained": name in release.drained,
            "held_by_stop": name in self.held,
            "application": self.versions[name],
            "awaited_canary": stop.canary,
            "serving_seconds": 600 if has_started else 0,
        }
        return fields | self.started_status if has_started else fields

    def fetch_report(self, survey, name):
        view = next(node for node in fetch_cluster_view(survey.cluster).nodes if node.node == name)
        return NodeReport(view, HoldState(view.role == "active", name in self.held, (), ("/data",)))

    def call(self, name, function):
        if function.__name__ == "find_data_user":
            return self.data_user
        self.held.remove(name)
        self.lifted_holds.append((name, self.cluster.read_release().drained))
        return None


@pytest.fixture
def nodes(cluster, monkeypatch):
    nodes = HeldNodes(cluster)
    nodes.edit(lambda release: stop_on(publish(release, OLD), "node1"))
    cluster.extra_status = nodes.build_status
    monkeypatch.setattr(
        NodeSurvey, "fetch_report", lambda survey, name, *_: nodes.fetch_report(survey, name)
    )
    monkeypatch.setattr(NodeAccess, "call", lambda _, name, call, *__: nodes.call(name, call))
    return nodes


def test_version_of_the_stop_starts_on_another_node_before_any_undrain(cluster, nodes):
    nodes.edit(lambda release: publish(release, NEW))
    cluster.run_checked("start")
    assert nodes.lifted_holds == [
        ("node2", ["node2", "node3"]),
        ("node1", ["node1", "node3"]),
        ("node3", ["node1", "node3"]),
    ]
    assert cluster.read_release().drained == []


FAILED_TRIAL = {"code": "application_failed", "version": NEW, "node": "node2"}


@pytest.mark.parametrize(
    "status",
    [
        {"application_due": "it failed", "codes": {"application_due": FAILED_TRIAL}},
        {"failed_units": ["mariadb.service"], "failure_age_seconds": 0, "serving_seconds": 0},
    ],
    ids=["verdict", "failed unit"],
)
def test_failed_trial_leaves_the_other_nodes_held(cluster, nodes, journal, status):
    journal(MARIADB_FAILURE)
    nodes.edit(lambda release: publish(release, NEW))
    nodes.started_status = status
    assert_names(cluster.run_checked("start", code=1), "publish --config", "on node2", TYPO)
    assert nodes.held == {"node1", "node3"}
    assert cluster.read_release().drained == ["node1", "node3"]


@pytest.mark.parametrize("version", [OLD, NEW])
def test_process_that_uses_the_data_keeps_all_holds(cluster, nodes, version):
    nodes.edit(lambda release: publish(release, version))
    before = cluster.read_release()
    nodes.data_user = "process 77 (bash) is using /data"
    assert_names(str(cluster.run("start").exception), "node1", "process 77 (bash)")
    assert nodes.held == set(NODES)
    assert cluster.read_release() == before


def test_failed_start_shows_its_errors_and_a_later_one_the_backoff(cluster, nodes, journal):
    journal(MARIADB_FAILURE)
    failure = {"failed_units": ["mariadb.service"], "failure_age_seconds": 0, "serving_seconds": 0}
    nodes.started_status = failure
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("deploy.operations.resume_node.FAILED_SECONDS", 0)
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
