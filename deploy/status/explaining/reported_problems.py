"""Turn the warnings and reasons in the nodes' status into problems with a remedy.

They are shown as the nodes word them, so a new warning or reason needs no code here.
"""

import shlex
from collections.abc import Iterator, Sequence

from agent.service.failures import WORKER_ADVICE, describe_crashes
from agent.service.systemd import DISK_UNIT
from agent.util.node_warning import NodeWarning
from agent.version.install.description import CHECK_UNIT
from deploy.status.explaining.failed_migration import find_rollout_remedy
from deploy.status.explaining.hints import (
    READ_LOGS,
    RUN_CHECK,
    WATCH,
    capitalize,
    escape_backticks,
    find_remedy,
    format_age,
    format_name_list,
)
from deploy.status.explaining.problem import NODE_NAMES_PLACEHOLDER, Priority, Problem
from deploy.status.explaining.unlisted_places import find_unlisted_places, is_shown_with_lines
from deploy.status.reading.node_view import NodeView
from deploy.status.reading.reason_codes import ReasonFields, collect_reason_codes

REJECTED_RELEASE_REMEDY = (
    "if release.json is damaged or not yours, delete it from the release web site. Then upload the"
    " release again with `active-passive publish`. For other causes, see"
    ' "A node rejects a release" in docs/troubleshoot.md'
)
BUSY_SERVICE_REMEDY = "If the service is only busy, set `silence_seconds = 60` in [service]"

OUTAGE_WARNING_CODES = {
    "disk_copy_unfinished",
    "disk_owner_differs",
    "disk_owner_missing",
    "file_missing",
    "last_start_failed",
    "port_in_use",
    "port_loopback_only",
    "setup_changes_hidden",
    "system_disk_full",
    "unit_file_invalid",
    "update_trial_failed",
}
"""The warnings that may explain an outage, besides those that block a takeover."""
PAST_EVENT_BY_CODE = {
    "job_interrupted": "a run of {unit} began that may have been interrupted",
    "job_missed": "a run of {unit} may have been missed",
    "stop_killed": "the service was killed on {node}, and may have lost data",
}
"""The one line for each warning about an event that is over."""
CODES_THAT_QUOTE_FILE_NAMES = {"health_check_failed", "installer_failed", "resting"}
"""The message of such a reason may contain any character that a user has put into a name."""
BACKOFF_CODE = "resting"
TEMPORARY_REASON_CODES = {
    "application_heard_of",
    "application_on_trial",
    "application_set_up",
    "application_untried",
    "application_waits",
    "azure_event",
    "failback_waits",
    "health_unknown",
    "new_agent",
    "new_settings",
    "new_updates",
    "older_application",
    "package_half_installed",  # A warning follows if the installation is stuck.
    BACKOFF_CODE,
    "setup_unfinished",
    "unit_is_new",
    "units_unknown",
    "updates_wait",
    "updating",
}
"""The reasons that end by themselves."""


