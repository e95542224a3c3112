"""Tests for servers that are down without a crash: after an update, an exit or a slow start."""

import fcntl
import json
import os
import re
import time
from pathlib import Path

import pytest

from agent.config.release import parse_release
from agent.service.query import refresh_service_status
from agent.service.records import read_service_record
from agent.service.systemd import (
    ACTIVE_ENTER,
    ACTIVE_TARGET,
    DISK_UNIT,
    INACTIVE_ENTER,
    INACTIVE_EXIT,
    STATE_CHANGE,
    sentinel_name,
)
from agent.update.release_client import describe_release_changes
from agent.version.install.description import CHECK_UNIT
from agent.version.install.units import get_drop_in_path
from deploy.node_programs import hold_program
from tests.agent.support.node_warnings import list_codes
from tests.agent.support.patch_agent import agent_clock

UNIT = "writer.service"
OTHER = "mail.service"
STOPPED_AT = 50  # This is on systemd's monotonic clock.
UNUSED_PID = 1 << 22


@pytest.fixture
def world(world):
    """Return node1 of three, with one joined unit."""
    world.join_unit(UNIT)
    return world


def query_status(world, states):
    """Return the status of an active node whose units have these states."""
    world.paths.start_allowed_flag.write_text(f"10 {' '.join(states)}\n")
    world.systemd.units = {ACTIVE_TARGET: "active"} | states
    return refresh_service_status(world.paths, tuple(states))


def format_timestamp(seconds):
    return str(int(seconds * 10**6))


def stop_unit(world):
    world.systemd.units[UNIT] = "inactive"
    world.systemd.stop_requested_at[UNIT] = STOPPED_AT


def record_update(world, began_at, ended_at=None, name="writer"):
    """Write what dpkg records about an update. Only the package `writer` has the unit."""
    dpkg_dir = Path(world.paths.root, "var/lib/dpkg")
    (dpkg_dir / "info").mkdir(parents=True, exist_ok=True)
    (dpkg_dir / "info/writer.list").write_text(f"/lib/systemd/system/{UNIT}\n")
    states = {"writer": "installed", name: "installed" if ended_at else "unpacked"}
    (dpkg_dir / "status").write_text(
        "".join(f"Package: {key}\nStatus: install ok {state}\n\n" for key, state in states.items())
    )
    log = ""
    for seconds, state in [(began_at, "half-configured"), (ended_at, "installed")]:
        if seconds:
            local_time = time.localtime(agent_clock().time() - agent_clock().monotonic() + seconds)
            log += f"{time.strftime('%F %T', local_time)} status {state} {name}:amd64 1.0\n"
    log_path = Path(world.paths.root, "var/log/dpkg.log")
    log_path.parent.mkdir(exist_ok=True)
    log_path.write_text(log)
    record_dpkg_start(world)


def record_dpkg_start(world, earlier_stops="", pid=None):
    """Write what the hook notes when dpkg starts. The test's own process stands in for dpkg."""
    directory = world.paths.runtime_dir / "dpkg"
    directory.mkdir(exist_ok=True)
    (directory / "earlier_stops").write_text(earlier_stops)
    (directory / "process").unlink(missing_ok=True)
    (directory / "process").symlink_to(f"/proc/{pid or os.getpid()}")


# ---- Package updates


@pytest.mark.slow
def test_stop_by_package_keeps_role_is_not_saved_and_ends_with_the_update(world):
    world.run()
    term = world.read_status()["term"]
    stop_unit(world)
    record_update(world, STOPPED_AT - 5)
    world.run()
    assert world.is_active
    assert world.systemd.units[UNIT] == "inactive"
    assert read_service_record(world.paths).manually_stopped_units == ()
    record_update(world, STOPPED_AT - 5, STOPPED_AT + 5)
    world.systemd.state_after_start = "activating"
    world.run()
    assert world.systemd.units[UNIT] == "activating"
    assert world.is_active
    assert world.read_status()["term"] == term


