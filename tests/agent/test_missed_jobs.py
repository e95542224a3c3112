"""Tests for reporting timer jobs that were due while no node was active."""

import time

import pytest

from tests.agent.support import loader

TIMER = "invoices.timer"
JOB = "invoices.service"
HOUR = 3600


def set_timer_due(world, at, state="waiting"):
    """Make systemd report that the timer is due, or was triggered, at the time `at`."""
    text = time.strftime("%a %Y-%m-%d %H:%M:%S %Z", time.localtime(at))
    due = {"LastTriggerUSec" if state == "running" else "NextElapseUSecRealtime": text}
    daily = {"Triggers": JOB, "TimersCalendar": "{ OnCalendar=daily }", "SubState": state}
    world.systemd.properties = {TIMER: daily | due, JOB: {"Type": "oneshot", "TriggeredBy": TIMER}}


@pytest.fixture
def world(world):
    world.join_unit(TIMER)
    world.systemd.units[JOB] = "inactive"
    return world


def take_over_and_read_warning(world, due):
    """Fail over from node2, which advertised the due time, and return node1's warning."""
    world.set_peer_active(
        "node2", term=7, job_due_times={TIMER: due}, rank=loader.Rank(loader.Tier.PREFERRED, 0, 1)
    )
    world.run()
    assert not world.is_active
    world.take_offline("node2")
    world.advance_clock(60)
    world.run()
    assert world.is_active
    return world.read_status()["warning"]


def test_job_missed_during_failover_is_reported_until_next_due_time(world):
    now = int(loader.time.time())
    set_timer_due(world, now + 2 * HOUR)
    warning = take_over_and_read_warning(world, now + 30)
    assert warning.startswith(
        f"the job of {TIMER} was due at {loader.format_utc(now + 30)}, and no node"
    )
    assert JOB not in world.systemd.started
    world.advance_clock(HOUR)
    world.run()
    assert world.read_status()["warning"] == warning
    world.advance_clock(2 * HOUR)
    world.set_peer_active("node2", term=8, rank=loader.Rank(loader.Tier.PREFERRED, 0, 1))
    world.run()
    assert world.read_status()["warning"] == ""


def test_future_job_is_not_reported_as_missed(world):
    later = int(loader.time.time()) + HOUR
    set_timer_due(world, later)
    assert take_over_and_read_warning(world, later) == ""


@pytest.mark.parametrize(("state", "seconds"), [("waiting", HOUR), ("running", -60)])
def test_active_node_publishes_due_time_of_waiting_or_running_job(world, state, seconds):
    at = int(loader.time.time()) + seconds
    set_timer_due(world, at, state)
    world.run()
    world.run()
    assert world.read_marker_for("node2").job_due_times == {TIMER: at}
    assert world.read_status()["warning"] == ""
