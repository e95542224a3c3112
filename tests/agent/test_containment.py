"""Test what an error outside the safety path costs, for a serving node and for an update."""

import json
import os
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.config.release import load_current_release
from agent.config.timing import derive_timing
from agent.features.notifications.due_messages import (
    ALERT_DELAY_SECONDS,
    MAX_WEBHOOK_BACKOFF_SECONDS,
    create_notification_state,
    record_unconfirmed_delivery,
)
from agent.features.periodic_check import MAX_CHECK_SECONDS, PeriodicCheck
from agent.protocol.local_status import SoftwareStatus
from agent.protocol.rank import Tier
from agent.protocol.state import create_initial_state
from agent.protocol.state_store import save_promise_duration
from agent.reporting.history import record_history_event
from agent.util.background import BackgroundTasks
from agent.util.clocks import read_boot_clock
from agent.util.node_warning import NodeWarning
from tests.agent.support.agent_source import SOURCE, insert_after_definition
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import configure_webhook, list_messages, run_periods
from tests.agent.support.patch_agent import agent_clock
from tests.agent.test_self_update import (
    RESTARTED,
    passes_trial,
    replace_function,
    run_like_systemd,
    run_unit_script,
    run_until_installed,
    update_to,
)
from tests.support.http_server import Page

UNIT = "shop.service"


@pytest.fixture
def node3(open_node):
    """Return node3, which is the first to update, while node1 is active."""
    node = open_node(me="node3")
    node.set_peer_active("node1")
    return node


def break_function(world, name, statement="raise KeyError('secret')"):
    world.paths.agent_file.write_text(replace_function(world, name, statement))


# ---- A serving node


def test_garbled_heartbeat_of_one_peer_does_not_demote(world):
    world.start_as_active()
    page = world.sign_marker(world.make_marker("node3"))
    world.serve_marker("node3", Page(page.replace('"mac": "', '"mac": "é')))
    run_periods(world, 2)
    assert world.is_active
    assert world.read_status()["reachable"] == ["node1", "node2"]
    assert read_warnings(world) == {}


@pytest.mark.slow
def test_bug_in_reading_one_peer_costs_only_that_peer(world):
    code = """real_parse_marker = parse_marker
def parse_marker(context, sender, response):
    if sender == "node3":
        raise TypeError
    return real_parse_marker(context, sender, response)"""
    agent = insert_after_definition(world.localize_agent(SOURCE), "parse_marker", code)
    world.paths.agent_file.write_text(agent)
    world.start_as_active()
    run_periods(world)
    assert world.is_active
    assert world.read_status()["reachable"] == ["node1", "node2"]
    assert "poll_node3" in read_warnings(world)["task_failed"]["message"]


@pytest.mark.slow
def test_broken_status_page_still_shows_role_and_warning_but_no_secret(world):
    break_function(world, "build_status_page")
    world.start_as_active()
    run_periods(world, 2)
    assert world.read_status()["role"] == "active"
    assert "status_page" in read_warnings(world)["task_failed"]["message"]
    assert "secret" not in world.paths.status.read_text()


@pytest.mark.slow
def test_undeclared_status_key_of_a_feature_does_not_cost_the_role(world):
    code = 'Feature.after_cycle = lambda *_: {"undeclared": 1}'
    agent = insert_after_definition(world.localize_agent(SOURCE), "Feature", code)
    world.paths.agent_file.write_text(agent)
    world.start_as_active()
    run_periods(world, 2)
    assert world.is_active
    assert world.read_status()["role"] == "active"
    assert "status_page" in read_warnings(world)["task_failed"]["message"]


@pytest.mark.slow
def test_error_in_measuring_disk_does_not_hide_failed_service(world):
    break_function(world, "measure_disk_usage_percent", "raise OSError(5, 'secret')")
    world.join_unit(UNIT)
    run_periods(world)
    assert world.is_active
    world.systemd.units[UNIT] = "failed"
    run_periods(world)
    assert '"service_failed"' in world.paths.history.read_text()


@pytest.mark.slow
def test_links_to_dead_share_only_cause_warning(world):
    """A name that is too long fails like a stale NFS handle: not with "No such file"."""
    world.join_unit(UNIT)
    run_periods(world)
    dead = Path("/", "x" * 300)
    (world.paths.config_dir / "health.d").mkdir(exist_ok=True)
    (world.paths.config_dir / "health.d/share").symlink_to(dead)
    world.paths.health.write_text(f"{read_boot_clock():.2f} 0 5 0\n\n")
    world.paths.agent_unit.with_name(UNIT).symlink_to(dead)
    (world.paths.runtime_dir / "SkippedHealthChecksFeature.json").unlink()
    run_periods(world, 2)
    assert world.is_active
    assert world.read_status()["unfit"] == ""
    assert [*read_warnings(world)] == ["health_check_not_run"]


