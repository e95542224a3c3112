"""Word the remedy for each reason code, with commands for the operator's computer.

A remedy has its commands in backticks. A command that begins with `active-passive` runs on the
operator's computer, and any other runs as root on the node. docs/codes.md lists the codes.
"""

import re
import shlex
import sys
from collections.abc import Sequence

from agent.util.node_warning import PUBLISH_COMMAND
from deploy.status.reading.reason_codes import ReasonFields, walk_causes
from deploy.util.quoting import join_arguments, quote_argument

SHELL_COMMAND = "active-passive shell {} --"
ARGUMENTS_PATTERN = r"""(?:'[^']*'|"[^"]*"|[^`'"])+"""
"""A backtick in a quoted argument, such as a file name, does not end the command."""
COMMAND_PATTERN = re.compile(rf"`(?P<command>[a-z/][\w/-]* (?!=){ARGUMENTS_PATTERN})`")
"""A command has arguments. This tells it from the name of a setting and from `key = value`."""
NODE_COMMAND_PATTERN = re.compile(
    rf"(?!`active-passive ){COMMAND_PATTERN.pattern}(?! (?:failed|timed out|did not|could not))"
)
"""A command to run on a node. An error message that quotes a failed command does not advise it."""
LITERAL_BACKTICK = "\1"  # No text from a node contains a control character.
"""Stands for a backtick that marks no command, until the text is printed."""

READ_LOGS = "to see why, run `active-passive logs {node}`"
FOLLOW_START = "to see what the service is doing, run `active-passive logs {node}`"
RUN_CHECK = "to see why, run `active-passive check {node}`"
WATCH = "run `active-passive watch`"
MAKE_ACTIVE = "run `active-passive switchover --to {node}`"
PUBLISH_CORRECTION = f"{READ_LOGS}. Correct or restore your files, and run {PUBLISH_COMMAND}"
IN_MESSAGE = ""
"""Marks a code whose remedy depends on details, so that the agent puts it into the message."""

REMEDY_BY_CODE = {
    "application_failed": (
        f"{READ_LOGS}. Unless a migration has failed, correct your files, and run {PUBLISH_COMMAND}"
    ),
    "application_held_back": (
        "start {peer}, or open `cluster_port` in its firewall. Going on without it is a risk: if"
        " this version cuts off another node, the cluster loses its majority and stops serving."
        " To go on anyway, run `active-passive drain {peer}`"
    ),
    "application_unreadable": (
        "check that {node} is not overloaded and has the same cluster key as this computer,"
        f" and run {PUBLISH_COMMAND}"
    ),
    "azure_event": f"the node takes part again after the event. To follow that, {WATCH}",
    "canary_demoted_twice": (
        "the version need not be at fault, and may never have run. To see why the role has moved,"
        f" run `active-passive history`. To try the unchanged files again, run {PUBLISH_COMMAND}"
    ),
    "cron_job_refused": f"then run {PUBLISH_COMMAND}",
    "drained": "to let it be active again, run `active-passive undrain {node}`",
    # The output of a failed program may hold secrets, so it is only in a file on the node.
    "health_check_failed": (
        "repair what that script in /etc/bootstrap/health.d tests, and the node recovers by itself."
        " It must not query your service, which passive nodes do not run. To see its output, run"
        " `cat /run/bootstrap/health.said`"
    ),
    "health_checks_silent": "to see whether a check hangs, run `systemctl status health.service`",
    "installer_failed": PUBLISH_CORRECTION,
    "late_start": (
        "to see what the start waited for, run `active-passive logs {node}`. If the service was"
        f" only slow, raise `start_seconds`. To try the node again, {MAKE_ACTIVE}"
    ),
    "lease_ignored": IN_MESSAGE,
    "leaving": "if the node is not shutting down, run `systemctl start loader.timer`",
    "not_set_up": READ_LOGS,
    "older_application": (
        "it catches up when a rollout succeeds. If its old version must never serve, run"
        " `active-passive drain {node}`"
    ),
    "older_release": RUN_CHECK,
    "pages_unserved": RUN_CHECK,
    "resting": "the backoff ends by itself. To see what failed, run `active-passive logs {node}`",
    "self_check_failed": "to see the error, run `cat /run/bootstrap/self-check.said`",
    "service_ended": IN_MESSAGE,
    "service_failed": (
        f"{READ_LOGS}. When the cause is fixed, clear the failure with `systemctl reset-failed`"
    ),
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
    "unit_unguarded": IN_MESSAGE,
    "updates_called_off": IN_MESSAGE,
    "updates_failed": IN_MESSAGE,
}
"""The remedy for each reason, whereas a warning brings its own. `{node}` has the problem."""
REMEDY_BY_CODE_DURING_STOP = REMEDY_BY_CODE | {
    "late_start": f"{READ_LOGS}. If the service was only slow, raise `start_seconds`",
    "service_failed": READ_LOGS,
    "stopped_by_hand": READ_LOGS,
}
"""The remedies for the node that has the data of a stop, where only `start` may try again."""


