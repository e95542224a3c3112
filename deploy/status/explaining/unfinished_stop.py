"""Recognize in the nodes' status how far a stop has got, and say what to do next.

Until a stop is completely undone, the only remedies for its effects are `stop` and `start`. Any
other one, such as `undrain`, would undo only a part of it.
"""

from collections.abc import Sequence
from dataclasses import replace

from agent.backup.records import RESTORE_STOP_PREFIX
from agent.config.service_stop import ServiceStop
from agent.service.systemd import DISK_UNIT, omit_service_check
from deploy.status.explaining.hints import READ_LOGS, escape_backticks, format_name_list
from deploy.status.explaining.problem import NODE_NAMES_PLACEHOLDER, Priority, Problem
from deploy.status.explaining.start_advice import (
    describe_version_choice,
    find_reported_version_choice,
)
from deploy.status.reading.node_view import NodeView

STOPPED_VERDICT = "Clients are NOT served, because the service is stopped for work on its data."
NO_FAILOVER_VERDICT = "No standby can take over, because `stop` is not completely undone."
RUN_START = "run `active-passive start`"
RUN_STOP = "run `active-passive stop`"
RUN_UNDO = "run `active-passive restore --undo`"
HOLD_WARNING_CODES = ("stopped_by_hand", "last_start_failed")
"""The warnings that a hold causes, or that `start` puts right."""
JOB_WARNING_CODES = ("job_interrupted", "job_missed")
"""The warnings whose remedy runs a job, which must wait for the end of the stop."""


def list_held_nodes(nodes: Sequence[NodeView]) -> list[str]:
    """Return the nodes on which units stay stopped until the operator runs `start`."""
    return [node.node for node in nodes if node.has_fresh_status and node.is_held]


def find_stop(nodes: Sequence[NodeView]) -> ServiceStop:
    """Return the stop that the nodes' newest release records, with all nodes that report a hold."""
    reporting = [node for node in nodes if node.has_fresh_status]
    held = list_held_nodes(nodes)
    generation = max((node.generation for node in reporting), default=0)
    for node in reporting:
        if node.stop and node.generation == generation:
            return node.stop._replace(held=tuple(sorted({*node.stop.held, *held})))
    if not held:
        return ServiceStop()
    # A node can be held although the release records no stop, if `stop` was interrupted.
    undrained = [node.node for node in reporting if not node.drained]
    drained = tuple(name for name in held if name not in undrained)
    return ServiceStop(undrained[0] if len(undrained) == 1 else "", drained, tuple(held))


def is_service_stopped(nodes: Sequence[NodeView]) -> bool:
    """Return whether `stop` holds the active node, or else all nodes that could become active."""
    held = list_held_nodes(nodes)
    active = [node for node in nodes if node.role == "active"]
    candidates = [node for node in nodes if node.has_fresh_status and not node.drained]
    return bool(held) and all(node.node in held for node in active or candidates)


def is_failover_held(nodes: Sequence[NodeView]) -> bool:
    """Return whether no standby can take over, and `start` would change that."""
    stop = find_stop(nodes)
    standbys = [node for node in nodes if node.has_fresh_status and node.role != "active"]
    blocked = {*list_held_nodes(nodes), *(node.node for node in standbys if node.drained)}
    awaits_start = any(node.node in (*stop.held, *stop.drained) for node in standbys)
    return awaits_start and all(node.node in blocked for node in standbys)


def describe_service_stop(nodes: Sequence[NodeView]) -> tuple[str, str]:
    """Return the headline and the remedy for a cluster in which `stop` is in effect."""
    resume = _prepend_version_of_start(nodes, f"When the data is ready, {RUN_START}")
    candidates = [node for node in nodes if node.has_fresh_status and not node.drained]
    holder = next((node for node in nodes if node.role == "active"), None)
    if holder and holder.backup and holder.backup.is_restore_unfinished:
        resume = f"Unless the restore is still running, repeat it, or {RUN_UNDO}"
    if holder and DISK_UNIT not in holder.failed_units:
        if others := [node.node for node in candidates if node is not holder]:
            risk = f"The data can move to {format_name_list(others)}"
            resume = f"{risk}. To prevent that, {RUN_STOP} {resume}"
        return _describe_units_of_holder(holder), resume

    if holder or candidates:
        cause = f"{candidates[0].reason.rstrip('.')}." if not holder else _describe_mount(holder)
        headline = f"{STOPPED_VERDICT} No node has the data at the moment. {cause}"
        return headline, f"Before you touch the data, {RUN_STOP} {resume}"
    lost_names = [node.node for node in nodes if not node.has_fresh_status]
    loss = f"{lost_names[0]} had the data, and is down or does not report."
    if len(lost_names) > 1:
        loss = f"{format_name_list(lost_names)} are down or do not report, and one had the data."
    remedy = f"To give another node the data without starting the service, {RUN_STOP} {resume}"
    return f"{loss} {STOPPED_VERDICT}", remedy


