"""Recognize in the nodes' status that `stop` is in effect, and say what to do next."""

from collections.abc import Sequence

from agent.service.systemd import omit_service_check
from deploy.status.compat_0_14 import UNCERTAIN_STOP_ADVICE, infer_held_nodes
from deploy.status.hints import format_name_list
from deploy.status.node_view import NodeView
from deploy.status.problem import NODE_NAMES_PLACEHOLDER, Priority, Problem

STOPPED_VERDICT = "Clients are NOT served, because the service is stopped for work on its data."
RUN_START = "run `active-passive start`"
RUN_STOP = "run `active-passive stop`"


def list_held_nodes(nodes: Sequence[NodeView]) -> list[str]:
    """Return the nodes on which units stay stopped until the operator runs `start`."""
    reporting = [node for node in nodes if node.has_fresh_status]
    inferred = infer_held_nodes(reporting)
    stopped = [node for node in reporting if node.stopped_units]
    return [node.node for node in stopped if node.is_held or node.node in inferred]


def is_service_stopped(nodes: Sequence[NodeView]) -> bool:
    """Return whether `stop` holds the active node, or else all nodes that could become active."""
    held = list_held_nodes(nodes)
    active = [node for node in nodes if node.role == "active"]
    candidates = [node for node in nodes if node.has_fresh_status and not node.drained]
    return bool(held) and all(node.node in held for node in active or candidates)


def describe_service_stop(nodes: Sequence[NodeView]) -> tuple[str, str]:
    """Return the headline and the remedy for a cluster in which `stop` is in effect."""
    resume = f"When the data is ready, {RUN_START}"
    candidates = [node for node in nodes if node.has_fresh_status and not node.drained]
    holder = next((node for node in nodes if node.role == "active"), None)
    if holder:
        if others := [node.node for node in candidates if node is not holder]:
            risk = f"The data can move to {format_name_list(others)}"
            resume = f"{risk}. To prevent that, {RUN_STOP} {resume}"
        return _describe_units_of_holder(holder), resume

    if not any(node.is_held for node in nodes):
        resume = f"{resume} {UNCERTAIN_STOP_ADVICE}"
    if candidates:
        cause = f"No node has the data at the moment. {candidates[0].reason.rstrip('.')}."
        return f"{STOPPED_VERDICT} {cause}", f"Before you touch the data, {RUN_STOP} {resume}"
    lost_names = [node.node for node in nodes if not node.has_fresh_status]
    loss = f"{lost_names[0]} had the data, and is down or does not report."
    if len(lost_names) > 1:
        loss = f"{format_name_list(lost_names)} are down or do not report, and one had the data."
    remedy = f"To give another node the data without starting the service, {RUN_STOP} {resume}"
    return f"{loss} {STOPPED_VERDICT}", remedy


def _describe_units_of_holder(holder: NodeView) -> str:
    """Return which units are stopped on the node that has the data, or which run again."""
    if running := sorted(holder.server_units.difference(holder.stopped_units)):
        return (
            f"The service is stopped for work on its data. {holder.node} has the data, and an"
            f" operator has started {format_name_list(running)} there."
        )
    units = ", ".join(omit_service_check(holder.stopped_units))
    return f"{STOPPED_VERDICT} On {holder.node}, an operator stopped {units}."


def find_leftover_holds(nodes: Sequence[NodeView]) -> list[Problem]:
    """Return a problem if the service is held on only some nodes."""
    names = tuple(list_held_nodes(nodes))
    if not names or is_service_stopped(nodes):
        return []
    message = f"On {NODE_NAMES_PLACEHOLDER}, the service is still stopped, and would not start"
    return [Problem(Priority.WARNING, message, f"to end that, {RUN_START}", names)]


def omit_effects_of_stop(nodes: Sequence[NodeView]) -> list[NodeView]:
    """Return the nodes without the reports that `stop` causes, or that `start` puts right.

    The remedies for those reports, such as `undrain`, would undo only a part of the stop.
    """
    if not is_service_stopped(nodes):
        return list(nodes)
    codes = ("stopped_by_hand", "last_start_failed")
    return [
        node._replace(
            drained=False,
            no_failover=None,
            warnings=tuple(warning for warning in node.warnings if warning.code not in codes),
            codes={**node.codes, "reason": {"code": node.reason_code}},
        )
        for node in nodes
    ]
