"""Whatever one node serves, the commands still show the other nodes."""

import io
import json
from email.utils import formatdate

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from agent.util.json_codec import to_json
from deploy.cli.status import history_command
from deploy.display.history import render_history_table
from deploy.display.status import Screen
from deploy.status.history import role_history
from deploy.status.judging.cluster_view import (
    build_cluster_view,
    describe_view_changes,
    parse_demo_writes,
    parse_haproxy_stats,
)
from deploy.status.reading import fetch
from deploy.status.reading.fetch import FetchResult, load_cluster_endpoints
from deploy.status.reading.node_view import build_node_view
from deploy.util.checkout import CHECKOUT_DIR
from tests.deploy.support import fake_nodes
from tests.deploy.support.fake_nodes import format_nodes_info
from tests.support.http_server import Page
from tests.support.mutants import (
    mutate,
    postpone_garbage_collection,  # noqa: F401 - a fixture
    seeded,
)

pytestmark = pytest.mark.rotating

cluster = fake_nodes.cluster


RECORDED = CHECKOUT_DIR / "tests/agent/recorded/0.8.0"
NOW = 1_790_000_001
WARNING = {"code": "unit_failed", "message": "a has failed", "remedy": "start a", "notify": True}


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory):
    state = tmp_path_factory.mktemp("state")
    (state / "nodes_info.json").write_text(format_nodes_info("127.0.0.{}"))
    (state / "endpoints.json").write_text('{"load_balancer": "http://127.0.0.1"}')
    return load_cluster_endpoints(state)


def render(renderable):
    console = Console(file=io.StringIO(), width=200)
    console.print(renderable)
    return console.file.getvalue()


def respond(body):
    return FetchResult(200, formatdate(NOW, usegmt=True), body)


def read_status(role, node, **changes):
    status = json.loads((RECORDED / f"status-{role}.json").read_text())
    return json.dumps(status | {"node": node, "at": "2026-09-21T14:13:20Z"} | changes).encode()


STATUS_PAGES = mutate(read_status("active", "node1", warnings=[WARNING], jobs=["a"])) | mutate(
    read_status("failed", "node1")
)


@pytest.mark.slow
@seeded(600)
@given(STATUS_PAGES, st.sampled_from([200, 403]))
def test_odd_status_of_one_node_does_not_hide_the_others(endpoints, page, probe_code):
    odd, *others = endpoints.nodes
    nodes = [build_node_view(odd, FetchResult(probe_code), respond(page))]
    for node in others:
        status = respond(read_status("passive", node.name))
        nodes.append(build_node_view(node, FetchResult(403), status))
    view = build_cluster_view(endpoints, tuple(nodes), respond(page))
    output = render(Screen(endpoints, is_verbose=True).render(view)) + "".join(
        describe_view_changes(None, view)
    )
    assert "node3: passive" in output
    assert "\x1b" not in output
    assert json.loads(json.dumps(to_json(view)))["nodes"][2]["role"] == "passive"


def make_line(minute, node, active, term, **fields):
    entry = {"at": f"2026-09-21T14:{minute:02}:00.000Z", "event": "role", "node": node}
    entry |= {"active": active, "term": term, "release": 1, "reason": "why"}
    return json.dumps(entry | fields).encode()


NODE1_LOG = [
    make_line(1, "node1", "node1", 1),
    make_line(5, "node1", "", 1, codes={"reason": {"code": "drained"}}),
    make_line(6, "node1", "node2", 2),
    make_line(9, "node1", "", 2, seen_at="2026-09-21T14:08:58.000Z", is_late=False),
    make_line(10, "node1", "", 2, event="killed", asked="drain node1", signed_by="a"),
]
NODE2_LOG = [make_line(30, "node2", "node2", 3), make_line(41, "node2", "node3", 4)]


@pytest.mark.slow
@seeded(600)
@given(st.data())
def test_damaged_history_line_loses_no_other_entry(endpoints, data):
    index = data.draw(st.integers(0, len(NODE1_LOG) - 1))
    lines = [*NODE1_LOG]
    lines[index] = data.draw(mutate(lines[index]))
    responses = {"node1": respond(b"\n".join(lines)), "node2": respond(b"\n".join(NODE2_LOG))}
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(role_history, "fetch_from_all_nodes", lambda *_, **__: responses)
        merged = role_history.fetch_history(endpoints, NOW).filter_since(0)
    assert len([*role_history.parse_history_entries(responses["node1"].body)]) >= len(lines) - 1
    assert "node3" in render(render_history_table(merged))
    assert json.loads(json.dumps(to_json(merged)))["moves"]


def test_history_shows_backward_clock_step(cluster):
    line = make_line(1, "node1", "", 0, event="clock", step_seconds=-90.5)
    cluster.nodes["node1"].pages["/history.jsonl"] = Page(line)
    result = cluster.run(history_command, "--json", "--since", "9999d")
    assert [event["step_seconds"] for event in json.loads(result.output)["events"]] == [-90.5]


def test_history_ends_despite_huge_release_number():
    log = [*NODE1_LOG[:3]]
    log[1] = make_line(5, "node1", "", 1, release=10**10, codes={"reason": {"code": "drained"}})
    entries = [*role_history.parse_history_entries(b"\n".join(log))]
    assert [change.new_active for change in role_history.derive_role_changes([entries], NOW)] == [
        "node1",
        "node2",
    ]


@seeded(100)
@given(mutate(b"# pxname,svname,status,check_code\nnodes,node1,DOWN,403\n"))
def test_odd_load_balancer_statistics_give_printable_text(body):
    assert all(text.isprintable() for text in parse_haproxy_stats(respond(body)).values())


@seeded(100)
@given(mutate(b'{"node": "node1", "term": 7, "since": 1790000000.0, "age_seconds": 0.1}'))
def test_odd_demo_writes_are_parsed_or_reported(body):
    writes = parse_demo_writes(respond(body))
    assert abs(writes.since) < fetch.MAX_PLAUSIBLE_NUMBER
