"""Turn the reason codes that nodes report into troubleshooting hints for the operator.

The codes are listed in docs/monitoring.md.
"""

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from agent.util.node_warning import NodeWarning

ReasonFields = Mapping[str, Any]
"""A machine-readable reason: a "code", its string fields, and optionally a nested "cause"."""

SERVICE_FAILURE_CODES = {"service_failed", "service_not_started", "service_stopped"}
APPLICATION_FAILURE_CODES = {"application_failed", "application_unreadable", "setup_failed"}
LONG_TERM_PASSIVE_CODES = {
    *SERVICE_FAILURE_CODES,
    "late_start",
    "resting",
    "stopped_by_hand",
    "unit_not_enabled",
}
"""The codes with which a node stays passive for a long time, or until it is repaired."""

SHELL_COMMAND = "active-passive shell {} --"
"""What `{shell}` stands for in a hint."""

JOURNAL_HINT = "To see why, run: `{shell} journalctl -u {unit}`"
# A reason's `unit` is only the first of the failed units, which need not be the cause.
FAILED_UNITS_HINT = (
    "To list all failed units, run: `{shell} systemctl --failed`."
    " Read the log of each failed unit, for example: `{shell} journalctl -u {unit}`"
)
REPAIR_HINT = FAILED_UNITS_HINT + (
    ". After fixing the cause, reset each failed unit, for example:"
    " `{shell} systemctl reset-failed {unit}`"
)
CONFIG_CHECK_HINT = (
    "To list the configuration problems, run: `active-passive check {node_argument}`"
)
SETUP_LOG_HINT = "To see the setup script's log, run: `{shell} journalctl -u setup.service`"
FAILED_VERSION_HINT = (
    "To continue, publish a corrected version of the application or the previous version:"
    " `active-passive {command} --config cluster.toml`"
)

HINT_BY_CODE = {
    "application_failed": JOURNAL_HINT,
    "application_unreadable": (
        "Check that {node_name} is not overloaded and has the same cluster key as this computer,"
        " and publish the application again: `active-passive publish --config cluster.toml`"
    ),
    "drained": "To let {node_name} be active again, run: `active-passive undrain {node_argument}`",
    # The output of a failed program may hold secrets, so it is only in a file on the node.
    "health_check_failed": (
        "To see the health check's last line of output, run:"
        " `{shell} cat /run/bootstrap/health.said`"
    ),
    "health_checks_silent": (
        "To see whether a health check hangs, run:"
        " `{shell} systemctl status health.service health.timer`"
    ),
    "installer_failed": SETUP_LOG_HINT,
    "late_start": (
        "Fix the slow start of the service or raise start_seconds. Then make {node_name} active:"
        " `active-passive switchover --to {node_argument}`"
    ),
    "lease_ignored": CONFIG_CHECK_HINT,
    "leaving": (
        "If {node_name} is not shutting down, start its agent again:"
        " `{shell} systemctl start loader.timer`"
    ),
    "not_set_up": SETUP_LOG_HINT,
    "older_release": (
        "If {node_name} does not get the new release within a minute, read its log:"
        " `{shell} tail -n 50 /var/log/bootstrap/logfile.log`"
    ),
    "pages_unserved": CONFIG_CHECK_HINT,
    "resting": (
        "To see why {node_name} was demoted, run: `active-passive history --since 1d`."
        " To make {node_name} active before its backoff period ends, run:"
        " `active-passive switchover --to {node_argument}`"
    ),
    "run_failed": ("To see the agent's error, run: `active-passive logs {node_argument}`"),
    "self_check_failed": (
        "The node repeats the self-check every ten minutes. To see its last line of output, run:"
        " `{shell} cat /run/bootstrap/self-check.said`"
    ),
    "service_ended": (
        "The cluster does not restart stopped units. Start each of them:"
        " `{shell} systemctl start {unit}`. If nobody stopped the unit, read its log:"
        " `{shell} journalctl -u {unit}`"
    ),
    "service_failed": FAILED_UNITS_HINT,
    "service_late": (
        "To see why, run: `{shell} journalctl -u {unit}`."
        " If the service needs more time to start, raise start_seconds"
    ),
    "service_not_started": JOURNAL_HINT,
    "service_starting": JOURNAL_HINT,
    "service_stopped": JOURNAL_HINT,
    "setup_failed": (
        "To see the setup's last line of output, run: `{shell} cat /etc/bootstrap/setup.said`"
    ),
    "setup_unfinished": SETUP_LOG_HINT,
    "stopped_by_hand": (
        "To start the service on {node_name} again, make that node active:"
        " `active-passive switchover --to {node_argument}`"
    ),
    "timing_differs": CONFIG_CHECK_HINT,
    "unit_not_enabled": (
        "If {unit} belongs to your service, enable it: `{shell} systemctl enable {unit}`"
    ),
    "unit_unguarded": CONFIG_CHECK_HINT,
}
"""The next step for each reason code that needs one. Placeholders are the reason's fields."""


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


def find_failed_unit(reason: ReasonFields) -> str:
    """Return the failed systemd unit that a reason or one of its causes names, or ""."""
    for cause in walk_causes(reason):
        if cause["code"] in SERVICE_FAILURE_CODES:
            return str(cause.get("unit", ""))
    return ""


def find_hint(reason: ReasonFields, node_name: str | None) -> str | None:
    """Return the next step for a reason that concerns the named node, without a final period.

    The innermost cause that has a hint decides, because it is the most specific one.
    """
    names = {"node_name": node_name or "that node", "node_argument": node_name or "NODE"}
    names["shell"] = SHELL_COMMAND.format(names["node_argument"])
    if reason.get("code") == "service_failed" and "unit" in reason:
        return format_repair_hint(reason["unit"], names["node_argument"])
    for cause in reversed(list(walk_causes(reason))):
        if cause["code"] not in HINT_BY_CODE:
            continue
        fields = {name: shlex.quote(value) for name, value in cause.items() if name != "cause"}
        with suppress(KeyError):  # The reason lacks a field that the hint needs.
            return HINT_BY_CODE[cause["code"]].format_map(fields | names)
    return None


def format_repair_hint(unit: str, node_argument: str) -> str:
    """Return the commands to inspect and reset the failed units, without a final period."""
    return REPAIR_HINT.format(unit=shlex.quote(unit), shell=SHELL_COMMAND.format(node_argument))


def format_hint(reason: ReasonFields, node_name: str | None = None) -> str:
    """Return the next step for a reason as a suffix to its message, or "" if there is none."""
    hint = find_hint(reason, node_name)
    return f". {hint}" if hint else ""


def is_covered_by_warning(reason: ReasonFields, warnings: Iterable[NodeWarning]) -> bool:
    """Return whether a node's warning already has the command to start a stopped service.

    That command is better than the hint's, because it names all units that an operator stopped.
    The reason names only one.
    """
    has_start_command = any(warning.code == "stopped_by_hand" for warning in warnings)
    has_service_ended = any(cause["code"] == "service_ended" for cause in walk_causes(reason))
    return has_service_ended and has_start_command


def is_hint_repeated(hint: str, earlier_text: str) -> bool:
    """Return whether all commands that a hint suggests already appear in `earlier_text`."""
    commands = re.findall("`[^`]+`", hint)
    return bool(commands) and all(command in earlier_text for command in commands)
