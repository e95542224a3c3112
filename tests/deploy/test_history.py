"""`history` against web servers that stand for the nodes, with lines as the agent writes them."""

import json
import re
import sys
import time

import pytest

from agent.util.reason import Reason, collect_reason_fields
from deploy.cli.status import history_command
from tests.agent.support import loader
from tests.deploy import test_operate
from tests.support.http_server import Page

NOW = 0.0
cluster = test_operate.cluster


@pytest.fixture(autouse=True)
def _now(monkeypatch):
    """When a test begins: a whole run may have read this file half an hour before."""
    monkeypatch.setattr(sys.modules[__name__], "NOW", time.time())


class Book:
    """What a node notes, a while ago by the clock of all."""

    def __init__(self, node):
        self.known, self.lines = loader.HistoryContext(node), []

    def says(self, ago, event="role", **parts):
        known = {
            key: parts.pop(key) for key in loader.json_fields(loader.HistoryContext) if key in parts
        }
        self.known = self.known._replace(**loader.keys_to_attributes(loader.HistoryContext, known))
        self.lines.append(loader.format_history_line(event, NOW - ago, self.known, parts))
        return self


def power_cut(order="drain node1"):
    """node1 loses its power, node2 takes over, node1 is back until an operator's order."""
    ordered = {"asked": order, "signed_by": "alice@desk"}
    one, two, three = (Book(f"node{number}") for number in (1, 2, 3))
    began, gave_up = "has the votes of a majority", "gave the role up: node1 comes first"
    one.says(9000, active="node1", term=10, release=1, reason=f"node1 {began}")
    for other, seen, noted in ((two, 5002, 5000), (three, 5003, 4999.5)):
        other.says(8999.9, active="node1", term=10, release=1, reason="it is passive")
        lost = {"reason": "node1 does not answer", "seen_at": loader.format_utc_ms(NOW - seen)}
        other.says(noted, active="", **lost)
    two.says(4990, active="node2", term=20, reason=f"node2 {began}")
    three.says(4989.8, active="node2", term=20, reason="node3 is passive")
    late = "node1 lost the role: it was switched off or restarted"
    one.says(4000, active="", reason=late, is_late=True)
    one.says(3999, active="node2", term=20, reason="node1 is passive")
    two.says(3990, active="", reason=f"node2 {gave_up}")
    for other in (one, three):
        other.says(3989.8, active="", reason="node2 gave the role up")
    for node in (one, two, three):
        node.says(
            3989.75 - (node is not one) / 10, active="node1", term=30, reason=f"node1 {began}"
        )
    one.says(1000, active="", release=2, reason="node1 gave the role up: node2 comes first")
    one.says(999.5, "release", **ordered)
    two.says(999.75, active="node2", term=40, release=2, reason=f"node2 {began}")
    two.says(999.5, "release", **ordered)
    three.says(999.6, active="", release=2, reason="node1 gave the role up")
    three.says(999.6, active="node2", term=40, reason="node3 is passive")
    three.says(999.5, "release", **ordered)
    return {"node1": one, "node2": two, "node3": three}


def serve(cluster, books, *, off=""):
    for name, book in books.items():
        if name != off:
            cluster.nodes[name].pages["/history.jsonl"] = Page("".join(book.lines))


def moves(cluster, *options):
    result = cluster.run(history_command, "--json", *options)
    assert result.exit_code == 0, result.output
    return json.loads(result.output)["moves"]


@pytest.mark.parametrize("off", ["", "node1", "node2", "node3"])
def test_each_move_is_told_once_with_its_reason_and_its_gap_whoever_is_off(cluster, off):
    serve(cluster, power_cut(), off=off)
    found = moves(cluster)
    assert [(move["before"], move["after"]) for move in found] == [
        *(("", "node1"), ("node1", "node2"), ("node2", "node1"), ("node1", "node2")),
    ]
    gaps = [move["nobody_seconds"] for move in found[1:]]
    assert gaps == pytest.approx([11, 0.25, 0.25], abs=0.5)
    assert ("does not answer" if off == "node1" else "switched off") in str(found[1]["why"])
    assert [(move["asked"], move["signed_by"]) for move in found] == [
        *[("", "")] * 3,
        ("drain node1", "alice@desk"),
    ]


