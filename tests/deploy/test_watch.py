"""Test the `watch` command against fake nodes on loopback addresses."""

import pytest

from deploy.cli.status import watch_command
from deploy.status.judging.cluster_view import (
    ClusterView,
    DemoWrites,
    describe_view_changes,
    poll_cluster_views,
)
from deploy.status.reading.fetch import FETCH_TIMEOUT_SECONDS, fetch_url, load_cluster_endpoints
from tests.deploy.support import fake_nodes
from tests.deploy.support.fake_nodes import serve_in_turn
from tests.support.fake_status import make_status_page
from tests.support.http_server import NOT_FOUND, SILENT, Page

cluster = fake_nodes.cluster


def hand_over_to_node2(cluster):
    """Make node1 active for two polls, and node2 from the third."""

    def serve_roles(node, *names):
        return serve_in_turn(*(make_status_page(node, name) for name in names))

    cluster.nodes["node1"].pages["/status.json"] = serve_roles(
        "node1", "active", "active", "passive"
    )
    cluster.nodes["node1"].pages["/probe.html"] = serve_in_turn(Page(), Page(), NOT_FOUND)
    cluster.nodes["node2"].pages["/status.json"] = serve_roles(
        "node2", "passive", "passive", "active"
    )
    cluster.nodes["node2"].pages["/probe.html"] = serve_in_turn(NOT_FOUND, NOT_FOUND, Page())
    served = [make_status_page(name, "active") for name in ("node1", "node1", "node2")]
    cluster.balancer.pages["/status.json"] = serve_in_turn(*served)


@pytest.mark.slow
@pytest.mark.wording
def test_watch_command_prints_one_line_per_change_when_piped(cluster):
    hand_over_to_node2(cluster)
    result = cluster.run(watch_command, "--seconds", "4")
    address = cluster.balancer.url.removeprefix("http://")
    assert [line.split(" ", 2)[2] for line in result.output.splitlines()] == [
        "node1: active: because node1",
        "node2: passive: because node2",
        "node3: passive: because node3",
        f"Clients are served by node1 at {address} (service port not tested).",
        "node1: active -> passive: because node1",
        "node2: passive -> active: because node2",
        f"Clients are served by node2 at {address} (service port not tested).",
    ]
    assert result.exit_code == 0


@pytest.mark.slow
def test_watch_command_lists_changes_below_table_on_terminal(cluster):
    hand_over_to_node2(cluster)
    result = cluster.run(watch_command, "--seconds", "3", FORCE_COLOR="1")
    last = result.output[result.output.rindex("zone") :]
    assert last.index("running") > last.index("node2")  # It was in the row of node1 at first.
    assert "node2: passive -> active" in last


@pytest.mark.slow
def test_unresponsive_node_does_not_delay_status_polling(cluster, monkeypatch):
    monkeypatch.setitem(fetch_url.__kwdefaults__, "timeout_seconds", FETCH_TIMEOUT_SECONDS)
    silent = cluster.nodes["node3"]
    silent.pages["/status.json"] = SILENT
    views = poll_cluster_views(load_cluster_endpoints(cluster.state), 3)
    assert next(views).nodes[2].role == "unknown"
    assert len(silent.asked_for("/status.json")) > 1  # A poll overlapped the first one.
    assert [view.nodes[2].role for view in views] == ["unknown"] * 2


def test_watch_command_reports_when_example_service_moves_to_another_node():
    def view(**writes):
        return ClusterView("nobody", "", None, (), None, "", (), DemoWrites(**writes))

    one = view(node="node1", term=5)
    other = view(node="node2", term=7, refused="node1, 0 s ago")
    arrives, refused = describe_view_changes(one, other)
    assert "node2" in arrives
    assert "node1" in refused
    assert (
        describe_view_changes(other, other._replace(demo_writes=other.demo_writes._replace(term=7)))
        == []
    )