@pytest.mark.parametrize(
    ("name", "began_at", "ended_at", "is_manual"),
    [
        pytest.param("writer", 45, None, False, id="during an update"),
        pytest.param("writer", 45, 55, False, id="during an update that has ended"),
        pytest.param("writer", None, None, False, id="without a log"),
        pytest.param("writer", 53, None, True, id="before an update"),
        pytest.param("writer", 40, 49, True, id="right after an update"),
        pytest.param("writer", 49.9, 50.1, False, id="during a very short update"),
        pytest.param("kernel", 45, 55, True, id="during an unrelated update"),
        pytest.param("kernel", 45, None, True, id="beside an unrelated broken package"),
    ],
)
def test_time_of_a_stop_tells_who_asked_for_it(world, name, began_at, ended_at, is_manual):
    stop_unit(world)
    record_update(world, began_at, ended_at, name)
    status = query_status(world, {UNIT: "inactive"})
    assert status.stopped_units == (UNIT,)
    assert status.manually_stopped_units == ((UNIT,) if is_manual else ())
    assert status.updating_units == (() if is_manual else (UNIT,))


@pytest.mark.parametrize(
    "notes",
    [
        pytest.param({"earlier_stops": f"{format_timestamp(STOPPED_AT)} {UNIT}"}, id="before dpkg"),
        pytest.param({"pid": UNUSED_PID}, id="after dpkg"),
    ],
)
@pytest.mark.parametrize("ended_at", [None, STOPPED_AT + 0.1], ids=["unfinished", "finished"])
def test_stop_while_no_dpkg_runs_is_the_operators_whatever_the_log_says(world, notes, ended_at):
    stop_unit(world)
    record_update(world, STOPPED_AT - 0.1, ended_at)
    record_dpkg_start(world, **notes)
    assert query_status(world, {UNIT: "inactive"}).manually_stopped_units == (UNIT,)


def test_stop_stays_the_packages_after_dpkg_was_killed(world):
    stop_unit(world)
    record_update(world, STOPPED_AT - 5)
    query_status(world, {UNIT: "inactive"})
    record_dpkg_start(world, pid=UNUSED_PID)
    assert query_status(world, {UNIT: "inactive"}).updating_units == (UNIT,)


def test_stop_is_not_saved_while_dpkg_is_at_work_on_another_package(world):
    stop_unit(world)
    record_update(world, STOPPED_AT - 5, name="plugin")
    with Path(world.paths.root, "var/lib/dpkg/lock-frontend").open("w") as lock:
        # This kind of lock is also visible to the process that holds it.
        fcntl.fcntl(lock, fcntl.F_OFD_SETLK, bytes([fcntl.F_WRLCK]).ljust(32, b"\0"))
        status = query_status(world, {UNIT: "inactive"})
    assert status.stopped_units == (UNIT,)
    assert status.manually_stopped_units == ()


def test_end_of_update_starts_nothing_beside_a_manual_stop(world):
    world.join_unit(OTHER)
    world.run()
    world.systemd.units[OTHER] = "inactive"
    world.systemd.stop_requested_at[OTHER] = 5
    stop_unit(world)
    record_update(world, STOPPED_AT - 5, STOPPED_AT + 5)
    world.run()
    assert world.systemd.units[UNIT] == "inactive", "it might require the other unit"
    assert read_service_record(world.paths).manually_stopped_units == (OTHER,)


def test_switchover_to_active_node_keeps_the_record_of_a_manual_stop(world):
    """After a reboot, the record is all that tells of the stop."""
    world.paths.manually_stopped_units.write_text(f"0 {UNIT}")
    for peer in world.peers:
        world.set_peer_voting(peer, unfit=True)
    world.run()
    assert world.is_active
    until = int(agent_clock().time()) + 3600
    world.adopt_release(world.make_release(prefer={"node": "node1", "until": until}))
    world.run()
    assert world.paths.manually_stopped_units.read_text() == f"{until} {UNIT}"


def test_status_says_whether_the_stop_command_holds_the_node(world, monkeypatch):
    world.run()
    assert world.read_status()["held_by_stop"] is False
    monkeypatch.setattr(hold_program, "PATHS", world.paths)
    hold_program.write_boot_rule(f"0 {UNIT}")
    world.run()
    assert world.read_status()["held_by_stop"] is True


# ---- The hold of `stop`

STOP = {"node": "node1", "drained": ["node2", "node3"], "held": ["node1", "node2", "node3"]}


