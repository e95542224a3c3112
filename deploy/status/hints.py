"""Read the reason codes that nodes report, and word remedies for the operator's computer.

A remedy has its commands in backticks. A command that begins with `active-passive` runs on the
operator's computer, and any other runs as root on the node. docs/codes.md lists the codes.
"""

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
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
COMMAND_PATTERN = re.compile(r"`(?P<command>[a-z/][\w/-]* [^=`][^`]*)`")
"""A command has arguments. This tells it from the name of a setting and from `key = value`."""
NODE_COMMAND_PATTERN = re.compile(
    rf"(?: this on the (?:active )?node)?(?P<colon>:)? {COMMAND_PATTERN.pattern}"
    r"(?: on (?:it\b|the (?:active )?node\b))?(?: for details)?"
)
"""A command, with the words that say on which node to type it."""

READ_LOGS = "to see why, run `active-passive logs {node}`"
FOLLOW_START = "to see what the service is doing, run `active-passive logs {node}`"
RUN_CHECK = "to see why, run `active-passive check {node}`"
OPEN_SHELL = "to work on the node, run `active-passive shell {node}`"
WATCH = "run `active-passive watch`"
MAKE_ACTIVE = "run `active-passive switchover --to {node}`"
RESET_FAILURE = (
    f"{READ_LOGS}. When the cause is fixed, clear the failure with `systemctl reset-failed`"
)
PUBLISH = "`active-passive publish --config cluster.toml`"
PUBLISH_CORRECTION = f"{READ_LOGS}. Correct or restore your files, and run {PUBLISH}"
PUBLISH_CHANGE = f"to apply the change from your own files, run {PUBLISH}"

REMEDY_BY_CODE = {
    "application_failed": PUBLISH_CORRECTION,
    "application_unreadable": (
        "check that {node} is not overloaded and has the same cluster key as this computer,"
        f" and run {PUBLISH}"
    ),
    "azure_event": f"the node takes part again after the event. To follow that, {WATCH}",
    "drained": "to let it be active again, run `active-passive undrain {node}`",
    # The output of a failed program may hold secrets, so it is only in a file on the node.
    "health_check_failed": (
        "repair what that script in /etc/bootstrap/health.d tests, and the node recovers by itself."
        " To see the script's output, run `cat /run/bootstrap/health.said`"
    ),
    "health_checks_silent": "to see whether a check hangs, run `systemctl status health.service`",
    "installer_failed": PUBLISH_CORRECTION,
    "late_start": (
        "to see what the start waited for, run `active-passive logs {node}`. If the service was"
        f" only slow, raise `start_seconds`. To try the node again, {MAKE_ACTIVE}"
    ),
    "lease_ignored": RUN_CHECK,
    "leaving": "if the node is not shutting down, run `systemctl start loader.timer`",
    "not_set_up": READ_LOGS,
    "older_release": RUN_CHECK,
    "pages_unserved": RUN_CHECK,
    "resting": "the backoff ends by itself. To see what failed, run `active-passive logs {node}`",
    "self_check_failed": "to see the error, run `cat /run/bootstrap/self-check.said`",
    "service_ended": "to start it again, run `systemctl start {unit}`",
    "service_failed": RESET_FAILURE,
    "service_late": FOLLOW_START,
    "service_not_started": READ_LOGS,
    "service_starting": FOLLOW_START,
    "service_stopped": READ_LOGS,
    "setup_failed": "to see the setup's last line of output, run `cat /etc/bootstrap/setup.said`",
    "stopped_by_hand": f"to start the service there again, {MAKE_ACTIVE}",
    "timing_differs": RUN_CHECK,
    # `systemctl enable` would follow a package's WantedBy=multi-user.target instead.
    "unit_not_enabled": (
        "if it belongs to your service, run `systemctl add-wants active.target {unit}`"
    ),
    "unit_unguarded": RUN_CHECK,
    "updates_called_off": "to start the updates again, run `active-passive patch`",
}
"""The remedy for each reason whose message has none. `{node}` is the node that has the problem."""

