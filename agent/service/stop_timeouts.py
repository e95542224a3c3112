"""Find the units that ask for more time to stop than the cluster allows."""

import contextlib
import re
from collections.abc import Iterator

from agent.service.records import known_units
from agent.service.show_output import parse_systemd_timespan
from agent.service.systemd import DISK_UNIT
from agent.util.paths import Paths
from agent.util.systemctl import run_systemd_command

STOP_TIMEOUT_SETTING_PATTERN = re.compile(r"^\s*Timeout(Stop)?Sec\s*=", re.MULTILINE)


def query_explicit_stop_timeout(unit: str) -> str:
    """Return the stop timeout that a unit's files set, or "" if they set none or are unreadable."""
    with contextlib.suppress(OSError):
        # systemd reports its default of 90 s in the same way as a value that the unit has set.
        if STOP_TIMEOUT_SETTING_PATTERN.search(run_systemd_command("systemctl", "cat", "--", unit)):
            options = ("--property=TimeoutStopUSec", "--value")
            return run_systemd_command("systemctl", "show", *options, "--", unit).strip()
    return ""


def describe_long_stop_timeouts(paths: Paths, stop_seconds: float) -> Iterator[str]:
    """Yield a warning for each service unit that sets a stop timeout above `stop_seconds`."""
    for unit in known_units(paths):
        # The disk's unit is never killed.
        if unit == DISK_UNIT or not unit.endswith(".service"):
            continue
        timeout = query_explicit_stop_timeout(unit)
        if parse_systemd_timespan(timeout) > stop_seconds:
            yield (
                f"{unit} has a stop timeout of {timeout}, but a switchover kills the unit after"
                f" {stop_seconds:g} s. If the unit needs longer, raise `stop_seconds`. Otherwise"
                f" set TimeoutStopSec={stop_seconds:g} in a drop-in."
            )