@pytest.fixture
def held(world, monkeypatch):
    """Return node1, to which `stop` has given the data."""
    monkeypatch.setattr(hold_program, "PATHS", world.paths)
    hold_program.write_boot_rule(f"0 {UNIT}")
    world.paths.manually_stopped_units.write_text(f"0 {UNIT}")
    world.adopt_release(world.make_release(drained=STOP["drained"], stop=STOP))
    for peer in world.peers:
        world.set_peer_voting(peer, unfit=True)
    return world


def test_promotion_does_not_start_a_database_that_was_tried_during_the_stop(held):
    held.paths.manually_stopped_units.write_text("")  # forget-stop@.service has done this.
    held.run()
    assert held.is_active
    assert held.systemd.units[UNIT] == "inactive"
    assert held.paths.manually_stopped_units.read_text().split()[1:] == [UNIT]


def test_record_of_a_stop_keeps_no_unit_from_starting_without_the_hold(held):
    """`start` changes the record only once the service runs."""
    held.paths.hold_boot_rule.unlink()
    held.paths.manually_stopped_units.write_text("")
    held.run()
    assert held.systemd.units[UNIT] == "active"


def test_held_node_advises_only_start(held):
    result = held.run()
    status = held.read_status()
    assert status["stop"]["drained"] == STOP["drained"]
    for text in (status["warning"], status["outage"], status["no_failover"], result.journal):
        assert "`active-passive start`" in text
        assert not re.search("undrain|switchover|reset-failed|systemctl start|operator stop", text)


def test_held_node_mounts_the_disk_again_and_starts_nothing_else(held):
    held.join_unit(DISK_UNIT)
    held.run()
    held.systemd.units[DISK_UNIT] = "failed"
    held.run()
    assert held.systemd.units[DISK_UNIT] == "active"
    assert held.systemd.units[UNIT] == "inactive"


def test_azure_event_for_the_node_with_the_data_is_not_approved_early(held):
    held.announce_events("Reboot")
    held.run()
    held.run()
    assert held.is_active
    assert held.list_approved_events() == []


def test_history_has_each_stop_and_start_once(held):
    held.run()
    held.run()
    held.paths.hold_boot_rule.unlink()
    held.run()
    history = held.paths.history.read_text()
    assert re.findall('"event": "(stop|start)"', history) == ["stop", "start"]


@pytest.mark.parametrize(
    ("before", "after", "command"),
    [
        ({}, {"drained": STOP["drained"], "stop": STOP}, "stop"),
        ({"drained": STOP["drained"], "stop": STOP}, {}, "start"),
        (
            {"drained": STOP["drained"], "stop": STOP},
            {"drained": ["node3"], "stop": STOP},
            "undrain node2",
        ),
    ],
)
def test_release_is_attributed_to_the_command_that_published_it(world, before, after, command):
    old, new = (
        parse_release(json.dumps(world.make_release(**fields)).encode())
        for fields in (before, after)
    )
    assert describe_release_changes(new, old, 0) == command


# ---- Stops beside a start


def count_early_starts(world):
    call = f"systemctl start --no-block --job-mode=ignore-dependencies wanted@{UNIT}.target"
    return [call for call, _ in world.systemd.calls].count(call)


@pytest.mark.parametrize("drained", [[], ["node3"], ["node2", "node3"]], ids=len)
def test_stop_during_a_long_start_can_hold_only_if_no_node_could_take_over(world, drained):
    """The drain may also come later. test_postgresql_recovery.py shows that in the lab."""
    world.systemd.state_after_start = "activating"
    world.run()
    assert count_early_starts(world) == 0
    world.adopt_release(world.make_release(drained=drained))
    world.run()
    world.run()  # Another start of the sentinel could erase a stop that has just come.
    assert count_early_starts(world) == (len(drained) == 2)


def test_promotion_beside_drained_nodes_notices_a_stop_from_its_first_moment(world):
    """A stop before the next status query cancels the start of the unit and of its sentinel."""
    world.adopt_release(world.make_release(drained=["node2", "node3"]))
    world.systemd.state_after_start = "inactive"
    world.run()
    assert count_early_starts(world) >= 1


def test_early_sentinels_of_a_former_term_do_not_count_for_a_new_one(world):
    world.adopt_release(world.make_release(drained=["node2", "node3"]))
    world.paths.early_sentinels_flag.touch()
    world.systemd.state_after_start = "activating"
    world.run()
    assert count_early_starts(world) == 1