NEXT_STEP_BY_WARNING = {
    "container_restarts": PUBLISH_CHANGE,
    "disk_copy_unfinished": f"to follow the copy, {WATCH}",
    "lease_ignored": RUN_CHECK,
    "port_loopback_only": PUBLISH_CHANGE,
    "task_failed": "to read that log, run `tail -n 50 /var/log/bootstrap/logfile.log`",
    "timer_never_due": PUBLISH_CHANGE,
    "unit_failed_early": PUBLISH_CHANGE,
    "unit_runs_on_passive": READ_LOGS,
    "unit_shared": PUBLISH_CHANGE,
    "unit_unsupervised": PUBLISH_CHANGE,
}
"""The command for a warning that has none of its own. Any other such warning gets `OPEN_SHELL`."""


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


def find_remedy(reason: ReasonFields, node_name: str) -> str:
    """Return the remedy for a reason of the named node, or "" if there is none.

    The innermost cause that has a remedy decides, because it is the most specific one.
    """
    for cause in reversed(list(walk_causes(reason))):
        if remedy := REMEDY_BY_CODE.get(cause["code"]):
            return remedy.format(node=node_name, unit=shlex.quote(cause.get("unit", "UNIT")))
    return ""


def find_next_step(warning: NodeWarning, node_name: str) -> str:
    """Return a command to go with a warning of the named node, or "" if it has one already."""
    if COMMAND_PATTERN.search(str(warning)):
        return ""
    return NEXT_STEP_BY_WARNING.get(warning.code, OPEN_SHELL).format(node=node_name)


def split_remedy(text: str) -> tuple[str, str]:
    """Split "MESSAGE; REMEDY" at the last semicolon before a command. The remedy may be ""."""
    command = COMMAND_PATTERN.search(text)
    position = text.rfind("; ", 0, command.start()) if command else -1
    if position < 0:
        return text, ""
    return text[:position], text[position + 2 :]


def wrap_node_commands(remedy: str, selectors: Sequence[str]) -> str:
    """Rewrite the commands in a remedy that run on a node, so that they run from this computer.

    For example, "run `df -h` on the node" becomes "run `active-passive shell node2 -- df -h`".
    There is one such command for each of `selectors`, which are node names or "all". A command
    "on the active node" gets the selector "active" instead.
    """

    def wrap_command(match: re.Match[str]) -> str:
        """Replace a command and the words around it that say on which node to type it."""
        command = match["command"].removeprefix("sudo ")
        if command.startswith("active-passive "):
            return match[0]
        if re.search(r"[;|&<>$*]", re.sub(r"'[^']*'", "", command)):
            # The operator's own shell must not interpret these characters.
            command = shlex.join(["sh", "-c", command])
        targets = ["active"] if "on the active node" in match[0] else selectors
        commands = [f"`{SHELL_COMMAND.format(target)} {command}`" for target in targets]
        introduction = match["colon"] or ""  # Keep the colon of "run this on the node: ...".
        return f"{introduction} {' '.join(commands)}"

    return NODE_COMMAND_PATTERN.sub(wrap_command, remedy)


def capitalize(text: str) -> str:
    """Begin a text with a capital, unless its first word is the name of a node, unit or file."""
    if re.match(r"(?!systemd|apt)[a-z]+[ ,]", text):
        return text[0].upper() + text[1:]
    return text


def join_steps(*steps: str) -> str:
    """Return one remedy that has a sentence for each step that is not empty."""
    return ". ".join(capitalize(step) for step in steps if step)


def format_hint(reason: ReasonFields, node_name: str = "NODE") -> str:
    """Return the remedy for a reason as a suffix to its message, or "" if there is none."""
    remedy = wrap_node_commands(find_remedy(reason, node_name), [node_name])
    return f". {capitalize(remedy)}" if remedy else ""


def format_name_list(names: Sequence[str]) -> str:
    """Join one or more names in the form "a, b and c"."""
    if len(names) == 1:
        return names[0]
    return f"{', '.join(names[:-1])} and {names[-1]}"
