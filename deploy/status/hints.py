"""What an operator can do about what a node says, by its codes (docs/monitoring.md)."""

import shlex
from collections.abc import Iterator, Mapping
from typing import Any

ReasonFields = Mapping[str, Any]
"""A code and its parts."""

SERVICE_FAILURE_CODES = {"service_failed", "service_not_started", "service_stopped"}
JOURNAL_HINT_CODES = {
    *(*SERVICE_FAILURE_CODES, "service_late", "service_starting", "service_ended"),
    "application_failed",
}
APPLICATION_FAILURE_CODES = {"application_failed", "application_unreadable", "setup_failed"}
LONG_TERM_PASSIVE_CODES = {
    *SERVICE_FAILURE_CODES,
    "late_start",
    "resting",
    "stopped_by_hand",
    "unit_not_enabled",
}
"""For these reasons a node leaves the role to others for long, or until somebody repairs it."""
OUTPUT_FILE_BY_CODE = {
    "health_check_failed": "/run/bootstrap/health.said",
    "self_check_failed": "/run/bootstrap/self-check.said",
    "setup_failed": "/etc/bootstrap/setup.said",
}
"""Where root finds the last line that a program printed which failed: no page has that."""


def walk_causes(reason: ReasonFields) -> Iterator[ReasonFields]:
    """A reason, its cause, the cause of that, and so on."""
    while reason:
        yield reason
        reason = reason.get("cause", {})


def is_valid_reason(reason: Any) -> bool:
    """Whether a reason and its causes are as an agent writes them: codes, and parts in words."""
    while type(reason) is dict and "code" in reason:
        if any(type(part) is not str for name, part in reason.items() if name != "cause"):
            return False
        if "cause" not in reason:
            return True
        reason = reason["cause"]
    return False


def collect_reason_codes(reason: ReasonFields) -> set[str]:
    """The codes of a reason and its causes."""
    return {each["code"] for each in walk_causes(reason)}


def find_failed_unit(reason: ReasonFields) -> str:
    """The unit of the service that has failed, or ""."""
    failed = (each for each in walk_causes(reason) if each["code"] in SERVICE_FAILURE_CODES)
    return next((each.get("unit", "") for each in failed), "")


def format_journal_hint(unit: str) -> str:
    """What to type on a node to see why a unit does not run."""
    return f". See why there: `sudo journalctl -u {shlex.quote(unit)}`"


def format_repair_hint(unit: str) -> str:
    """The same for one that has failed, and what to type once it is repaired."""
    after = f"`sudo systemctl reset-failed {shlex.quote(unit)}`"
    return f"{format_journal_hint(unit)}. After the repair: {after}"


def format_hint(reason: ReasonFields) -> str:
    """What to type on the node that says this, for the end of its sentence; or ""."""
    if reason.get("code") == "service_failed" and "unit" in reason:
        return format_repair_hint(reason["unit"])
    for each in walk_causes(reason):
        if each["code"] in OUTPUT_FILE_BY_CODE:
            return f": `sudo cat {OUTPUT_FILE_BY_CODE[each['code']]}` there shows its last line"
        if each["code"] in JOURNAL_HINT_CODES and "unit" in each:
            return format_journal_hint(each["unit"])
    return ""