def test_dry_run_starts_no_sentinel(world):
    world.systemd.state_after_start = "activating"
    world.run()
    world.adopt_release(world.make_release(drained=["node2", "node3"]))
    world.run("--dry-run")
    assert count_early_starts(world) == 0


def test_stop_of_a_running_migration_can_hold(world):
    world.systemd.properties = {UNIT: {"Type": "oneshot"}}
    assert query_status(world, {UNIT: "activating"}).early_sentinels == (f"wanted@{UNIT}.target",)


@pytest.mark.parametrize("state", ["deactivating", "inactive", "failed"])
def test_stop_that_has_begun_is_not_hidden_by_an_early_sentinel(world, state):
    assert query_status(world, {UNIT: state}).early_sentinels == ()


@pytest.mark.parametrize(
    ("properties", "early"),
    [
        ({"Requires": f"{OTHER} -.mount"}, {UNIT, CHECK_UNIT, OTHER}),
        ({"BindsTo": OTHER}, {OTHER}),
        ({"StopWhenUnneeded": "yes"}, {OTHER}),
        ({"Requires": "docker.service"}, {OTHER}),
    ],
)
def test_start_that_systemd_may_abort_cannot_pass_for_an_operators_stop(world, properties, early):
    world.join_unit(OTHER)
    world.join_unit(CHECK_UNIT)
    world.systemd.properties = {
        UNIT: properties,
        CHECK_UNIT: {"PartOf": UNIT},
        "docker.service": {"WantedBy": "multi-user.target"},
    }
    status = query_status(world, dict.fromkeys((UNIT, OTHER, CHECK_UNIT), "activating"))
    assert set(status.early_sentinels) == set(map(sentinel_name, early))


@pytest.mark.parametrize("is_recorded", [True, False])
def test_new_turn_confirms_only_a_stop_that_would_survive_a_reboot(world, is_recorded):
    """The check waits for the stopped server, so the target is never reached."""
    world.join_unit(CHECK_UNIT)
    stop_unit(world)
    if is_recorded:
        world.paths.manually_stopped_units.write_text(f"0 {UNIT}")
    states = {UNIT: "inactive", CHECK_UNIT: "activating", ACTIVE_TARGET: "inactive"}
    status = query_status(world, states)
    assert list_codes(status) == (["stopped_by_hand"] if is_recorded else [])
    assert all(f"systemctl start {UNIT}" in warning.remedy for warning in status.warnings)


@pytest.mark.parametrize(("state", "verbs"), [("inactive", []), ("failed", ["reset-failed"])])
def test_stop_is_confirmed_for_a_wanted_server_and_resumed_past_a_start_limit(world, state, verbs):
    world.systemd.properties = {UNIT: {"Wants": OTHER}, OTHER: {"WantedBy": UNIT}}
    world.systemd.stop_requested_at = {UNIT: STOPPED_AT, OTHER: STOPPED_AT}
    (warning,) = query_status(world, {UNIT: state, OTHER: "inactive"}).warnings
    assert f"{UNIT}, {OTHER}" in warning.message
    assert re.findall("systemctl (.*?)`", warning.remedy) == [*verbs, f"start {UNIT} {OTHER}"]


def test_start_of_a_stopped_unit_is_cancelled_if_it_still_waits_for_another_unit(world):
    world.paths.manually_stopped_units.write_text(f"0 {UNIT}")
    world.systemd.properties = {UNIT: {"Job": "7"}}
    states = {UNIT: "inactive", ACTIVE_TARGET: "inactive"}
    assert query_status(world, states).queued_held_starts == ("7",)


# ---- Exit code 0

EXITED = {INACTIVE_ENTER: format_timestamp(STOPPED_AT)}
LISTED = {"DropInPaths": get_drop_in_path(UNIT)}


@pytest.mark.parametrize(
    ("properties", "state", "stopped"),
    [
        pytest.param(LISTED, "failed", (), id="service table"),
        pytest.param({}, "running", (UNIT,), id="setup script"),
        pytest.param({INACTIVE_EXIT: "2000000"}, "failed", (), id="during its start"),
        pytest.param(LISTED | {"TriggeredBy": "writer.socket"}, "running", (), id="socket"),
    ],
)
def test_exit_code_0_is_a_failure_of_a_listed_server(world, properties, state, stopped):
    world.systemd.properties = {UNIT: EXITED | properties}
    status = query_status(world, {UNIT: "inactive"})
    assert status.state == state
    assert status.stopped_units == stopped


