"""Find the units that ask for more time to stop than the cluster allows."""

import contextlib
import re
from collections.abc import Iterator

from agent.config.settings import MAX_STOP_SECONDS
from agent.service.records import known_units
from agent.service.show_output import parse_systemd_timespan
from agent.service.systemd import DISK_UNIT
from agent.util.paths import Paths
from agent.util.systemctl import run_systemd_command

STOP_TIMEOUT_SETTING_PATTERN = re.compile(r"^\s*Timeout(Stop)?Sec\s*=", re.MULTILINE)
# `systemctl cat` begins each file with a comment that has the file's path.
PACKAGED_UNIT_FILE_PATTERN = re.compile(
    r"^# (/usr)?/lib/systemd/.*?(?=^# /(etc|run|usr/local)/\S*systemd/|\Z)",
    re.MULTILINE | re.DOTALL,
)


def query_operator_stop_timeout(unit: str) -> str:
    """Return the stop timeout that the operator has given a unit, or "" if there is none to read.

    A timeout in a package's unit file is ignored. It is often an hour or more, as a precaution.
    """
    with contextlib.suppress(OSError):
        # `systemctl show` does not say who has set a value, or whether it is the default.
        unit_files = run_systemd_command("systemctl", "cat", "--", unit)
        files_of_operator = PACKAGED_UNIT_FILE_PATTERN.sub("", unit_files)
        if STOP_TIMEOUT_SETTING_PATTERN.search(files_of_operator):
            options = ("--property=TimeoutStopUSec", "--value")
            return run_systemd_command("systemctl", "show", *options, "--", unit).strip()
    return ""


def describe_long_stop_timeouts(paths: Paths, stop_seconds: float) -> Iterator[str]:
    """Yield a warning for each unit whose operator has set a stop timeout above `stop_seconds`."""
    remedy = "If the unit needs longer, raise `stop_seconds`."
    if stop_seconds >= MAX_STOP_SECONDS:
        remedy = "`stop_seconds` allows no more, so make sure that the unit stops within that time."
    for unit in known_units(paths):
        # The disk's unit is never killed.
        if unit == DISK_UNIT or not unit.endswith(".service"):
            continue
        timeout = query_operator_stop_timeout(unit)
        if parse_systemd_timespan(timeout) > stop_seconds:
            yield (
                f"{unit} has a stop timeout of {timeout}, but a switchover kills the unit after"
                f" {stop_seconds:g} s. {remedy} If the time is enough, set"
                f" TimeoutStopSec={stop_seconds:g}."
            )
