"""Say how a service that does not serve is failing, in numbers that are safe to publish."""

import re
import time
from collections.abc import Iterable

from agent.service.systemd import ACTIVE_ENTER, SERVICE_CHECK_UNIT, Unit, Units
from agent.util.files import read_optional_text
from agent.util.paths import Paths

STABLE_RUN_SECONDS = 60  # A unit that has been up for this long has left its crashes behind.
WORKER_ADVICE = 'if a unit exits on purpose, see "Workers" in docs/recipes.md'
CHECK_FAILURE_BY_KIND = {
    "status": "the check got HTTP status {}",
    "exit": "the check ended with exit code {}",
    "timeout": "the check timed out after {} s",
    "refused": "the check's connection to port {} was refused",
    "request": "the check got no valid response from port {}",
    "closed": "nothing listens on port {}",
    "loopback": "port {} is open only on the loopback address",
}
"""The failures that agent/version/install/service_check.py records, each with one number."""


def count_crashes(units: Units, names: Iterable[str]) -> dict[str, int]:
    """Return how often each unit has exited that systemd is restarting, or has just restarted."""
    counts = {}
    for name in names:
        unit = units[name]
        is_stable = time.monotonic() - unit.timestamp(ACTIVE_ENTER) >= STABLE_RUN_SECONDS
        if unit.is_down or (unit.is_up and is_stable):
            continue
        count = int(unit["NRestarts"] or 0)
        if unit["SubState"] == "auto-restart":  # systemd counts a restart only after RestartSec=.
            count += 1
        if count:
            counts[name] = count
    return counts


def describe_crashes(unit: str, count: int) -> str:
    """Return a clause such as "db.service has exited 3 times".

    systemd counts the restarts after clean exits too, so the clause does not speak of crashes.
    """
    return f"{unit} has exited {'once' if count == 1 else f'{count} times'}"


def may_exit_on_purpose(unit: Unit, *, is_check_failing: bool) -> bool:
    """Return whether a unit that systemd has been restarting shows no sign of a crash."""
    if unit.is_up:  # systemd forgets the exit code when it starts the unit again.
        return not is_check_failing
    has_exited = unit.is_failed or unit["SubState"] == "auto-restart"
    has_no_error = unit["Result"] in ("success", "start-limit-hit")
    return has_exited and has_no_error and unit["ExecMainStatus"] == "0"


def read_check_failure(paths: Paths, units: Units) -> str:
    """Return why the service check has failed or has not passed yet, or "" if that is unknown.

    The check program of an installation up to 0.12.1 records nothing.
    """
    check = units.get(SERVICE_CHECK_UNIT)
    if check is None or not (check.is_failed or check.is_activating):
        return ""
    record = re.fullmatch(r"(\w+) (-?[\d.]{1,9})\s*", read_optional_text(paths.check_failure) or "")
    if not record:
        return ""
    return CHECK_FAILURE_BY_KIND.get(record[1], "").format(record[2])