def test_whatever_the_words_are_an_order_that_moved_the_role_is_named(cluster):
    books = power_cut()
    why = Reason("gave_up", "x", cause=Reason("other_first", "y", node="node2"))
    for book in books.values():
        for number, line in enumerate(book.lines):
            said = json.loads(line)
            reason = why if "gave the role up" in said.get("reason", "") else Reason("active", "x")
            said |= {"reason": reason, "codes": collect_reason_fields({"reason": reason})}
            book.lines[number] = json.dumps(said) + "\n"
    serve(cluster, books)
    found = moves(cluster)
    assert [move["asked"] for move in found] == ["", "", "", "drain node1"]
    assert found[-1]["codes"] == {"why": why.fields}


def test_the_table_says_it_in_words_and_names_who_was_not_heard(cluster):
    serve(cluster, power_cut("publish 2.1 3f2a9c01"), off="node1")
    output = cluster.run(history_command, columns=140).output
    assert "publish 2.1 3f2a9c01, signed by alice@desk" in output
    assert "11.0 s ± 1.0" in output  # by node2, which saw node1 last
    assert "node1: its agent notes nothing yet" in output


def test_only_what_is_asked_for_is_told(cluster):
    serve(cluster, power_cut())
    assert len(moves(cluster, "--since", "30m")) == 1
    assert "No role change" in cluster.run(history_command, "--since", "1s").output
    assert cluster.run(history_command, "--since", "soon").exit_code == 2


def test_an_outage_that_goes_on_is_the_last_line(cluster):
    books = power_cut()
    for name in ("node1", "node3"):
        lost = {"reason": "node2 does not answer", "seen_at": loader.format_utc_ms(NOW - 62)}
        books[name].says(60, active="", **lost)
    serve(cluster, books, off="node2")
    last = moves(cluster)[-1]
    assert (last["before"], last["after"], last["why"]) == ("node2", "", "node2 does not answer")
    assert last["nobody_seconds"] == pytest.approx(time.time() - NOW + 61, abs=10)


def test_tenures_without_terms_are_told_apart_by_the_clock(cluster):
    two, three = Book("node2"), Book("node3")
    for node in (two, three):
        node.says(900, active="node1", reason="it is passive")
        node.says(800, active="", reason="node1 does not answer")
        node.says(700, active="node1", reason="it is passive")
    serve(cluster, {"node2": two, "node3": three})
    assert [move["nobody_seconds"] for move in moves(cluster)] == [None, pytest.approx(100)]


@pytest.mark.parametrize("body", ["", "<html>", "[]\n", '{"at": "now", "event": "role"}\n', "\xff"])
def test_a_history_that_cant_be_read_takes_no_others_away(cluster, body):
    serve(cluster, power_cut(), off="node3")
    cluster.nodes["node3"].pages["/history.jsonl"] = Page(body)
    assert len(moves(cluster)) == 4


# ---- The picture


@pytest.mark.parametrize(("name", "begins"), [("past.svg", b"<?xml"), ("past.PNG", b"\x89PNG")])
def test_the_timeline_is_drawn_as_the_files_name_says(cluster, tmp_path, name, begins):
    pytest.importorskip("matplotlib")
    serve(cluster, power_cut())
    moves(cluster, "--picture", str(tmp_path / name))
    picture = (tmp_path / name).read_bytes()
    assert picture.startswith(begins)
    if name.endswith("svg"):
        words = ("node1", "node2", "node3", "nobody", "11.0 s")
        assert [word for word in words if f">{word}</text>" not in picture.decode()] == []


def test_without_the_plotting_library_one_sentence_says_how_to_install_it(
    cluster, tmp_path, monkeypatch
):
    serve(cluster, power_cut())
    monkeypatch.delitem(sys.modules, "deploy.display.history_plot", raising=False)
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    result = cluster.run(history_command, "--picture", str(tmp_path / "past.svg"))
    assert re.fullmatch(r"matplotlib\S* is not installed: .*\[picture\].*", str(result.exception))


def test_a_picture_of_another_kind_is_refused(cluster, tmp_path):
    serve(cluster, power_cut())
    result = cluster.run(history_command, "--picture", str(tmp_path / "past.gif"))
    assert "use a name that ends in .svg or .png" in str(result.exception)


def test_where_no_node_tells_anything_that_is_said(cluster):
    result = cluster.run(history_command)
    assert "no node tells its history (node1: its agent notes nothing yet" in str(result.exception)
