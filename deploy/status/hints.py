"""Turn the reason codes that nodes report into troubleshooting hints for the operator.

The codes are listed in docs/monitoring.md.
"""

import shlex
from collections.abc import Iterator, Mapping
from typing import Any

ReasonFields = Mapping[str, Any]
"""A machine-readable reason: a "code", its string fields, and optionally a nested "cause"."""

SERVICE_FAILURE_CODES = {"service_failed", "service_not_started", "service_stopped"}
JOURNAL_HINT_CODES = SERVICE_FAILURE_CODES | {
    "service_late",
    "service_starting",
    "service_ended",
    "application_failed",
}
"""The codes for which the journal of the named unit explains more."""
APPLICATION_FAILURE_CODES = {"application_failed", "application_unreadable", "setup_failed"}
LONG_TERM_PASSIVE_CODES = {
    *SERVICE_FAILURE_CODES,
    "late_start",
    "resting",
    "stopped_by_hand",
    "unit_not_enabled",
}
"""The codes with which a node stays passive for a long time, or until it is repaired."""
OUTPUT_FILE_BY_CODE = {
    "health_check_failed": "/run/bootstrap/health.said",
    "self_check_failed": "/run/bootstrap/self-check.said",
    "setup_failed": "/etc/bootstrap/setup.said",
}
"""The file on a node that holds a failed program's last output line, which is never published."""


def walk_causes(reason: ReasonFields) -> Iterator[ReasonFields]:
    """Yield a reason and then cause of its nested causes."""
    while reason:
        yield reason
        reason = reason.get("cause", {})


def is_valid_reason(reason: Any) -> bool:
    """Return whether a reason and all its nested causes have a code and only string fields."""
    while type(reason) is dict and "code" in reason:
        if any(type(value) is not str for name, value in reason.items() if name != "cause"):
            return False
        if "cause" not in reason:
            return True
        reason = reason["cause"]
    return False


def collect_reason_codes(reason: ReasonFields) -> set[str]:
    """Return the codes of a reason and of all its nested causes."""
    return {cause["code"] for cause in walk_causes(reason)}


def find_failed_unit(reason: ReasonFields) -> str:
    """Return the failed systemd unit that a reason or one of its causes names, or ""."""
    for cause in walk_causes(reason):
        if cause["code"] in SERVICE_FAILURE_CODES:
            return str(cause.get("unit", ""))
    return ""


def format_journal_hint(unit: str) -> str:
    """Return a message suffix with the `journalctl` command that shows a unit's log."""
    return f". See why there: `sudo journalctl -u {shlex.quote(unit)}`"


def format_repair_hint(unit: str) -> str:
    """Return a message suffix with the commands to inspect a failed unit and to reset it."""
    reset_command = f"`sudo systemctl reset-failed {shlex.quote(unit)}`"
    return f"{format_journal_hint(unit)}. After the repair: {reset_command}"


def format_hint(reason: ReasonFields) -> str:
    """Return a message suffix with a command that helps diagnose a reason, or "" if none does."""
    if reason.get("code") == "service_failed" and "unit" in reason:
        return format_repair_hint(reason["unit"])
    for cause in walk_causes(reason):
        if cause["code"] in OUTPUT_FILE_BY_CODE:
            return f": `sudo cat {OUTPUT_FILE_BY_CODE[cause['code']]}` there shows its last line"
        if cause["code"] in JOURNAL_HINT_CODES and "unit" in cause:
            return format_journal_hint(cause["unit"])
    return ""