def test_exit_during_an_update_is_no_failure(world):
    world.systemd.properties = {UNIT: EXITED | LISTED}
    record_update(world, STOPPED_AT - 5)
    status = query_status(world, {UNIT: "inactive"})
    assert status.state == "running"
    assert status.updating_units == (UNIT,)


# ---- Starts


@pytest.mark.parametrize(
    ("server", "state"), [("active", "changing"), ("failed", "failed"), ("inactive", "running")]
)
def test_service_is_starting_for_as_long_as_its_check_can_succeed(world, server, state):
    """If the check merely counted as stalled, the node would get clients after `start_seconds`."""
    world.join_unit(CHECK_UNIT)
    world.systemd.properties = {CHECK_UNIT: {STATE_CHANGE: "1"}}
    world.systemd.stop_requested_at = {UNIT: 5} if server == "inactive" else {}
    status = query_status(world, {UNIT: server, CHECK_UNIT: "activating"})
    assert status.with_start_timeout(0).state == state


def test_unit_that_a_new_version_has_removed_does_not_count_as_failed(world):
    world.systemd.load_states = {"old.service": "not-found"}
    assert query_status(world, {UNIT: "active", "old.service": "inactive"}).failed_units == ()


@pytest.mark.parametrize(
    ("unit", "began_at", "ready_at", "codes"),
    [
        (UNIT, 0.5, 9, ["unit_failed_early"]),
        (UNIT, 0.5, 3, []),
        (UNIT, 4, 9, []),
        (DISK_UNIT, 0.5, 9, []),  # The disk can never start after a server.
    ],
)
def test_failure_during_a_parallel_start_points_to_the_order(
    world, unit, began_at, ready_at, codes
):
    if unit != UNIT:
        world.join_unit(unit)
    world.join_unit(OTHER)
    start = {
        INACTIVE_EXIT: format_timestamp(began_at),
        ACTIVE_ENTER: format_timestamp(ready_at),
    }
    world.systemd.properties = {unit: {INACTIVE_ENTER: format_timestamp(5)}, OTHER: start}
    states = {UNIT: "active", OTHER: "active"} | {unit: "failed"}
    assert list_codes(query_status(world, states)) == codes


@pytest.mark.parametrize(("target", "jobs"), [("active", ("backup.service",)), ("inactive", ())])
def test_stop_that_is_queued_at_a_shutdown_is_not_a_running_job(world, target, jobs):
    world.join_unit("backup.timer")
    world.systemd.properties = {
        "backup.timer": {"Triggers": "backup.service"},
        "backup.service": {"Type": "oneshot", "Job": "7", "TriggeredBy": "backup.timer"},
    }
    world.systemd.units = {ACTIVE_TARGET: target}
    assert refresh_service_status(world.paths, (UNIT,)).running_jobs == jobs


@pytest.mark.parametrize(
    ("target", "state", "late_state"),
    [("inactive", "changing", "changing"), ("active", "running", "failed")],
)
def test_new_active_node_gets_no_clients_while_its_check_is_queued(
    world, target, state, late_state
):
    """The check waits for a slow server beside a running one. A later restart has a time limit."""
    world.join_unit(OTHER)
    world.join_unit(CHECK_UNIT)
    world.systemd.properties = {OTHER: {STATE_CHANGE: "1"}, CHECK_UNIT: {"Job": "7"}}
    states = {UNIT: "active", OTHER: "activating", CHECK_UNIT: "inactive"}
    status = query_status(world, states | {ACTIVE_TARGET: target})
    assert status.state == state
    assert status.with_start_timeout(0).state == late_state


def test_shared_disk_alone_does_not_bring_clients_to_a_starting_server(world):
    world.join_unit(DISK_UNIT)
    world.systemd.properties = {UNIT: {STATE_CHANGE: "1"}}
    states = {DISK_UNIT: "active", UNIT: "activating", ACTIVE_TARGET: "inactive"}
    assert query_status(world, states).with_start_timeout(0).state == "changing"
