"""Read the node's clocks and format times. docs/protocol.md explains the choice of clocks."""

import time


def read_raw_clock() -> float:
    """Return the seconds on the raw monotonic clock, which times votes and leases.

    This clock cannot be set, and no time daemon changes its rate.
    """
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)


def read_boot_clock() -> float:
    """Return the seconds since boot, on the clock that shell scripts read from /proc/uptime."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def format_utc(wall_seconds: float) -> str:
    """Format a Unix timestamp as an ISO 8601 time in UTC, to the second."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(wall_seconds))


def format_utc_ms(wall_seconds: float) -> str:
    """Format a Unix timestamp as an ISO 8601 time in UTC, with milliseconds."""
    return f"{format_utc(wall_seconds)[:-1]}.{int(wall_seconds % 1 * 1000):03}Z"