def advise_after_failed_start(nodes: Sequence[NodeView]) -> str:
    """Return what to do if the service does not run although `start` has lifted its hold."""
    advice = (
        f"Before you touch the data again, {RUN_STOP} When the cause is fixed, and also if the"
        f" service comes up by itself, {RUN_START}"
    )
    stop = find_stop(nodes)
    if stop.restore_id.startswith(RESTORE_STOP_PREFIX):
        advice += f" To bring back the data from before the restore, {RUN_UNDO}"
    if stop.canary:
        return advice  # The headline names the version that `start` has tried.
    return _prepend_version_of_start(nodes, advice)


def _prepend_version_of_start(nodes: Sequence[NodeView], advice: str) -> str:
    """Return advice that begins with the version that `start` will run, if that is in doubt."""
    stop = find_stop(nodes)
    if stop.version:
        return f"The service will start with version {escape_backticks(stop.version)}. {advice}"
    if choice := find_reported_version_choice(nodes, stop):
        return f"{describe_version_choice(choice)} {advice}"
    return advice


def _describe_mount(holder: NodeView) -> str:
    return f"{holder.node} could not mount the shared disk."


def _describe_units_of_holder(holder: NodeView) -> str:
    """Return which units are stopped on the node that has the data, or which run again."""
    if running := sorted(holder.server_units.difference(holder.stopped_units)):
        return (
            f"The service is stopped for work on its data. {holder.node} has the data, and a"
            f" command or a job has started {format_name_list(running)} there."
        )
    units = ", ".join(omit_service_check(holder.stopped_units))
    return f"{STOPPED_VERDICT} {holder.node} has the data, and does not run {units}."


def find_unfinished_stop(nodes: Sequence[NodeView]) -> list[Problem]:
    """Return a problem if the service may run, although a part of a stop is left."""
    active = next((node for node in nodes if node.role == "active"), None)
    if is_service_stopped(nodes):
        if active is None or active.reports_outage:
            return []
        message = (
            f"`stop` is in effect, but a command or a job has started the service on {active.node}"
        )
        remedy = f"To stop it again, {RUN_STOP} When the data is ready, {RUN_START}"
        return [Problem(Priority.WARNING, message, _prepend_version_of_start(nodes, remedy))]
    stop = find_stop(nodes)
    held = list_held_nodes(nodes)
    names = tuple(
        node.node
        for node in nodes
        if node.node in held or (node.drained and node.node in stop.drained)
    )
    if not names:
        return []
    message = f"On {NODE_NAMES_PLACEHOLDER}, the service is still stopped, and would not start"
    remedy = f"to end that, {RUN_START}"
    if choice := find_reported_version_choice(nodes, stop):
        remedy = f"{describe_version_choice(choice)} To end the stop, {RUN_START}"
    return [Problem(Priority.WARNING, message, remedy, names)]


def omit_effects_of_stop(nodes: Sequence[NodeView]) -> list[NodeView]:
    """Return the nodes without the reports that `stop` causes, or that `start` puts right."""
    stop = find_stop(nodes)
    is_stopped = is_service_stopped(nodes)
    if find_reported_version_choice(nodes, stop):
        # The remedy for the stop says how the rollout stands, without blaming either version.
        nodes = [replace(node, rollout_message=None) for node in nodes]
    return [
        _omit_effects_on_node(node, stop, is_stopped=is_stopped)
        if is_stopped or stop.affects(node.node)
        else node
        for node in nodes
    ]


def _omit_effects_on_node(node: NodeView, stop: ServiceStop, *, is_stopped: bool) -> NodeView:
    """Return the status of a node that awaits `start`, without the effects of the stop."""
    node = replace(node, stop=stop)
    warnings = [warning for warning in node.warnings if warning.code not in JOB_WARNING_CODES]
    if node.has_data_of_stop and not is_stopped:
        # `start` has lifted this node's hold, so its failures are news.
        remedy = READ_LOGS.format(node=node.node)
        warnings = [
            warning._replace(remedy=remedy) if warning.code == "last_start_failed" else warning
            for warning in warnings
        ]
    else:
        warnings = [warning for warning in warnings if warning.code not in HOLD_WARNING_CODES]
        node = replace(node, codes={**node.codes, "reason": {"code": node.reason_code}})
    if node.get_reason_fields("application_due").get("code") == "application_waits":
        node = replace(node, rollout_message=None)
    if node.get_reason_fields("updates").get("code") == "updates_wait":
        node = replace(node, os_update_message=None)
    return replace(node, drained=False, no_failover=None, warnings=tuple(warnings))
