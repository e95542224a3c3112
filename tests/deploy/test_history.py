"""Test the `history` command against fake nodes that serve lines in the agent's format."""

import json
import re
import sys
import time

import pytest

from agent.reporting.history import HistoryContext, format_history_line
from agent.util.clocks import format_utc_ms
from agent.util.json_codec import json_fields, keys_to_attributes
from agent.util.reason import Reason, collect_reason_fields
from deploy.cli.status import history_command
from tests.deploy.support import fake_nodes
from tests.support.http_server import Page
from tests.support.messages import assert_names

NOW = 0.0
cluster = fake_nodes.cluster


@pytest.fixture(autouse=True)
def _now(monkeypatch):
    """Set NOW when each test starts, which may be long after the module was imported."""
    monkeypatch.setattr(sys.modules[__name__], "NOW", time.time())


class HistoryFile:
    """The history file of one node."""

    def __init__(self, node):
        self.known = HistoryContext(node)
        self.lines = []

    def append(self, seconds_ago, event="role", **parts):
        known = {key: parts.pop(key) for key in json_fields(HistoryContext) if key in parts}
        self.known = self.known._replace(**keys_to_attributes(HistoryContext, known))
        self.lines.append(format_history_line(event, NOW - seconds_ago, self.known, parts))
        return self


def make_power_cut_histories(order="drain node1"):
    """Return histories in which node1 loses power, fails back, and is moved by a directive."""
    ordered = {"asked": order, "signed_by": "alice@desk"}
    one, two, three = (HistoryFile(f"node{number}") for number in (1, 2, 3))
    began = "has the votes of a majority"
    gave_up = "gave the role up: node1 comes first"
    one.append(9000, active="node1", term=10, release=1, reason=f"node1 {began}")
    for other, seen, noted in ((two, 5002, 5000), (three, 5003, 4999.5)):
        other.append(8999.9, active="node1", term=10, release=1, reason="it is passive")
        lost = {"reason": "node1 does not answer", "seen_at": format_utc_ms(NOW - seen)}
        other.append(noted, active="", **lost)
    two.append(4990, active="node2", term=20, reason=f"node2 {began}")
    three.append(4989.8, active="node2", term=20, reason="node3 is passive")
    late = "node1 lost the role: it was switched off or restarted"
    one.append(4000, active="", reason=late, is_late=True)
    one.append(3999, active="node2", term=20, reason="node1 is passive")
    two.append(3990, active="", reason=f"node2 {gave_up}")
    for other in (one, three):
        other.append(3989.8, active="", reason="node2 gave the role up")
    for node in (one, two, three):
        node.append(
            3989.75 - (node is not one) / 10, active="node1", term=30, reason=f"node1 {began}"
        )
    one.append(1000, active="", release=2, reason="node1 gave the role up: node2 comes first")
    one.append(999.5, "release", **ordered)
    two.append(999.75, active="node2", term=40, release=2, reason=f"node2 {began}")
    two.append(999.5, "release", **ordered)
    three.append(999.6, active="", release=2, reason="node1 gave the role up")
    three.append(999.6, active="node2", term=40, reason="node3 is passive")
    three.append(999.5, "release", **ordered)
    return {"node1": one, "node2": two, "node3": three}


def serve_histories(cluster, histories, *, off=""):
    for name, history in histories.items():
        if name != off:
            cluster.nodes[name].pages["/history.jsonl"] = Page("".join(history.lines))


def fetch_role_changes(cluster, *options):
    result = cluster.run(history_command, "--json", *options)
    assert result.exit_code == 0, result.output
    return json.loads(result.output)["moves"]


@pytest.mark.parametrize("off", ["", "node1", "node2", "node3"])
def test_history_lists_each_failover_once_even_if_a_node_is_offline(cluster, off):
    serve_histories(cluster, make_power_cut_histories(), off=off)
    found = fetch_role_changes(cluster)
    assert [(move["before"], move["after"]) for move in found] == [
        ("", "node1"),
        ("node1", "node2"),
        ("node2", "node1"),
        ("node1", "node2"),
    ]
    gaps = [move["nobody_seconds"] for move in found[1:]]
    assert gaps == pytest.approx([11, 0.25, 0.25], abs=0.5)
    assert ("does not answer" if off == "node1" else "switched off") in str(found[1]["why"])
    assert [(move["asked"], move["signed_by"]) for move in found] == [
        *[("", "")] * 3,
        ("drain node1", "alice@desk"),
    ]


def test_history_shows_which_operator_command_caused_a_handover(cluster):
    histories = make_power_cut_histories()
    why = Reason("gave_up", "x", cause=Reason("other_first", "y", node="node2"))
    for history in histories.values():
        for number, line in enumerate(history.lines):
            output = json.loads(line)
            reason = (
                why if "gave the role up" in output.get("reason", "") else Reason("active", "x")
            )
            output |= {"reason": str(reason), "codes": collect_reason_fields({"reason": reason})}
            history.lines[number] = json.dumps(output) + "\n"
    serve_histories(cluster, histories)
    found = fetch_role_changes(cluster)
    assert [move["asked"] for move in found] == ["", "", "", "drain node1"]
    assert found[-1]["codes"] == {"why": why.describe_code()}


