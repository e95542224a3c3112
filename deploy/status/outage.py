"""Say why clients are not served, by choosing the most likely cause among the problems."""

from collections.abc import Sequence
from http import HTTPStatus
from typing import NamedTuple

from deploy.status.fetch import ClusterEndpoints
from deploy.status.hints import WATCH, capitalize, convert_node_commands, find_remedy
from deploy.status.node_view import NodeView
from deploy.status.problems import (
    Problem,
    Rank,
    describe_check_unit,
    find_problems,
    list_candidates,
)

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
    """Return the most likely cause of an outage, followed by what the cluster is doing about it."""
    problems = find_problems(cluster, nodes)
    active = next((node for node in nodes if node.role == "active"), None)
    if active and frontend_error:
        message = f"{active.node} is active, but {frontend_error}"
        causes = [Problem(Rank.CLUSTER, message, _advise_on_frontend(cluster, active.node))]
    else:
        causes = _select_causes(problems, nodes)
    sentences = [cause.message for cause in causes]
    remedy = causes[0].remedy if causes else _find_reported_remedy(nodes)
    if _may_be_served(nodes):
        verdict = "It is unknown whether clients are served"
    else:
        verdict = "Clients are NOT served"
        if not active and (progress := _describe_election(nodes, has_cause=bool(causes))):
            sentences.append(progress)
            remedy = remedy or f"To follow the failover, {WATCH}"
        elif active and not causes:
            sentences.append(describe_check_unit(active.outage or active.reason))
    summary = " ".join(f"{sentence.rstrip('.')}." for sentence in [verdict, *sentences])
    others = [problem for problem in problems if problem not in causes]
    if causes and causes[0].rank == Rank.CLUSTER and not frontend_error:
        others = [problem for problem in others if problem.rank != Rank.FAULT]
    return Outage(summary, remedy, others)


def _select_causes(problems: list[Problem], nodes: Sequence[NodeView]) -> list[Problem]:
    """Return the problem that best explains an outage, with its consequence if that is certain."""
    suspects = [problem for problem in problems if problem.rank <= Rank.FAULT]
    active = {node.node for node in nodes if node.role == "active"}
    if not active and not _has_quorum(nodes):
        return [problem for problem in suspects if problem.rank == Rank.CONTACT][:1]
    if active:
        suspects = [
            problem
            for problem in suspects
            if problem.rank == Rank.CLUSTER
            or (problem.rank != Rank.CONTACT and active.intersection(problem.nodes))
        ]
    elif not list_candidates(nodes) and not _may_be_served(nodes):
        # The remaining nodes would serve if they could, so a lost node is not the cause.
        suspects.sort(key=lambda problem: problem.rank == Rank.CONTACT)
    if suspects and suspects[0].rank == Rank.CLUSTER:
        return [suspects[0], *[problem for problem in suspects if problem.rank == Rank.FAULT][:1]]
    return suspects[:1]


def _find_reported_remedy(nodes: Sequence[NodeView]) -> str:
    """Return the remedy for an outage that only the nodes' own summaries describe, or ""."""
    for node in nodes:
        outage = node.get_reason_fields("outage")
        name = outage.get("node", node.node)
        if node.is_current and (remedy := find_remedy(outage, name)):
            return capitalize(convert_node_commands(remedy, [name]))
    return ""


def _has_quorum(nodes: Sequence[NodeView]) -> bool:
    """Return whether a majority of the nodes reports, and any of them is in contact with one."""
    reporting = [node for node in nodes if node.role != "unknown"]
    is_connected = any(node.reason_code != "no_majority" for node in reporting)
    return len(reporting) > len(nodes) // 2 and is_connected


def _may_be_served(nodes: Sequence[NodeView]) -> bool:
    """Return whether a node that this computer cannot vouch for may be serving clients."""
    passing = [node for node in nodes if node.probe_code == HTTPStatus.OK]
    if passing:
        return len(passing) > 1 or passing[0].role == "unknown"
    silent = {node.node for node in nodes if node.probe_code is None}
    return len(silent) == len(nodes) or any(
        node.vote.candidate in silent and node.vote.candidate not in node.unreachable_peers
        for node in nodes
        if node.vote
    )


def _describe_election(nodes: Sequence[NodeView], *, has_cause: bool) -> str:
    """Say why no node has been elected or how far it has got, or return "" if a cause says it."""
    if not _has_quorum(nodes):
        return f"A quorum needs {len(nodes) // 2 + 1} of {len(nodes)} nodes in contact"
    candidates = list_candidates(nodes)
    if has_cause and not candidates:
        return ""
    for code in ("starting", "stopping", "just_booted"):
        for node in nodes:
            if node.reason_code == code:
                return describe_check_unit(node.reason)
    if has_cause:
        return "A failover is in progress"
    reporting = [node for node in nodes if node.role != "unknown"]
    reporter = min(reporting, key=lambda node: node.reason_code != "waits_for_votes")
    return describe_check_unit(reporter.outage or reporter.reason)


def _advise_on_frontend(cluster: ClusterEndpoints, active: str) -> str:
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