def find_reported_problems(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield the problems in the status of the given nodes, which must be current."""
    for node in nodes:
        yield from _convert_warnings(node)
    yield from find_unlisted_places(nodes)
    yield from _find_failed_units(nodes)
    yield from _find_crashes(nodes)
    yield from _find_drained_nodes(nodes)
    yield from _find_nodes_that_avoid_serving(nodes)
    yield from _find_rollout_problems(nodes)
    for node in nodes:
        yield from _find_os_update_problems(node)
    yield from _find_release_problems(nodes)
    for node in nodes:
        yield from _explain_choice_of_active_node(node)


def find_quorum_problems(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield a problem for each node that has no quorum, or no peer that could take over."""
    for node in nodes:
        if node.reason_code == "no_majority":
            remedy = RUN_CHECK.format(node=node.node)
            yield Problem(Priority.LOST_CONTACT, node.reason, remedy, (node.node,))
        elif node.no_failover and not all(peer.drained for peer in nodes if peer is not node):
            remedy = "to see why, run `active-passive check`"
            yield Problem(Priority.WARNING, escape_backticks(node.no_failover), remedy)


def _convert_warnings(node: NodeView) -> Iterator[Problem]:
    """Yield a problem for each of a node's warnings."""
    warnings = [warning for warning in node.warnings if not is_shown_with_lines(node, warning)]
    if any(warning.code == "disk_copy_unfinished" for warning in warnings):
        # disk.py stops the service during a copy, which looks like an operator's stop.
        warnings = [warning for warning in warnings if warning.code != "stopped_by_hand"]
    for warning in warnings:
        message = f"On {warning.node or NODE_NAMES_PLACEHOLDER}, {warning.message}"
        priority = Priority.WARNING
        if warning.code == "disk_full":
            message = capitalize(warning.message)
            priority = Priority.CLUSTER_FAULT
        elif warning.code in PAST_EVENT_BY_CODE:
            priority = Priority.PAST
        elif _may_cause_outage(node, warning):
            priority = Priority.POSSIBLE_CAUSE
        yield Problem(
            priority,
            escape_backticks(message),  # Only the remedy has commands.
            warning.remedy,
            (node.node,),
            brief=_summarize_past_event(node, warning),
            is_disruptive=warning.is_disruptive,
        )


def _may_cause_outage(node: NodeView, warning: NodeWarning) -> bool:
    """Return whether a warning may explain why its node does not serve."""
    if warning.code == "stopped_by_hand":  # A stopped timer beside a server ends no service.
        return "service_ended" in collect_reason_codes(node.get_reason_fields("reason"))
    return warning.blocks_takeover or warning.code in OUTAGE_WARNING_CODES


def _summarize_past_event(node: NodeView, warning: NodeWarning) -> str:
    """Return one line for a warning about an event that is over, or "" for any other warning."""
    if not (warning.code in PAST_EVENT_BY_CODE and warning.happened_at and node.clock_seconds):
        return ""
    event = PAST_EVENT_BY_CODE[warning.code].format(node=node.node, unit=warning.unit)
    return f"{format_age(max(0, node.clock_seconds - warning.happened_at))} ago, {event}"


def _convert_reason(
    priority: Priority,
    node: NodeView,
    text: str,
    reason: ReasonFields,
    default_remedy: str = READ_LOGS,
) -> Problem:
    """Return a problem for a message in a node's status.

    `reason` is the machine-readable form of `text`: a code, and the codes of its causes. The remedy
    is the one for those codes, or else `default_remedy`.
    """
    codes = collect_reason_codes(reason)
    # An installation in progress is temporary, but not if its setup script keeps failing.
    ends_by_itself = bool(codes & TEMPORARY_REASON_CODES) and "setup_failed" not in codes
    if ends_by_itself or priority == Priority.PROGRESS:
        priority = Priority.PROGRESS
        default_remedy = f"to follow the progress, {WATCH}"  # There is nothing to repair.
    if codes & CODES_THAT_QUOTE_FILE_NAMES:
        text = escape_backticks(text)
    message = f"On {NODE_NAMES_PLACEHOLDER}, {text}"
    remedy = find_remedy(reason, node.node, default_remedy, is_during_stop=node.has_data_of_stop)
    # A waiting node may quote the problem of a peer, with a command that only the peer needs.
    may_quote_peer = reason.get("code") in ("application_waits", "updates_wait")
    return Problem(priority, message, remedy, (node.node,), is_verbatim=may_quote_peer)


def list_failed_units(node: NodeView) -> list[str]:
    """Return a node's failed units. The service check counts only if no other unit has failed."""
    units = list(node.failed_units)
    units = [unit for unit in units if unit != CHECK_UNIT] or units
    # A unit that systemd cannot load has never run. Its warning says what is wrong.
    unloadable = {warning.unit for warning in node.warnings if warning.code == "unit_file_invalid"}
    return [unit for unit in units if unit not in unloadable]


def _find_failed_units(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield one problem each for failures of the shared disk, the service and the service check."""
    units_by_node = {
        node.node: list_failed_units(node)
        for node in nodes
        if list_failed_units(node) and not node.has_failed_version
    }
    disk_nodes = [name for name, units in units_by_node.items() if DISK_UNIT in units]
    check_nodes = [name for name, units in units_by_node.items() if units == [CHECK_UNIT]]
    service_nodes = [name for name in units_by_node if name not in disk_nodes + check_nodes]
    service_units = sorted({unit for name in service_nodes for unit in units_by_node[name]})
    active_names = {node.node for node in nodes if node.role == "active"}

    def build_problem(
        failure: str, names: list[str], detail: str = "", advice: str = ""
    ) -> Problem:
        message = f"{failure} on {NODE_NAMES_PLACEHOLDER}"
        if detail:
            message += f": {detail}"
        # The active node has made the latest attempt, so its log shows the present cause.
        log_node = next((name for name in names if name in active_names), names[0])
        is_during_stop = any(node.has_data_of_stop and node.node in names for node in nodes)
        remedy = find_remedy({"code": "service_failed"}, log_node, is_during_stop=is_during_stop)
        if advice:
            remedy += f". {advice}"
        return Problem(Priority.NODE_FAULT, message, remedy, tuple(names))

    if disk_nodes:
        yield build_problem("The shared disk could not be mounted or stopped working", disk_nodes)
    if service_nodes:
        advice = _quote_worker_advice([node for node in nodes if node.node in service_nodes])
        failure = f"{format_name_list(service_units)} failed"
        yield build_problem(failure, service_nodes, advice=advice)
    if check_nodes:
        advice = BUSY_SERVICE_REMEDY if len(check_nodes) > 1 else ""
        details = {node.check_failure for node in nodes if node.node in check_nodes}
        detail = ", or ".join(sorted(filter(None, details)))
        yield build_problem("The service failed its check", check_nodes, detail, advice)


def _quote_worker_advice(nodes: Sequence[NodeView]) -> str:
    """Return the advice about units that exit on purpose if one of the nodes gives it, or ""."""
    messages = [text for node in nodes for text in (node.reason, node.unfit_reason or "")]
    return capitalize(WORKER_ADVICE) if any(WORKER_ADVICE in text for text in messages) else ""


def _find_crashes(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield a problem for an elected node on which systemd is restarting units that crashed."""
    for node in nodes:
        if node.crashes:
            crashes = " and ".join(describe_crashes(*item) for item in node.crashes.items())
            message = f"On {NODE_NAMES_PLACEHOLDER}, {crashes}"
            remedy = READ_LOGS.format(node=node.node)
            if advice := _quote_worker_advice([node]):
                remedy += f". {advice}"
            yield Problem(Priority.NODE_FAULT, message, remedy, (node.node,))


def _find_drained_nodes(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield a note about the drained nodes, or a fault if no other node is left to serve."""
    can_serve = any(node.role == "active" or node.can_take_over for node in nodes)
    priority = Priority.NOTE if can_serve else Priority.NODE_FAULT
    if names := tuple(node.node for node in nodes if node.drained):
        message = f"An operator has drained {NODE_NAMES_PLACEHOLDER}"
        commands = " ".join(f"`active-passive undrain {name}`" for name in names)
        yield Problem(priority, message, f"to let a node be active again, run {commands}", names)


def _find_nodes_that_avoid_serving(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield a problem for each node that cannot serve, or that lets the other nodes go first.

    Drains, failed units, failed rollouts and warnings have their own problems, and are left out.
    """
    has_any_failed_unit = any(map(list_failed_units, nodes))
    for node in nodes:
        obstacle = _get_obstacle_to_serving(node)
        if obstacle is None or node.has_failed_version:
            continue
        text, reason = obstacle
        has_start_timed_out = reason.get("code") == "late_start"
        if has_start_timed_out and has_any_failed_unit:
            continue  # The start has probably waited for the unit that failed on another node.
        if not _is_duplicate_of_other_problem(node, reason):
            yield _convert_reason(Priority.NODE_FAULT, node, text, reason)


def _get_obstacle_to_serving(node: NodeView) -> tuple[str, ReasonFields] | None:
    """Return why a node cannot serve or prefers not to, as a message and as codes, or None."""
    if node.installation_problem:
        message = f"the service is not installed: {node.installation_problem}"
        return message, node.get_reason_fields("setup")
    if node.unfit_reason:
        return node.unfit_reason, node.get_reason_fields("unfit")
    # The reason for a node's role has a cause if the node is active but its service is down, or if
    # it is passive by its own choice ("leaves_role"). Failed units are listed separately.
    cause = node.get_reason_fields("reason").get("cause")
    if cause and node.reason_code in ("active", "leaves_role") and not node.failed_units:
        return node.cause or node.reason, cause
    return None


def _is_duplicate_of_other_problem(node: NodeView, reason: ReasonFields) -> bool:
    """Return whether `status` already shows, in other words, why a node avoids the active role."""
    code = reason.get("code")
    # These are shown as a drained node, as a new agent's trial, and as the warning behind it.
    if code in ("drained", "agent_on_trial", "promotion_would_fail"):
        return True
    if (code == "service_failed" and node.failed_units) or node.setup_unlisted:
        return True
    if code in ("service_late", "service_starting") and node.crashes:
        return True
    # The progress of a rollout explains why a node waits, but not a backoff after a failure.
    waiting_codes = (collect_reason_codes(reason) & TEMPORARY_REASON_CODES) - {BACKOFF_CODE}
    if node.rollout_message and waiting_codes and not node.has_missed_version:
        return True
    # An active node reports an operator's stop of the service as a warning too.
    if code in ("service_ended", "stopped_by_hand") and node.role == "active":
        return any(warning.code == "stopped_by_hand" for warning in node.warnings)
    return any(warning.code == code for warning in node.warnings)


def _find_rollout_problems(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield how far each node is with a new version of the service, or where that has failed."""
    reported_failures = set()
    for node in nodes:
        reason = node.get_reason_fields("application_due")  # These are the message's codes.
        failed_node = node.failed_rollout_node
        if not node.rollout_message or failed_node in reported_failures:
            continue
        if failed_node:
            # Every node repeats the failure, so show only one.
            reported_failures.add(failed_node)
            message = f"The rollout has stopped, because {escape_backticks(node.rollout_message)}"
            remedy = find_rollout_remedy(node, nodes)
            yield Problem(Priority.NODE_FAULT, message, remedy, (failed_node,))
        else:
            yield _convert_reason(Priority.WARNING, node, node.rollout_message, reason)


def _find_os_update_problems(node: NodeView) -> Iterator[Problem]:
    """Yield the progress or the failure of a node's operating system updates."""
    message = node.os_update_message
    has_warning = any(warning.code == "update_trial_failed" for warning in node.warnings)
    if not message or has_warning:  # That warning says the same, with a better remedy.
        return
    yield _convert_reason(Priority.WARNING, node, message, node.get_reason_fields("updates"))


def _find_release_problems(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield a problem for each node that is not simply running the newest published release.

    Releases are numbered by generation. A node first downloads one (`current_generation`), and
    applies it once its peers have it too (`effective_generation`).
    """
    releases = [(node, node.release) for node in nodes if node.release]
    newest_generation = max((release.current_generation for _, release in releases), default=0)
    for node, release in releases:
        if warning := release.unsigned_change_warning:
            yield _convert_reason(Priority.WARNING, node, warning, {}, default_remedy="")
        if release.refused:
            text = f"the agent rejected a release: {release.refused}"
            reason = node.get_reason_fields("refused")
            yield _convert_reason(Priority.WARNING, node, text, reason, REJECTED_RELEASE_REMEDY)
        elif release.effective_generation < newest_generation:
            text = "the newest release is not in effect yet"
            yield _convert_reason(Priority.PROGRESS, node, text, {})
        # Operating system updates also put the agent on trial, and are shown separately.
        if not release.has_agent_passed_trial and not node.os_update_message:
            text = "there is a new agent version, which is still in its trial period"
            yield _convert_reason(Priority.PROGRESS, node, text, {})


def _explain_choice_of_active_node(node: NodeView) -> Iterator[Problem]:
    """Yield each reason why the most preferred node may not be the active one.

    That can be a switchover, maintenance mode, the `failback` setting, or a running job.
    """
    if node.prefer:
        remedy = "to end it, run `active-passive switchover off`"
        yield Problem(Priority.NOTE, f"A switchover to {node.prefer} is in effect", remedy)
    if node.role_pin_reason:  # Maintenance mode or `failback never` rules out a failback.
        commands = []
        if node.maintenance_until:
            commands.append("`active-passive maintenance off`")
        if node.failback == "never":
            commands.append("`active-passive failback auto`")
        message = f"A healthy active node stays active: {node.role_pin_reason}"
        remedy = f"to end this, run {' '.join(commands)}" if commands else ""
        yield Problem(Priority.NOTE, message, remedy)
    if node.failback not in ("auto", "never", None):  # It is a delay, such as "after 600 s".
        yield Problem(Priority.NOTE, f"A recovered preferred node becomes active {node.failback}")
    if "job" in node.get_reason_fields("reason") and not node.outage:
        remedy = f"to follow the progress, {WATCH}"
        if node.running_jobs:
            command = shlex.join(["systemctl", "stop", *node.running_jobs])
            remedy = f"wait for the job, or stop it so that the service moves now: `{command}`"
        # This comes before the note on the drain or switchover, whose remedy cancels the move.
        yield Problem(Priority.WARNING, node.reason, remedy, (node.node,))
