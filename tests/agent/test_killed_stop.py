"""Tests for reporting units that were killed because they did not stop in time."""

import json
import os

import pytest

from agent.config.settings import AgentSettings
from agent.features.killed_stop import (
    KILLED_STOP_WARNING_SECONDS,
    describe_exceeded_limit,
    parse_killed_stop,
)
from agent.reporting.legacy_status import KILLED_STOP_KEY_SECONDS
from agent.util.clocks import format_utc
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import (
    OK,
    WEBHOOK_HOST,
    configure_webhook,
    list_messages,
    run_periods,
)
from tests.agent.support.patch_agent import agent_clock
from tests.support.http_server import CLOSES, NOT_FOUND
from tests.support.messages import assert_names

DEFAULTS = AgentSettings()
KILLED_REDIS = "active.slice stop_seconds\nredis.service stop_seconds\nredis.service lease\n"


@pytest.fixture
def node(open_node):
    """Return node2, which is passive."""
    node = open_node(me="node2")
    node.set_peer_active("node1")
    run_periods(node)
    return node


def report_kill(node, text=KILLED_REDIS):
    """Write the list that stop.sh leaves, and return the message that is expected for it."""
    now = int(agent_clock().time())
    node.paths.overrun_units.write_text(text)
    os.utime(node.paths.overrun_units, (now, now))
    message = parse_killed_stop(text, now, DEFAULTS).message
    assert_names(message, "redis.service", format_utc(now), "10 s", "`stop_seconds`")
    assert "raise" not in message.lower()  # No timeout is long enough for a server that hangs.
    return message


@pytest.mark.slow
def test_status_warns_about_killed_unit_for_an_hour_and_keeps_its_key_for_a_day(node):
    message = report_kill(node)
    run_periods(node, 2)
    status = node.read_status()
    assert read_warnings(node)["stop_killed"]["message"] == status["killed_stop"] == message
    assert status["codes"]["killed_stop"] == {"code": "stop_killed", "unit": "redis.service"}
    lines = map(json.loads, node.paths.history_page.read_text().splitlines())
    assert [line["reason"] for line in lines if line["event"] == "killed"] == [message]
    node.advance_clock(KILLED_STOP_WARNING_SECONDS)
    run_periods(node)
    assert "stop_killed" not in read_warnings(node)
    assert node.read_status()["killed_stop"] == message
    node.advance_clock(KILLED_STOP_KEY_SECONDS)
    run_periods(node)
    assert not node.read_status().get("killed_stop")
    assert "stop_killed" not in node.paths.status.read_text()


@pytest.mark.slow
def test_killed_unit_is_reported_only_after_whole_service_has_stopped(node):
    node.paths.stopping_flag.touch()
    report_kill(node)
    run_periods(node)
    assert "killed_stop" not in node.read_status()
    assert node.paths.overrun_units.exists()


@pytest.mark.slow
def test_webhook_is_notified_once_per_killed_unit(node):
    configure_webhook(node)
    expected = []
    for _ in range(2):
        expected.append(f"lab: On node2, {report_kill(node)}")
        run_periods(node, 4)
        assert [text.partition("; ")[0] for text in list_kill_messages(node)] == expected


def list_kill_messages(node):
    return [text for text in list_messages(node) if "lost data" in text]


def begin_outage(node):
    for peer in node.peers:
        node.serve_marker(peer, CLOSES)
    node.advance_clock(node.timing.promise_seconds)
    run_periods(node)


@pytest.mark.slow
@pytest.mark.parametrize("is_delivered", [True, False])
def test_kill_is_sent_after_a_reboot_only_if_it_has_not_arrived(node, is_delivered):
    configure_webhook(node, OK if is_delivered else NOT_FOUND)
    report_kill(node)
    run_periods(node, 2)
    attempts = len(list_kill_messages(node))
    assert attempts
    node.paths.notification_state.unlink()  # A reboot empties /run.
    node.serve(WEBHOOK_HOST, "/secret", OK)
    run_periods(node, 3)
    assert len(list_kill_messages(node)) - attempts == (0 if is_delivered else 1)


@pytest.mark.slow
def test_webhook_hears_of_each_unit_once_per_outage_and_history_of_each_kill(node):
    configure_webhook(node)
    begin_outage(node)
    for reboots in (False, True, False):
        message = report_kill(node)
        run_periods(node, 2)
        assert read_warnings(node)["stop_killed"]["message"] == message
        if reboots:
            node.paths.notification_state.unlink()
    lines = map(json.loads, node.paths.history_page.read_text().splitlines())
    assert [line["event"] for line in lines].count("killed") == 3
    assert len(list_kill_messages(node)) == 1

    report_kill(node, f"{KILLED_REDIS}mail.service stop_seconds\n")
    run_periods(node, 2)
    _, second = list_kill_messages(node)
    assert "mail.service" in second
    assert "redis.service" not in second

    report_kill(node)
    run_periods(node)
    node.set_peer_active("node1")
    run_periods(node, 5)
    assert len(list_kill_messages(node)) == 2
    begin_outage(node)
    report_kill(node)
    run_periods(node, 2)
    assert len(list_kill_messages(node)) == 3


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("a.service stop_seconds\nb.service stop_seconds\n", ["a.service, b.service", "10 s"]),
        ("a.service planned 60\n", ["a.service", "`stop_seconds` (60 s)"]),
        ("a.service planned 25\n", ["a.service", "25 s", "Azure"]),
        (
            "active.slice lease\n",
            ["active.slice", describe_exceeded_limit("lease", DEFAULTS)],
        ),
        (
            "a.service stop_seconds\nb.service TimeoutStopSec\n",
            ["(10 s); b.service", "TimeoutStopSec="],
        ),
    ],
)
def test_warning_names_stop_timeout_that_each_killed_unit_exceeded(text, parts):
    assert_names(parse_killed_stop(text, 0, DEFAULTS).message, *parts)


def test_killed_check_is_no_loss_of_data():
    text = "service-check.service lease\nactive.slice lease\n"
    assert parse_killed_stop(text, 0, DEFAULTS) is None


@pytest.mark.parametrize("text", ["", "\n \n", "\0\0"])
def test_empty_or_corrupt_list_of_killed_units_gives_no_warning(text):
    assert parse_killed_stop(text, 0, DEFAULTS) is None
