"""What a drill makes of its answers, and when it refuses to begin."""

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
from deploy.operations import availability_sampler, drill
from deploy.operations.apply_release import ClusterSession
from deploy.operations.availability_sampler import (
    Sample,
    count_dual_active_responses,
    find_gaps,
    find_longest_outage,
    list_active_nodes,
)
from deploy.operations.drill import Drill, choose_drill_target
from deploy.operations.drill_report import DrillMove, DrillReport, render_report_html
from deploy.release.edit import build_first_release
from deploy.release.signing import format_allowed_signers
from deploy.status.cluster_view import ClusterView
from deploy.status.node_view import NodeView
from tests.deploy import test_releases
from tests.deploy.test_operate import turns
from tests.deploy.test_release import MINE, NODES
from tests.support.http_server import NOT_FOUND, Page

cluster = test_releases.cluster


def row(*answers):
    return [Sample(began, began + 0.01, served) for began, served in answers]


def test_silence_is_from_the_last_answer_to_the_next_whoever_gives_it():
    samples = row((1.0, True), (1.1, False)) + row((3.0, False), (3.1, True))
    silence = find_longest_outage(samples, 0.9, 3.2)
    assert (silence.seconds, silence.last_response_at[-7:]) == (2.1, "01.010Z"), silence


def test_a_gap_is_from_the_first_failure_to_the_last_and_one_long_before_is_another():
    """The load balancer has the old node for a while, so every second try of clients fails."""
    early = [(at / 10, at not in (12, 13)) for at in range(10, 60)]
    move = [(at / 10, at < 80 or at > 100 or at % 2 == 0) for at in range(60, 150)]
    found = [*find_gaps(row(*early, *move), 0, 20)]
    assert [(gap.failed_requests, gap.total_requests, gap.seconds) for gap in found] == [
        (2, 2, 0.3),
        (10, 19, 2.0),
    ]
    assert [*find_gaps(row((1, True)), 0, 2)] == []
    (lost,) = find_gaps(row((1, True), (1.1, False)), 0, 9)
    assert lost.seconds == 7.99


def test_each_change_of_the_role_is_seen_and_a_late_answer_is_none():
    answers = {
        "node1": [*row((1.0, True), (1.1, True)), Sample(1.2, 2.0, True)],
        "node2": row((1.5, True), (1.6, True), (2.1, True)),
        "node3": row((3.0, True)),
    }
    assert [name for name, _ in list_active_nodes(answers, 0.5, 4)] == ["node1", "node2", "node3"]


@pytest.mark.parametrize(
    ("node1", "count"),
    [
        ([(1.0, True), (1.1, True), (1.2, False)], 1),
        ([(1.0, True), (1.1, False), (1.2, False)], 0),  # it may have handed over in between
        ([(1.0, True), (1.1, False), (1.2, True)], 0),
    ],
)
def test_two_are_active_only_if_that_is_certain(node1, count):
    assert count_dual_active_responses({"node1": row(*node1), "node2": row((1.05, True))}) == count


RELEASE = build_first_release(
    Settings(), NODES, b"agent", format_allowed_signers([MINE]), cluster="lab"
)


def view(**roles):
    known = {"reason": "", "zone": "1", "public_ip": "", "private_ip": "", "age_seconds": 1.0}
    nodes = tuple(NodeView(node=name, role=role, **known) for name, role in roles.items())
    names = [node.node for node in nodes if node.role == "active"]
    active = names[0] if names else None
    verdict = "served" if active else "nobody"
    return ClusterView(
        verdict, "Nobody is active.", active, tuple(names), active, "http://lb", nodes
    )


def test_a_drill_needs_a_node_that_can_take_over():
    whole = view(node1="active", node2="passive", node3="passive")
    one_away = view(node1="active", node2="unknown", node3="passive")
    assert choose_drill_target(whole, RELEASE, crash=True) == "node2"
    assert choose_drill_target(one_away, RELEASE, crash=False) == "node3"
    unfit = whole._replace(nodes=tuple(n._replace(unfit="its disk is full") for n in whole.nodes))
    nobody = view(node1="passive", node2="passive", node3="passive")
    for refused, crash in ((one_away, True), (unfit, False), (nobody, False)):
        with pytest.raises(CommandError):
            choose_drill_target(refused, RELEASE, crash=crash)