def test_history_table_shows_outage_duration(cluster):
    serve_histories(cluster, make_power_cut_histories("publish 2.1 3f2a9c01"), off="node1")
    output = cluster.run(history_command, columns=140).output
    assert re.search("publish 2.1 3f2a9c01, .*alice@desk", output)
    assert "11.0 s ± 1.0" in output  # This is measured by node2, which saw node1 last.
    assert re.findall(r"node\d", output.splitlines()[-1]) == ["node1"]  # Its history is missing.


def test_since_option_hides_older_failovers(cluster):
    serve_histories(cluster, make_power_cut_histories())
    assert len(fetch_role_changes(cluster, "--since", "30m")) == 1
    assert fetch_role_changes(cluster, "--since", "1s") == []
    (line,) = cluster.run(history_command, "--since", "1s").output.splitlines()
    assert "node2" not in line
    assert cluster.run(history_command, "--since", "soon").exit_code == 2


def test_ongoing_outage_is_listed_last(cluster):
    histories = make_power_cut_histories()
    for name in ("node1", "node3"):
        lost = {"reason": "node2 does not answer", "seen_at": format_utc_ms(NOW - 62)}
        histories[name].append(60, active="", **lost)
    serve_histories(cluster, histories, off="node2")
    last = fetch_role_changes(cluster)[-1]
    assert last["before"] == "node2"
    assert last["after"] == ""
    assert last["why"] == "node2 does not answer"
    assert last["nobody_seconds"] == pytest.approx(time.time() - NOW + 61, abs=10)


def test_history_lists_failovers_even_without_election_term_numbers(cluster):
    two = HistoryFile("node2")
    three = HistoryFile("node3")
    for node in (two, three):
        node.append(900, active="node1", reason="it is passive")
        node.append(800, active="", reason="node1 does not answer")
        node.append(700, active="node1", reason="it is passive")
    serve_histories(cluster, {"node2": two, "node3": three})
    assert [move["nobody_seconds"] for move in fetch_role_changes(cluster)] == [
        None,
        pytest.approx(100),
    ]


@pytest.mark.parametrize("body", ["", "<html>", "[]\n", '{"at": "now", "event": "role"}\n', "\xff"])
def test_unreadable_history_of_one_node_is_ignored(cluster, body):
    serve_histories(cluster, make_power_cut_histories(), off="node3")
    cluster.nodes["node3"].pages["/history.jsonl"] = Page(body)
    assert len(fetch_role_changes(cluster)) == 4


# ---- The timeline picture


@pytest.mark.slow
@pytest.mark.parametrize(("name", "begins"), [("past.svg", b"<?xml"), ("past.PNG", b"\x89PNG")])
def test_chart_image_format_follows_file_extension(cluster, tmp_path, name, begins):
    pytest.importorskip("matplotlib")
    serve_histories(cluster, make_power_cut_histories())
    fetch_role_changes(cluster, "--picture", str(tmp_path / name))
    picture = (tmp_path / name).read_bytes()
    assert picture.startswith(begins)
    if name.endswith("svg"):
        from deploy.display.history_plot import NO_ACTIVE_LABEL  # noqa: PLC0415 - needs matplotlib

        words = ("node1", "node2", "node3", NO_ACTIVE_LABEL, "11.0 s")
        assert [word for word in words if f">{word}</text>" not in picture.decode()] == []


def test_chart_export_suggests_installing_matplotlib_if_missing(cluster, tmp_path, monkeypatch):
    serve_histories(cluster, make_power_cut_histories())
    monkeypatch.delitem(sys.modules, "deploy.display.history_plot", raising=False)
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    result = cluster.run(history_command, "--picture", str(tmp_path / "past.svg"))
    assert_names(result.exception, "--picture", "matplotlib", "[picture]")


def test_unsupported_chart_file_extension_is_rejected(cluster, tmp_path):
    serve_histories(cluster, make_power_cut_histories())
    result = cluster.run(history_command, "--picture", str(tmp_path / "past.gif"))
    assert_names(result.exception, "past.gif", ".svg", ".png")


def test_history_command_fails_if_no_node_has_recorded_events(cluster):
    result = cluster.run(history_command)
    assert_names(result.exception, "node1", "node2", "node3", "`active-passive status`")


def test_history_shows_a_repeatedly_aborted_start_once(cluster):
    histories = make_power_cut_histories()
    for seconds_ago in (990, 930):
        histories["node1"].append(seconds_ago, "aborted", reason="shop.service did not start")
    serve_histories(cluster, histories)
    assert cluster.run(history_command).output.count("shop.service") == 1
    assert len(fetch_role_changes(cluster)) == 4


def test_history_shows_which_systemd_unit_was_killed(cluster):
    histories = make_power_cut_histories()
    reason = Reason("stop_killed", "redis.service was killed", unit="redis.service")
    histories["node1"].append(990, "killed", reason=reason)
    serve_histories(cluster, histories)
    assert "node1: redis.service was killed." in cluster.run(history_command).output
    events = json.loads(cluster.run(history_command, "--json").output)["events"]
    assert events[-1]["codes"] == {"reason": {"code": "stop_killed", "unit": "redis.service"}}
    assert len(fetch_role_changes(cluster)) == 4
