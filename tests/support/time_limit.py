"""A pytest plugin that fails a test that hangs, but not a test that a busy machine slows down.

A wall-clock limit would be flaky, because CI runs tests at the lowest priority beside booted nodes.
So time counts only while the test and its child processes compute, or while all of them sleep. It
does not count while they wait for a processor or for the disk.
"""

import contextlib
import os
import signal
import threading
import time
from pathlib import Path
from typing import NamedTuple

import pytest

DEFAULT_LIMIT_SECONDS = 55
CLEANUP_SECONDS = 3  # After a failure, the test's `finally` blocks may take this long.


class HangError(BaseException):
    """A test has used up its time. No `except Exception` and no retry may swallow this."""


class Sample(NamedTuple):
    """What this process and its descendants have done so far."""

    at_seconds: float
    cpu_seconds: float
    queued_seconds: float  # How long the test's own thread has waited for a processor.
    is_other_thread_busy: bool


def read_stat_files(pattern):
    """Return the fields after the command's name in each matching file (proc_pid_stat(5))."""
    stats = {}
    for path in Path("/proc").glob(pattern):
        with contextlib.suppress(OSError):  # The process may have ended.
            stats[int(path.parent.name)] = path.read_bytes().rpartition(b")")[2].split()
    return stats


def take_sample():
    processes = read_stat_files("[0-9]*/stat")
    family = [os.getpid()]
    for pid in family:  # The list grows during the loop.
        family += [child for child, fields in processes.items() if int(fields[1]) == pid]
    cpu_ticks = sum(int(field) for pid in family for field in processes[pid][11:15])
    threads = {}
    for pid in family:
        with contextlib.suppress(OSError):
            threads |= read_stat_files(f"{pid}/task/*/stat")
    del threads[threading.get_native_id()]
    return Sample(
        at_seconds=time.monotonic(),
        cpu_seconds=cpu_ticks / os.sysconf("SC_CLK_TCK"),
        queued_seconds=int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9,
        is_other_thread_busy=any(fields[0] in (b"R", b"D") for fields in threads.values()),
    )


def compute_used_seconds(before, after):
    """Return how much of the time between two samples counts towards the limit."""
    elapsed_seconds = after.at_seconds - before.at_seconds
    if after.is_other_thread_busy:
        return min(elapsed_seconds, max(0.0, after.cpu_seconds - before.cpu_seconds))
    return max(0.0, elapsed_seconds - (after.queued_seconds - before.queued_seconds))


@contextlib.contextmanager
def limit_time(limit_seconds, tick_seconds=2):
    """Raise `HangError` inside the block once it has used `limit_seconds`."""
    used_seconds = 0.0
    previous = None

    def start_timer():
        # Python overlooks a signal that arrives just before a blocking call, so the timer repeats.
        signal.setitimer(signal.ITIMER_REAL, tick_seconds, max(1, tick_seconds))

    def check(*_):
        nonlocal used_seconds, previous
        signal.setitimer(signal.ITIMER_REAL, 0)
        sample = take_sample()
        if previous:
            # A longer gap means that this thread could not run, as when the disk was slow.
            used_seconds += min(compute_used_seconds(previous, sample), 2 * tick_seconds)
        previous = sample
        start_timer()
        if used_seconds > limit_seconds:
            used_seconds -= CLEANUP_SECONDS
            raise HangError(f"the test did not end within {limit_seconds} s")

    original_handler = signal.signal(signal.SIGALRM, check)
    start_timer()
    try:
        yield
    finally:
        signal.signal(signal.SIGALRM, lambda *_: None)  # A late tick must not restart the timer.
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, original_handler)


def limit_test_phase(item):
    """Run the setup, the body or the teardown of a test within the test's time limit."""
    marker = item.get_closest_marker("time_limit")
    limit_seconds = marker.args[0] if marker else DEFAULT_LIMIT_SECONDS
    if limit_seconds is None or not Path("/proc/thread-self/schedstat").exists():
        return (yield)
    with limit_time(limit_seconds):
        return (yield)


pytest_runtest_setup = pytest_runtest_call = pytest_runtest_teardown = pytest.hookimpl(
    wrapper=True
)(limit_test_phase)
