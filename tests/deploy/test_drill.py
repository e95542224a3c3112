"""Test how a failover drill measures outages, and when it refuses to start."""

import json
import os
import signal
import socket
import threading
from contextlib import contextmanager, suppress
from dataclasses import replace

import pytest

from deploy import CommandError
from deploy.cluster.settings import Settings
from deploy.operations.change.apply_release import ClusterSession
from deploy.operations.drill import availability_sampler
from deploy.operations.drill import failover as drill
from deploy.operations.drill.availability_sampler import (
    Sample,
    count_dual_active_responses,
    find_gaps,
    find_longest_outage,
    list_active_nodes,
)
from deploy.operations.drill.drill_report import DrillMove, DrillReport, render_report_html
from deploy.operations.drill.failover import Drill, choose_drill_target
from deploy.release.edit import build_first_release
from deploy.release.signing import format_allowed_signers
from deploy.status.judging.cluster_view import ClusterView
from deploy.status.reading.node_view import NodeView
from tests.deploy.support import fake_cluster
from tests.deploy.support.fake_nodes import serve_in_turn
from tests.deploy.support.releases import NODES, OWN_KEY
from tests.support.http_server import NOT_FOUND, Page
from tests.support.messages import assert_names

pytestmark = [pytest.mark.slow, pytest.mark.rotating]

cluster = fake_cluster.cluster


def make_samples(*answers):
    return [Sample(began, began + 0.01, is_served) for began, is_served in answers]


def test_outage_lasts_from_last_success_to_next_success():
    samples = make_samples((1.0, True), (1.1, False)) + make_samples((3.0, False), (3.1, True))
    outage = find_longest_outage(samples, 0.9, 3.2)
    assert outage.seconds == 2.1, outage
    assert outage.last_response_at[-7:] == "01.010Z", outage


def test_failed_requests_close_in_time_count_as_one_outage():
    """Every second request fails while the load balancer still includes the old node."""
    early = [(at / 10, at not in (12, 13)) for at in range(10, 60)]
    move = [(at / 10, at < 80 or at > 100 or at % 2 == 0) for at in range(60, 150)]
    found = [*find_gaps(make_samples(*early, *move), 0, 20)]
    assert [(gap.failed_requests, gap.total_requests, gap.seconds) for gap in found] == [
        (2, 2, 0.3),
        (10, 19, 2.0),
    ]
    assert [*find_gaps(make_samples((1, True)), 0, 2)] == []
    (lost,) = find_gaps(make_samples((1, True), (1.1, False)), 0, 9)
    assert lost.seconds == 7.99


def test_late_responses_do_not_distort_observed_order_of_active_nodes():
    answers = {
        "node1": [*make_samples((1.0, True), (1.1, True)), Sample(1.2, 2.0, True)],
        "node2": make_samples((1.5, True), (1.6, True), (2.1, True)),
        "node3": make_samples((3.0, True)),
    }
    assert [name for name, _ in list_active_nodes(answers, 0.5, 4)] == ["node1", "node2", "node3"]


@pytest.mark.parametrize(
    ("node1", "count"),
    [
        ([(1.0, True), (1.1, True), (1.2, False)], 1),
        ([(1.0, True), (1.1, False), (1.2, False)], 0),  # node1 may have handed over in between.
        ([(1.0, True), (1.1, False), (1.2, True)], 0),
    ],
)
def test_two_nodes_count_as_both_active_only_if_samples_prove_overlap(node1, count):
    assert (
        count_dual_active_responses(
            {"node1": make_samples(*node1), "node2": make_samples((1.05, True))}
        )
        == count
    )


class LaggingBalancerSampler:
    """A sampler with its own clock. Every second request fails from 1 s until `recovers_at`."""

    is_http_frontend = True

    def __init__(self, recovers_at):
        self.recovers_at = recovers_at
        self.seconds = 0.0

    def now(self):
        return self.seconds

    def sleep(self, seconds):
        self.seconds += seconds + 0.001

    def get_samples(self):
        answers = [
            (tenths / 10, tenths % 2 == 0 or not 1 < tenths / 10 < self.recovers_at)
            for tenths in range(int(self.seconds * 10))
        ]
        return {availability_sampler.BALANCER_TARGET: make_samples(*answers)}