def find_remedy(
    reason: ReasonFields, node_name: str, default: str = "", *, is_during_stop: bool = False
) -> str:
    """Return the remedy for a reason of the named node, or `default` if its code is not listed.

    The innermost cause that has a remedy decides, because it is the most specific one.
    """
    remedies = REMEDY_BY_CODE_DURING_STOP if is_during_stop else REMEDY_BY_CODE
    for cause in reversed(list(walk_causes(reason))):
        if cause["code"] in remedies:
            unit = shlex.quote(cause.get("unit", "UNIT"))
            peer = shlex.quote(cause.get("peer", "NODE"))
            return remedies[cause["code"]].format(node=node_name, unit=unit, peer=peer)
    return default.format(node=node_name)


def has_shell_syntax(command: str) -> bool:
    """Return whether the operator's own shell would interpret a part of a node's command."""
    unquoted = re.sub(r"'[^']*'", "", command)
    if sys.platform == "win32":
        return any(quote_argument(word) != word for word in unquoted.split())
    return bool(re.search(r"[;|&<>$*]", unquoted))


def wrap_node_commands(text: str, selectors: Sequence[str]) -> str:
    """Rewrite the commands in a text that run on a node, so that they run from this computer.

    For example, `df -h` becomes `active-passive shell node2 -- df -h`. There is one such command
    for each of `selectors`, which are node names or "all".
    """

    def wrap_command(match: re.Match[str]) -> str:
        command = match["command"]
        if has_shell_syntax(command):
            command = join_arguments(["sh", "-c", command])
        return " ".join(f"`{SHELL_COMMAND.format(selector)} {command}`" for selector in selectors)

    return NODE_COMMAND_PATTERN.sub(wrap_command, text)


def escape_backticks(text: str) -> str:
    """Keep a text that may quote a name of the user's choice from offering any command."""
    return text.replace("`", LITERAL_BACKTICK)


def restore_backticks(text: str) -> str:
    """Undo `escape_backticks`, once the commands in a text have been found."""
    return text.replace(LITERAL_BACKTICK, "`")


def capitalize(text: str) -> str:
    """Begin a text with a capital. Its first word must not be the name of a node or a unit."""
    return text[:1].upper() + text[1:]


def format_hint(reason: ReasonFields, node_name: str = "NODE") -> str:
    """Return the remedy for a reason as a suffix to its message, or "" if there is none."""
    remedy = wrap_node_commands(find_remedy(reason, node_name), [node_name])
    return f". {capitalize(remedy)}" if remedy else ""


def format_name_list(names: Sequence[str]) -> str:
    """Join one or more names in the form "a, b and c"."""
    if len(names) == 1:
        return names[0]
    return f"{', '.join(names[:-1])} and {names[-1]}"


def format_age(seconds: float) -> str:
    """Return a duration in the largest unit of which it has at least two, such as "90 min"."""
    for unit, unit_seconds in (("days", 86_400), ("hours", 3600), ("min", 60)):
        if seconds >= 2 * unit_seconds:
            return f"{seconds // unit_seconds:.0f} {unit}"
    return f"{seconds:.0f} s"