@pytest.mark.slow
def test_check_that_hangs_causes_warning(world):
    break_function(world, "find_missing_files", "time.wait(float('inf'))")
    run_periods(world)
    world.advance_clock(MAX_CHECK_SECONDS)
    run_periods(world)
    assert "RequiredFilesFeature" in read_warnings(world)["task_hangs"]["message"]


def test_check_that_outlasts_its_pass_counts_in_the_next_one(world):
    """With one cycle per period, a pass ends right after it has started the checks."""
    warning = NodeWarning("example", "the check has found something", "repair it")
    may_finish = threading.Event()

    class SlowCheck(PeriodicCheck):
        def find_warnings(self):
            may_finish.wait(60)
            return [warning]

    settings = SimpleNamespace(timing=SimpleNamespace(optional_wait_seconds=0))
    node = SimpleNamespace(paths=world.paths, settings=settings)
    result = SimpleNamespace(context=SimpleNamespace(software=SoftwareStatus()))
    world.paths.runtime_dir.mkdir(parents=True, exist_ok=True)
    background = BackgroundTasks()
    first_pass = SlowCheck(node, background, 0)
    first_pass.after_cycle(result)
    first_pass.finish_run()
    may_finish.set()
    first_pass.checker.result(60)

    may_finish.clear()
    world.advance_clock(MAX_CHECK_SECONDS + 1)
    second_pass = SlowCheck(node, background, 0)
    second_pass.after_cycle(result)
    warnings = [*second_pass.list_warnings(result)]
    may_finish.set()
    background.shutdown()
    assert warnings == [warning]


# ---- A service whose state is unknown


def lose_sight_of_service(world):
    """Make an active node's queries of systemd fail for as long as it may take to hand over."""
    world.write_settings(start_seconds=30)
    world.join_unit(UNIT)
    run_periods(world)
    assert world.is_active
    break_function(world, "query_units", "raise ArithmeticError")
    run_periods(world, 2)
    assert world.read_marker_for("node2").rank.tier == Tier.NORMAL
    run_periods(world, 3)


@pytest.mark.slow
def test_node_that_cannot_query_service_hands_over_to_fit_peer(world):
    lose_sight_of_service(world)
    assert world.read_marker_for("node2").rank.tier == Tier.LAST_RESORT_ACTIVE
    world.set_peer_voting("node2", is_candidate=True)
    run_periods(world, 2)
    assert not world.is_active


@pytest.mark.slow
@pytest.mark.parametrize(("missed_queries", "keeps_role"), [(1, True), (4, False)])
def test_one_missed_query_does_not_move_service_with_longest_cycle(
    open_node, missed_queries, keeps_role
):
    world = open_node(period=60)
    world.join_unit(UNIT)
    run_periods(world, 2)
    assert world.is_active
    world.set_peer_voting("node2", is_candidate=True)
    sound_agent = world.paths.agent_file.read_text()
    break_function(world, "query_units", "raise ArithmeticError")
    run_periods(world, missed_queries)
    world.paths.agent_file.write_text(sound_agent)
    run_periods(world)
    assert world.is_active == keeps_role


@pytest.mark.slow
def test_node_that_cannot_query_service_keeps_serving_without_fit_peer(world):
    for peer in world.peers:
        world.set_peer_voting(peer, unfit=True)
    lose_sight_of_service(world)
    run_periods(world, 4)
    assert world.is_active
    assert read_warnings(world).keys() == {"service_unknown", "task_failed"}


@pytest.mark.slow
def test_unknown_state_does_not_move_service_that_operator_has_stopped(world):
    world.join_unit(UNIT)
    run_periods(world)
    world.paths.manually_stopped_units.write_text(f"0 {UNIT}")
    break_function(world, "query_units", "raise ArithmeticError")
    run_periods(world, 10)
    assert "service_unknown" in read_warnings(world)
    assert world.read_marker_for("node2").rank.tier == Tier.NORMAL


@pytest.mark.slow
@pytest.mark.parametrize("has_server", [True, False], ids=["server", "only a job"])
def test_unknown_state_moves_stopped_timer_only_if_service_has_a_server(world, has_server):
    timer = "invoices.timer"
    world.join_unit(timer)
    if has_server:
        world.join_unit(UNIT)
    run_periods(world)
    world.systemd.units[timer] = "inactive"
    world.paths.manually_stopped_units.write_text(f"0 {timer}")
    run_periods(world)
    break_function(world, "query_units", "raise ArithmeticError")
    run_periods(world, 10)
    offers_role = world.read_marker_for("node2").rank.tier == Tier.LAST_RESORT_ACTIVE
    assert offers_role == has_server


# ---- Updates

RARELY_USED = ("format_webhook_payload", "validate_same_nodes", "find_apache_config_error")
ALWAYS_USED = ("build_status_page", "update_notification_state", "sync_release", "advance_updates")


