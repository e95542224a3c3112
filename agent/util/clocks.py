"""The clocks of a node (docs/protocol.md section 2)."""

import time


def read_raw_clock() -> float:
    """The clock of votes and leases. Nobody sets it, and no time daemon changes its rate."""
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)


def read_boot_clock() -> float:
    """Seconds since the machine booted, as health.sh and proc(5) count them."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def format_utc(wall_seconds: float) -> str:
    """A wall-clock time for people."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(wall_seconds))
