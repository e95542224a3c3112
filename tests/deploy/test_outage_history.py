"""Test that `history` shows long outages and failed rollouts."""

import json
import time

import pytest

from agent.reporting.history import HistoryContext
from agent.util.clocks import format_utc_ms
from agent.util.json_codec import to_json
from agent.util.reason import Reason
from deploy.cli.status import history_command
from tests.deploy.support import fake_nodes
from tests.support.http_server import Page
from tests.support.messages import assert_names

cluster = fake_nodes.cluster

STOPPED = "node1 is active, but the service was stopped manually: shop.service"
FAILED = Reason("application_failed", "version 2 failed on node2: it hangs", node="node2")


def serve_log(cluster, name, *entries):
    """Serve a history. An entry has the seconds since an hour ago, an event, and its details."""
    began_at = time.time() - 3600
    lines = []
    for seconds, event, details in entries:
        context = HistoryContext(name, details.get("active", ""), details.get("term", 0))
        fields = {"at": format_utc_ms(began_at + seconds), "event": event}
        fields["is_late"] = details.get("is_late", False)
        codes = {"codes": {"reason": details["code"]}} if "code" in details else {}
        lines.append(
            json.dumps(fields | to_json(context) | {"reason": details.get("why", "")} | codes)
        )
    cluster.nodes[name].pages["/history.jsonl"] = Page("\n".join(lines))


def read_history(cluster):
    return json.loads(cluster.run(history_command, "--json").output)


def test_outage_without_a_role_change_is_shown_once(cluster):
    elected = (0, "role", {"active": "node1", "term": 1})
    serve_log(cluster, "node1", elected, (100, "outage", {"why": STOPPED}), (181, "served", {}))
    serve_log(cluster, "node2", elected, (102, "outage", {"why": STOPPED}), (181, "served", {}))
    # node3 has rebooted during the first outage, and has seen only the beginning of the second.
    serve_log(cluster, "node3", (101, "outage", {"why": STOPPED}), (900, "outage", {"why": "new"}))
    first, second = read_history(cluster)["outages"]
    assert (first["seconds"], first["why"]) == (pytest.approx(81, abs=0.5), STOPPED)
    assert (second["seconds"], second["why"]) == (None, "new")
    assert_names(cluster.run(history_command).output, "81 s", "shop.service")


@pytest.mark.parametrize("was_seen", [True, False])
def test_length_is_a_lower_bound_unless_a_node_saw_the_outage_begin(cluster, was_seen):
    before = (0, "role", {"active": "node1", "term": 1})
    after = [(168, "role", {"active": "node1", "term": 2}), (168, "served", {})]
    booted = [(130, event, {"is_late": True}) for event in ("role", "outage")]
    watching = [(100, event, {}) for event in ("role", "outage")]
    serve_log(cluster, "node1", before, *booted, *after)
    serve_log(cluster, "node2", before, *booted, *after)
    serve_log(cluster, "node3", before, *(watching if was_seen else booted), *after)
    history = read_history(cluster)
    (outage,) = history["outages"]
    move = history["moves"][-1]
    expected = (pytest.approx(68 if was_seen else 38, abs=2), not was_seen)
    assert (outage["seconds"], outage["at_least"]) == expected
    assert (move["nobody_seconds"], move["at_least"]) == expected
    assert cluster.run(history_command).output.count("at least") == (0 if was_seen else 2)


def test_failed_rollout_is_the_reason_for_the_move_back(cluster):
    def yields_to(name):
        cause = Reason("other_first", f"{name} ranks higher", node=name)
        return {"why": cause.message, "code": Reason("gave_up", "", cause).describe_code()}

    serve_log(
        cluster,
        "node1",
        (0, "role", {"active": "node1", "term": 1}),
        (100, "role", yields_to("node2")),
        (125, "role", {"active": "node1", "term": 3}),
    )
    serve_log(
        cluster,
        "node2",
        (103, "role", {"active": "node2", "term": 2}),
        (110, "rollout", {"why": FAILED.message, "code": FAILED.describe_code()}),
        (112, "role", yields_to("node1")),
    )
    _, there, back = read_history(cluster)["moves"]
    assert there["codes"]["why"]["code"] == "gave_up"
    assert (back["why"], back["codes"]["why"]["code"]) == (FAILED.message, "application_failed")


def test_failed_rollout_is_listed_once_and_in_order_of_time(cluster):
    failure = {"why": "v2 is broken"}
    serve_log(cluster, "node1", (111, "rollout", failure), (500, "outage", {"why": STOPPED}))
    serve_log(cluster, "node2", (110, "rollout", failure))
    output = cluster.run(history_command).output
    assert output.count("v2 is broken") == 1
    assert output.index("v2 is broken") < output.index("an outage began")
