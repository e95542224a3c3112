"""Say why clients are not served, by choosing the most likely cause among the problems."""

from collections.abc import Sequence
from http import HTTPStatus
from typing import NamedTuple

from deploy.status.fetch import ClusterEndpoints
from deploy.status.hints import WATCH, capitalize, convert_node_commands, find_remedy
from deploy.status.node_view import NodeView
from deploy.status.problem import Priority, Problem
from deploy.status.problems import find_problems, hide_check_unit

AZURE_PROBE_SOURCE_IP = "168.63.129.16"
"""The source of Azure's health probes. A firewall that drops it does not affect our requests."""


class Outage(NamedTuple):
    """Why clients are not served."""

    summary: str
    remedy: str
    other_problems: list[Problem]  # The summary does not mention these.


def explain_outage(
    cluster: ClusterEndpoints, nodes: Sequence[NodeView], frontend_error: str
) -> Outage:
    """Return the most likely cause of an outage, followed by what the cluster is doing about it.

    `frontend_error` says why clients do not reach a healthy active node, or is empty.
    """
    problems = find_problems(cluster, nodes)
    active = next((node for node in nodes if node.role == "active"), None)
    if active and frontend_error:
        summary = (
            f"Clients are NOT served. {active.node} is active, but {frontend_error.rstrip('.')}."
        )
        return Outage(summary, _describe_frontend_remedy(cluster, active.node), problems)

    causes = _select_causes(problems, nodes)
    is_certain = not _may_be_served(nodes)
    sentences = [
        "Clients are NOT served" if is_certain else "It is unknown whether clients are served"
    ]
    sentences += [cause.message for cause in causes]
    remedy = causes[0].remedy if causes else _find_reported_remedy(nodes)
    if is_certain and active and not causes:
        sentences.append(hide_check_unit(active.outage or active.reason))
    if (
        is_certain
        and not active
        and (election := _describe_election(nodes, has_cause=bool(causes)))
    ):
        sentences.append(election)
        remedy = remedy or f"To follow the failover, {WATCH}"

    others = [problem for problem in problems if problem not in causes]
    if causes and causes[0].priority == Priority.CLUSTER_FAULT:
        # The nodes' faults are then only consequences, and their remedies would not help.
        others = [problem for problem in others if problem.priority != Priority.NODE_FAULT]
    summary = " ".join(f"{sentence.rstrip('.')}." for sentence in sentences)
    return Outage(summary, remedy, others)


def _select_causes(problems: list[Problem], nodes: Sequence[NodeView]) -> list[Problem]:
    """Return the problem that best explains an outage, if any. `problems` are in order of priority.

    A fault of the whole cluster, such as a full disk, is followed by the failure that it caused.
    """
    suspects = [problem for problem in problems if problem.can_cause_outage]
    active_names = {node.node for node in nodes if node.role == "active"}
    if active_names:
        suspects = [problem for problem in suspects if _can_stop_active_node(problem, active_names)]
    elif not _has_quorum(nodes):
        suspects = [problem for problem in suspects if problem.priority == Priority.LOST_CONTACT]
    elif not any(node.can_take_over for node in nodes) and not _may_be_served(nodes):
        # The remaining nodes would serve if they could, so a lost node is the least likely cause.
        suspects.sort(key=lambda problem: problem.priority == Priority.LOST_CONTACT)
    if suspects and suspects[0].priority == Priority.CLUSTER_FAULT:
        failures = [problem for problem in suspects if problem.priority == Priority.NODE_FAULT]
        return [suspects[0], *failures[:1]]
    return suspects[:1]


def _can_stop_active_node(problem: Problem, active_names: set[str]) -> bool:
    """Return whether a problem can explain why a node that is active does not serve clients."""
    if problem.priority == Priority.LOST_CONTACT:
        return False  # An active node has a quorum.
    return problem.priority == Priority.CLUSTER_FAULT or not active_names.isdisjoint(problem.nodes)


def _find_reported_remedy(nodes: Sequence[NodeView]) -> str:
    """Return the remedy for the reason code in the `outage` field of any node's status, or ""."""
    for node in nodes:
        outage = node.get_reason_fields("outage")
        name = outage.get("node", node.node)
        if node.is_current and (remedy := find_remedy(outage, name)):
            return capitalize(convert_node_commands(remedy, [name]))
    return ""


def _has_quorum(nodes: Sequence[NodeView]) -> bool:
    """Return whether a majority of the nodes has a valid status, and any of them has a quorum."""
    reporting = [node for node in nodes if node.role != "unknown"]
    is_connected = any(node.reason_code != "no_majority" for node in reporting)
    return len(reporting) > len(nodes) // 2 and is_connected


def _may_be_served(nodes: Sequence[NodeView]) -> bool:
    """Return whether a node without a valid status may be active and serving clients."""
    passing = [node for node in nodes if node.probe_code == HTTPStatus.OK]
    if passing:
        return len(passing) > 1 or passing[0].role == "unknown"
    silent = {node.node for node in nodes if node.probe_code is None}
    if len(silent) == len(nodes):
        return True
    # A node that this computer cannot reach may still be reached and elected by its peers.
    return any(
        node.vote.candidate in silent and node.vote.candidate not in node.unreachable_peers
        for node in nodes
        if node.vote
    )


def _describe_election(nodes: Sequence[NodeView], *, has_cause: bool) -> str:
    """Return how far the election has got while no node is active, or "" if no node can win it.

    `has_cause` means that the operator has already been told why the outage began.
    """
    if not _has_quorum(nodes):
        return f"A quorum needs {len(nodes) // 2 + 1} of {len(nodes)} nodes in contact"
    if has_cause and not any(node.can_take_over for node in nodes):
        return ""
    for code in ("starting", "stopping", "just_booted"):
        for node in nodes:
            if node.reason_code == code:
                return hide_check_unit(node.reason)
    if has_cause:
        return "A failover is in progress"
    reporting = [node for node in nodes if node.role != "unknown"]
    # A candidate knows best what the election is waiting for.
    candidates = [node for node in reporting if node.reason_code == "waits_for_votes"]
    reporter = (candidates or reporting)[0]
    return hide_check_unit(reporter.outage or reporter.reason)


def _describe_frontend_remedy(cluster: ClusterEndpoints, active: str) -> str:
    """Return what to do if the active node is healthy, but clients do not reach it."""
    remedy = f"This is normal for {cluster.frontend_delay_seconds} s after a failover."
    if cluster.is_internal:
        # Outside the virtual network, its private address may belong to another machine.
        remedy += " The load balancer is internal, so run `status` from inside its virtual network."
    blocked = "clients"
    if not cluster.is_lab and not cluster.is_dns_frontend:
        blocked += f" or the health probes from {AZURE_PROBE_SOURCE_IP}"
    remedy += (
        f" If it lasts, check that no firewall on {active} blocks {blocked}, and that the service"
        " listens on all addresses: `ss -ltnp`"
    )
    return convert_node_commands(remedy, [active])
