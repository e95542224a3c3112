"""Read the reason codes that nodes report. docs/codes.md lists the codes."""

from collections.abc import Iterator, Mapping
from typing import Any

ReasonFields = Mapping[str, Any]
"""A machine-readable reason: a "code", its string fields, and optionally a nested "cause"."""

SERVICE_FAILURE_CODES = {"service_failed", "service_not_started", "service_stopped"}
VERSION_FAILURE_CODES = {"application_failed", "application_unreadable", "setup_failed"}
LONG_TERM_PASSIVE_CODES = {
    *SERVICE_FAILURE_CODES,
    "late_start",
    "resting",
    "stopped_by_hand",
    "unit_not_enabled",
}
"""The codes with which a node stays passive for a long time, or until it is repaired."""


def walk_causes(reason: ReasonFields) -> Iterator[ReasonFields]:
    """Yield a reason and then each of its nested causes."""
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