@pytest.mark.slow
@pytest.mark.parametrize("name", RARELY_USED + ALWAYS_USED)
@pytest.mark.rotating
def test_new_agent_with_contained_error_fails_each_trial(node3, name):
    configure_webhook(node3)
    old = node3.paths.agent_file.read_text()
    faulty = replace_function(node3, name, "raise KeyError")
    webhook = load_current_release(node3.paths).encrypted_webhook_url
    node3.publish(node3.make_release(faulty, notify=webhook))
    for _ in range(2):  # The errors of the first attempt must not excuse those of the second.
        run_until_installed(node3, faulty)
        node3.systemd.calls.clear()
        assert [run_like_systemd(node3) for _ in range(3)] == [0, 0, 0]
        assert node3.paths.rollback_list.exists()
        assert RESTARTED not in [call for call, _ in node3.systemd.calls]
        run_unit_script(node3, "undo.sh")
        assert node3.paths.agent_file.read_text() == old


@pytest.mark.slow
def test_lasting_local_fault_does_not_block_update(node3):
    node3.paths.history.mkdir(parents=True)
    run_periods(node3, 2)
    assert "history" in read_warnings(node3)["task_failed"]["message"]
    update_to(node3, node3.localize_agent(SOURCE) + "# newer\n")
    assert passes_trial(node3)


@pytest.mark.slow
def test_agent_whose_updates_are_broken_still_installs_fix(node3):
    fixed = node3.localize_agent(SOURCE)
    break_function(node3, "advance_updates")
    update_to(node3, fixed)
    assert passes_trial(node3)


# ---- Warnings


def add_skipped_check(world):
    check = world.paths.config_dir / "health.d/disk"
    check.parent.mkdir(exist_ok=True)
    check.write_text("#!/bin/sh\n")
    (world.paths.runtime_dir / "SkippedHealthChecksFeature.json").unlink(missing_ok=True)
    return check


def test_warning_reaches_status_and_metrics(world):
    add_skipped_check(world)
    run_periods(world, 2)
    (warning,) = world.read_status()["warnings"]
    assert warning.keys() == {"code", "message", "remedy", "notify"}
    assert world.read_status()["warning"] == f"{warning['message']}; {warning['remedy']}"
    sample = 'active_passive_warning{code="health_check_not_run",notify="true"} 1'
    assert sample in world.paths.metrics.read_text().splitlines()


@pytest.mark.slow
def test_warning_of_passive_node_reaches_webhook_once_even_if_it_flickers(node2):
    configure_webhook(node2)
    check = add_skipped_check(node2)
    run_periods(node2, 2)
    assert list_messages(node2) == []
    for _ in range(2):
        node2.advance_clock(ALERT_DELAY_SECONDS)
        run_periods(node2, 3)
        remedy = read_warnings(node2)["health_check_not_run"]["remedy"]
        check.unlink()
        run_periods(node2, 2)
        assert read_warnings(node2) == {}
        add_skipped_check(node2)
        run_periods(node2, 2)
    (message,) = list_messages(node2)
    assert "node2" in message
    assert remedy in message


def test_webhook_backoff_does_not_overflow():
    state = create_notification_state()._replace(failure_count=10**6)
    delay_seconds = record_unconfirmed_delivery(state, 20, now=0).retry_at
    assert delay_seconds == MAX_WEBHOOK_BACKOFF_SECONDS


# ---- Files


@pytest.mark.slow
def test_steady_agent_writes_nothing_to_etc(world):
    world.join_unit(UNIT)
    world.adopt_release(world.make_release())
    run_periods(world, 2)
    assert world.is_active

    def snapshot_etc():
        return {name: stat for name, stat in world.snapshot_files().items() if "/etc/" in name}

    before = snapshot_etc()
    run_periods(world, 2)
    assert snapshot_etc() == before


@pytest.mark.parametrize("stop_seconds", range(1, 60, 7))
def test_unchanged_promise_duration_is_not_written_again(world, stop_seconds):
    timing = derive_timing(20, 2, 5, stop_seconds)
    state = create_initial_state("boot", 0, timing)
    save_promise_duration(world.paths, state, timing, 1000)
    os.utime(world.paths.promise_duration, (0, 0))
    save_promise_duration(world.paths, state, timing, 1000)
    assert world.paths.promise_duration.stat().st_mtime == 0


def test_invalid_byte_in_history_loses_only_its_line(world):
    world.paths.history.parent.mkdir(parents=True)
    for _ in range(3):
        record_history_event(world.paths, "killed", agent_clock().time(), "why")
    first, second, third = world.paths.history.read_bytes().splitlines(keepends=True)
    world.paths.history.write_bytes(first + second.replace(b"why", b"w\xe9y") + b"\0\0" + third)
    run_periods(world)
    lines = world.paths.history.read_text().splitlines()
    assert [json.loads(line)["event"] for line in lines] == ["killed", "killed", "role"]


@pytest.mark.slow
def test_release_is_accepted_from_site_with_empty_etag(world):
    release = world.make_release()
    world.publish(release)
    world.serve_release_file("release.json", Page(json.dumps(release), headers={"ETag": ""}))
    run_periods(world)
    assert load_current_release(world.paths).generation == 1