def measure_with_lagging_balancer(monkeypatch, recovers_at):
    sampler = LaggingBalancerSampler(recovers_at)
    monkeypatch.setattr(drill, "time", sampler)
    view = make_view(node1="passive", node2="active")
    move, _ = drill.measure_move(sampler, "switchover", lambda: view, client_limit_seconds=60)
    return move


def test_failover_drill_measures_until_load_balancer_has_dropped_old_node(monkeypatch):
    move = measure_with_lagging_balancer(monkeypatch, recovers_at=41)
    assert move.client_outage_seconds == pytest.approx(40, abs=0.3)


def test_failover_drill_stops_measuring_once_outage_exceeds_limit(monkeypatch):
    move = measure_with_lagging_balancer(monkeypatch, recovers_at=1000)
    assert 60 < move.client_outage_seconds < 65


RELEASE = build_first_release(
    Settings(), NODES, b"agent", format_allowed_signers([OWN_KEY]), cluster="lab"
)


def make_view(**roles):
    known = {"reason": "", "zone": "1", "public_ip": "", "private_ip": "", "age_seconds": 1.0}
    nodes = tuple(NodeView(node=name, role=role, **known) for name, role in roles.items())
    names = [node.node for node in nodes if node.role == "active"]
    active = names[0] if names else None
    verdict = "served" if active else "nobody"
    return ClusterView(
        verdict, "Nobody is active.", active, tuple(names), active, "http://lb", nodes
    )


def test_failover_drill_is_refused_without_eligible_standby_node():
    whole = make_view(node1="active", node2="passive", node3="passive")
    one_away = make_view(node1="active", node2="unknown", node3="passive")
    assert choose_drill_target(whole, RELEASE, crash=True) == "node2"
    assert choose_drill_target(one_away, RELEASE, crash=False) == "node3"
    unfit = whole._replace(
        nodes=tuple(replace(n, unfit_reason="its disk is full") for n in whole.nodes)
    )
    nobody = make_view(node1="passive", node2="passive", node3="passive")
    for refused, crash in ((one_away, True), (unfit, False), (nobody, False)):
        with pytest.raises(CommandError):
            choose_drill_target(refused, RELEASE, crash=crash)


def make_report(client_outage_seconds):
    moment = "2026-12-20T20:45:04.100Z"
    path = [("node1", moment), ("node2", moment)]
    move = DrillMove("Crash of node1", "node2", moment, "", client_outage_seconds, [], 9.5, path)
    return DrillReport(
        cluster="lab",
        started_at="",
        ended_at="",
        signed_by="a <b>",
        version="1",
        moves=[move],
        client_outage_limit_seconds=18.3,
        no_active_limit_seconds=13.3,
        dual_active_responses=0,
        load_balancer="http://203.0.113.20",
        request_count=1,
        is_restored=True,
        served_intervals={},
    )


@pytest.mark.wording
@pytest.mark.parametrize(("outage_seconds", "verdict"), [(18.0, "passed"), (19.0, "failed")])
def test_drill_report_states_its_verdict(outage_seconds, verdict):
    assert f"The drill {verdict}" in render_report_html(make_report(outage_seconds))


def test_failover_drill_fails_if_outage_is_too_long():
    report = make_report(19.0)
    passing = make_report(18.0)
    assert "a &lt;b&gt;" in render_report_html(report)
    assert not report.has_passed
    assert passing.has_passed
    (move,) = passing.moves
    twice = replace(move, active_nodes=[*move.active_nodes, ("node3", "2026-12-20T20:45:09.200Z")])
    moved_on = replace(passing, moves=[twice])
    assert not moved_on.has_passed
    assert_names(
        render_report_html(moved_on), "Crash of node1: ", "node3", "20:45:04.100, 20:45:09.200"
    )


@pytest.fixture
def probed_cluster(cluster, monkeypatch):
    """Return a cluster whose load balancer also serves the probe."""
    cluster.sites.balancer.pages["/probe.html"] = Page()
    monkeypatch.setattr(drill, "SETTLE_SECONDS", 0.6)
    monkeypatch.setattr(availability_sampler, "SAMPLE_INTERVAL_SECONDS", 0.2)
    return cluster