def test_the_page_says_if_a_limit_was_broken():
    moment = "2026-12-20T20:45:04.100Z"
    path = [("node1", moment), ("node2", moment)]
    move = DrillMove("node1 switched off", "node2", moment, "", 19.0, [], 9.5, path)
    facts = {"began": "", "ended": "", "signed_by": "a <b>", "version": "1", "answered": {}}
    facts["load_balancer"] = "http://203.0.113.20"
    limits = {"clients_limit_seconds": 18.3, "nodes_limit_seconds": 13.3}
    counts = {"answers_of_two": 0, "questions": 1, "is_as_before": True}
    report = DrillReport(cluster="lab", moves=[move], **facts, **limits, **counts)
    assert "Not as promised" in render_report_html(report)
    assert "a &lt;b&gt;" in render_report_html(report)
    kept = replace(report, moves=[replace(move, client_outage_seconds=18.0)])
    assert (report.has_passed, kept.has_passed) == (False, True)
    twice = replace(kept.moves[0], active_nodes=[*path, ("node3", moment)])
    moved_on = replace(kept, moves=[twice])
    assert not moved_on.has_passed
    sentence = "node1 switched off: the role moved from node1 to node2 to node3 (at 20:45:04.100, "
    assert sentence in render_report_html(moved_on)


@pytest.fixture
def served(cluster, monkeypatch):
    """A cluster whose load balancer gives the active node's probe, too."""
    cluster.sites.balancer.pages["/probe.html"] = Page()
    monkeypatch.setattr(drill, "SETTLE_SECONDS", 0.6)
    monkeypatch.setattr(availability_sampler, "SAMPLE_INTERVAL_SECONDS", 0.2)
    return cluster


@contextmanager
def load_balancer(hangs_up):
    """A port that accepts all connections, and may hang up at once; what it was sent."""
    sent, accepted = [], []

    def accept():
        with suppress(OSError):  # the test has closed the server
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


def test_a_load_balancer_that_hangs_up_serves_nobody_and_a_silent_one_is_not_called_well(served):
    def told():
        status = served.sites.status()
        return status.exit_code, " ".join(status.output.split())

    assert "node1 is active and the load balancer serves it." in told()[1]
    with load_balancer(lambda: True) as (url, _):
        served.sites.endpoints(load_balancer=url)
        exit_code, said = told()
        assert (exit_code, f"port {url[16:]}: hangs up at once." in said) == (3, True)
        assert "begins with a cluster that serves" in str(served.run("drill").exception)
    with load_balancer(lambda: False) as (url, sent):
        served.sites.endpoints(load_balancer=url)
        exit_code, said = told()
        assert exit_code == 0
        assert f"port {url[16:]} accepts connections: answers are not measured" in said
    assert not any(sent)


@pytest.mark.parametrize(
    ("is_lost", "clients"), [(True, "tries failed"), (False, "not measured"), (None, "nothing")]
)
def test_a_drill_says_nothing_was_noticed_only_if_it_got_answers(served, is_lost, clients):
    """Clients get nothing while another node is active, or get connections, or answers."""
    with load_balancer(lambda: is_lost and served.active() != "node1") as (url, _):
        if is_lost is not None:
            served.sites.endpoints(load_balancer=url)
        done = served.run("drill", "--page=drill.html")
    page_text = (served.state.parent / "drill.html").read_text()
    first = page_text.partition("<td>node2<td>")[2].partition('<td class="number">')[0]
    assert clients in first, page_text
    assert ("clients noticed nothing" in done.output) == (is_lost is None)
    assert ("answers were not measured" in page_text) == (is_lost is not None)


@pytest.mark.parametrize("failback", ["auto", "never"])
def test_the_role_goes_to_another_node_and_back(served, failback):
    assert served.run("failback", failback).exit_code == 0
    done = served.run("drill", "--json", "--page=drill.html")
    assert done.exit_code == 0, done.output
    report = json.loads(done.stdout)
    assert [move["active"] for move in report["moves"]] == ["node2", "node1"]
    assert served.release().prefer is None
    assert "As promised" in (served.state.parent / "drill.html").read_text()


def test_a_machine_that_was_switched_off_is_asked_to_take_the_role_once_it_is_back(
    served, monkeypatch
):
    assert served.run("failback", "never").exit_code == 0
    served.has_role, pages = "node2", served.sites.nodes["node1"].pages
    status, found = pages.pop("/status.json"), []

    def is_back(asked):
        found.append(served.release().prefer)
        served.has_role = None  # it takes the role as soon as it is asked to
        return status(asked)

    def switch(name, *, is_on):
        assert (name, is_on) == ("node1", True)
        pages["/status.json"] = turns(NOT_FOUND, NOT_FOUND, is_back)

    monkeypatch.setattr(drill, "set_node_power", switch)  # the power of a booted machine
    order = ClusterSession(signing_key="", as_json=False, state_dir=served.state)
    assert (
        Drill(order, served.release(), "node1", is_crash_drill=True).restore_cluster().active
        == "node1"
    )
    assert found[0] is None


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_whoever_stops_a_drill_finds_the_cluster_as_it_was(served, number):
    def stop():
        while served.active() == "node1":
            ended.wait(0.01)
        os.kill(os.getpid(), number)

    ended = threading.Event()
    threading.Thread(target=stop, daemon=True).start()
    done = served.run("drill")
    assert done.exit_code != 0
    assert (served.release().prefer, served.active()) == (None, "node1")
