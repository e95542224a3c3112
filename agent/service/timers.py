"""Work out when the jobs of timers are due."""

import calendar
import math
import re
import time

from agent.service.show_output import parse_systemd_timespan
from agent.service.systemd import Unit
from agent.util.systemctl import run_systemd_command

UTC_TIMESTAMP_PATTERN = re.compile(r"[A-Z][a-z]{2} (\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC")
"""Matches a time as systemd prints it in UTC, for example `Mon 2025-03-03 02:00:00 UTC`."""

POLLING_INTERVAL_SECONDS = 60
"""A relative timer with a shorter interval polls. A move of the role merely delays its next run."""


def parse_utc_timestamps(text: str) -> list[int]:
    """Return all UTC timestamps in a part of systemd's output as Unix times."""
    return [
        calendar.timegm(time.strptime(timestamp, "%Y-%m-%d %H:%M:%S"))
        for timestamp in UTC_TIMESTAMP_PATTERN.findall(text)
    ]


def find_last_trigger_time(timer: Unit) -> int | None:
    """Return when a timer last triggered or was started, or None if systemd does not know."""
    return min(parse_utc_timestamps(timer["LastTriggerUSec"]), default=None)


def find_start_time(timer: Unit) -> int:
    """Return the Unix time at which a timer was last started, or 0 if systemd does not know."""
    return min(parse_utc_timestamps(timer["InactiveExitTimestamp"]), default=0)


def find_repeat_interval(timer: Unit) -> float:
    """Return the seconds between two runs of a relative timer, or infinity if it has none."""
    spans = re.findall(r"OnUnit(?:Active|Inactive)USec=(.*?) ; ", timer["TimersMonotonic"])
    return min(map(parse_systemd_timespan, spans), default=math.inf)


def is_repeating(timer: Unit) -> bool:
    """Return whether a timer is meant to fire again and again."""
    return find_repeat_interval(timer) < math.inf or "*" in timer["TimersCalendar"]


def has_relative_due_times(timer: Unit) -> bool:
    """Return whether a timer has relative settings, such as `OnActiveSec=`, and does not poll."""
    is_polling = find_repeat_interval(timer) < POLLING_INTERVAL_SECONDS
    return bool(timer["TimersMonotonic"]) and not is_polling


def find_due_time(timer: Unit, *, is_job_running: bool) -> int | None:
    """Return the Unix time at which a timer's job is due, or None if it will not run again.

    While the job is running, the result is the time at which it was triggered.
    """
    last_trigger = find_last_trigger_time(timer)
    # A timer is "running" for as long as the unit that it triggered is active, even if it is idle.
    if timer["SubState"] == "running":
        return last_trigger if is_job_running else None
    # `RandomizedDelaySec=` delays a run past its calendar time. A failover during that delay loses
    # the run. So the run counts as due at the calendar time, which `TimersCalendar` shows.
    calendar_times = re.findall(r"next_elapse=(.*)", timer["TimersCalendar"])
    times = parse_utc_timestamps(" ".join([*calendar_times, timer["NextElapseUSecRealtime"]]))
    # An expression that will never match again keeps showing its last time.
    times = [due_at for due_at in times if due_at > (last_trigger or 0)]
    monotonic_due_at = parse_systemd_timespan(timer["NextElapseUSecMonotonic"])
    if has_relative_due_times(timer) and 0 < monotonic_due_at < math.inf:
        times.append(int(monotonic_due_at + time.time() - time.monotonic()))
    return min(times, default=None)


def query_paused_due_time(timer: Unit) -> int | None:
    """Return when a timer that the agent has stopped (paused) would fire next, or None if unknown.

    systemd does not schedule a stopped timer, so `systemd-analyze` evaluates its `OnCalendar=`.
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