@contextmanager
def open_tcp_balancer(hangs_up):
    """Accept TCP connections, and yield the URL and a list that collects received data."""
    sent = []
    accepted = []

    def accept():
        with suppress(OSError):  # The test has closed the server.
            while connection := server.accept()[0]:
                accepted.append(connection)
                if hangs_up():
                    connection.close()

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=accept, daemon=True).start()
        yield f"tcp://127.0.0.1:{server.getsockname()[1]}", sent
        server.shutdown(socket.SHUT_RDWR)
    for connection in accepted:
        with suppress(OSError), connection:
            connection.setblocking(False)
            sent.append(connection.recv(100))


@pytest.mark.wording
def test_status_command_fails_if_service_port_closes_connection_at_once(probed_cluster):
    def get_status():
        status = probed_cluster.sites.run_status()
        return status.exit_code, " ".join(status.output.split())

    assert "Clients are served by node1" in get_status()[1]
    with open_tcp_balancer(lambda: True) as (url, _):
        probed_cluster.sites.set_endpoints(load_balancer=url)
        exit_code, output = get_status()
        assert exit_code == 3
        assert f"port {url[16:]} of the load balancer failed: the server closed the" in output
        assert "cluster is not serving clients" in str(probed_cluster.run("drill").exception)
    with open_tcp_balancer(lambda: False) as (url, sent):
        probed_cluster.sites.set_endpoints(load_balancer=url)
        exit_code, output = get_status()
        assert exit_code == 0
        assert f"served by node1 at {url[6:]}." in output
    assert not any(sent)


@pytest.mark.wording
@pytest.mark.parametrize(
    ("is_lost", "clients"), [(True, "requests failed"), (False, "not measured"), (None, "none")]
)
def test_failover_drill_reports_zero_downtime_only_if_measured_over_http(
    probed_cluster, is_lost, clients
):
    """The cases are dropped connections, connections without responses, and HTTP responses."""

    def hangs_up():
        return is_lost and probed_cluster.find_active_node() != "node1"

    with open_tcp_balancer(hangs_up) as (url, _):
        if is_lost is not None:
            probed_cluster.sites.set_endpoints(load_balancer=url)
        result = probed_cluster.run("drill", "--page=drill.html")
    page_text = (probed_cluster.state.parent / "drill.html").read_text()
    first = page_text.partition("<td>node2<td>")[2].partition('<td class="number">')[0]
    assert clients in first, page_text
    assert ("no client request failed" in result.output) == (is_lost is None)
    assert ("only tested whether port" in page_text) == (is_lost is not None)


@pytest.mark.parametrize("failback", ["auto", "never"])
def test_failover_drill_switches_to_standby_node_and_back(probed_cluster, failback):
    assert probed_cluster.run("failback", failback).exit_code == 0
    result = probed_cluster.run("drill", "--json", "--page=drill.html")
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert [move["active"] for move in report["moves"]] == ["node2", "node1"]
    assert probed_cluster.read_release().preferred is None
    assert_names((probed_cluster.state.parent / "drill.html").read_text(), "<td>node2", "<td>node1")


def test_failover_drill_waits_for_crashed_node_before_failing_back(probed_cluster, monkeypatch):
    assert probed_cluster.run("failback", "never").exit_code == 0
    probed_cluster.forced_active = "node2"
    pages = probed_cluster.sites.nodes["node1"].pages
    status = pages.pop("/status.json")
    found = []

    def serve_after_boot(request):
        found.append(probed_cluster.read_release().preferred)
        probed_cluster.forced_active = None  # The node becomes active as soon as it is preferred.
        return status(request)

    def set_power(name, *, is_on):
        assert name == "node1"
        assert is_on is True
        pages["/status.json"] = serve_in_turn(NOT_FOUND, NOT_FOUND, serve_after_boot)

    monkeypatch.setattr(drill, "set_node_power", set_power)  # There is no real VM to switch.
    session = ClusterSession(signing_key="", as_json=False, state_dir=probed_cluster.state)
    assert (
        Drill(session, probed_cluster.read_release(), "node1", is_crash_drill=True)
        .restore_cluster()
        .active
        == "node1"
    )
    assert found[0] is None


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_failover_drill_restores_original_active_node(probed_cluster, number):
    def stop():
        while probed_cluster.find_active_node() == "node1":
            ended.wait(0.01)
        os.kill(os.getpid(), number)

    ended = threading.Event()
    threading.Thread(target=stop, daemon=True).start()
    result = probed_cluster.run("drill")
    assert result.exit_code != 0
    assert probed_cluster.read_release().preferred is None
    assert probed_cluster.find_active_node() == "node1"
