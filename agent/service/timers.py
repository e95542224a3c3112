"""Work out when the jobs of calendar timers are due."""

import calendar
import re
import time
from collections.abc import Iterable, Mapping

from agent.service.status import TimerDeadline
from agent.service.systemd import Unit
from agent.util.systemctl import run_systemd_command

UTC_TIMESTAMP_PATTERN = re.compile(r"[A-Z][a-z]{2} (\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC")
"""Matches a time as systemd prints it in UTC, for example `Mon 2025-03-03 02:00:00 UTC`."""


def parse_utc_timestamps(text: str) -> list[int]:
    """Return all UTC timestamps in a part of systemd's output as Unix times."""
    return [
        calendar.timegm(time.strptime(timestamp, "%Y-%m-%d %H:%M:%S"))
        for timestamp in UTC_TIMESTAMP_PATTERN.findall(text)
    ]


def find_last_trigger_time(timer: Unit) -> int | None:
    """Return when a timer last triggered or was started, or None if systemd does not know."""
    return min(parse_utc_timestamps(timer["LastTriggerUSec"]), default=None)


def find_due_time(timer: Unit) -> int | None:
    """Return when the next unfinished run of a started timer is due, or None if there is none."""
    last_trigger = find_last_trigger_time(timer)
    # A timer is "running" while the unit that it triggered has not finished.
    if timer["SubState"] == "running":
        return last_trigger
    # `TimersCalendar` has the times without `RandomizedDelaySec=`. A node that starts the timer
    # during the delay skips that run, so the run counts as due from the start of the delay.
    calendar_times = re.findall(r"next_elapse=(.*)", timer["TimersCalendar"])
    times = parse_utc_timestamps(" ".join([*calendar_times, timer["NextElapseUSecRealtime"]]))
    # An expression that will never match again keeps showing its last time.
    return min((due_at for due_at in times if due_at > (last_trigger or 0)), default=None)


def query_paused_due_time(timer: Unit) -> int | None:
    """Return when a paused timer would trigger next, or None if that is unknown.

    systemd does not schedule a stopped timer, so this function has it evaluate `OnCalendar=`.
    """
    last_trigger = find_last_trigger_time(timer)
    expressions = re.findall(r"OnCalendar=(.*?) ; ", timer["TimersCalendar"])
    if last_trigger is None or not expressions:
        return None
    try:
        output = run_systemd_command(
            "systemd-analyze", "calendar", f"--base-time=@{last_trigger}", "--", *expressions
        )
    except OSError:
        return None
    # The second kind of line is only printed if the local time zone is not UTC.
    next_times = re.findall(r"(?:Next elapse|\(in UTC\)):(.*)", output)
    return min(parse_utc_timestamps(" ".join(next_times)), default=None)


def advance_due_times(
    previous: Mapping[str, int], deadlines: Iterable[TimerDeadline], now: float
) -> dict[str, int]:
    """Return when each timer's next unfinished run is due, given the times known so far.

    A due time stays until all units of its job have ended, even if the timer has moved on.
    """
    due_times = {}
    for deadline in deadlines:
        due_at = deadline.due_at
        previous_due_at = previous.get(deadline.timer)
        is_unfinished = deadline.is_job_lingering and (previous_due_at or now) < now
        if is_unfinished or (due_at is None and deadline.is_suspended):
            due_at = previous_due_at
        if due_at is not None:
            due_times[deadline.timer] = due_at
    return due_times
