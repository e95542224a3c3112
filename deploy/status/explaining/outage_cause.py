"""Say why clients are not served, by choosing the most likely cause among the problems."""

from collections.abc import Sequence
from typing import NamedTuple

from agent.service.systemd import DISK_UNIT
from deploy.status.explaining.diagnosis import find_problems
from deploy.status.explaining.hints import (
    MAKE_ACTIVE,
    READ_LOGS,
    WATCH,
    capitalize,
    escape_backticks,
    find_remedy,
    wrap_node_commands,
)
from deploy.status.explaining.problem import Priority, Problem
from deploy.status.explaining.trial_notice import describe_trial
from deploy.status.explaining.turns import (
    describe_end_of_turn,
    describe_forgotten_stop,
    find_node_with_forgotten_stop,
)
from deploy.status.explaining.unfinished_stop import (
    RUN_START,
    advise_after_failed_start,
    describe_service_stop,
    find_stop,
    is_service_stopped,
)
from deploy.status.reading.fetch import ClusterEndpoints
from deploy.status.reading.node_view import NodeView

NOT_SERVED = "Clients are NOT served"
POSSIBLY_NOT_SERVED = "Clients might not be served"
DAMAGED_DATA_SECTION = "docs/troubleshoot.md#the-data-is-damaged"
AZURE_PROBE_SOURCE_IP = "168.63.129.16"
"""The source of Azure's health probes. A firewall that drops it does not affect our requests."""


class Outage(NamedTuple):
    """Why clients are not served."""

    summary: str
    remedy: str
    other_problems: list[Problem]  # The summary does not mention these.
    details: tuple[str, ...] = ()  # These lines of the cause precede the remedy.


def explain_outage(
    cluster: ClusterEndpoints, nodes: Sequence[NodeView], frontend_error: str
) -> Outage:
    """Return the headline and remedy for a cluster that seems to be down, and its other problems.

    The headline says whether clients are served, why not, and what the nodes are doing about it.
    `frontend_error` says why the load balancer does not reach the active node, or is empty.
    """
    problems = find_problems(cluster, nodes)
    has_worse_problem = not _has_quorum(nodes) or sum(node.passes_probe for node in nodes) > 1
    if is_service_stopped(nodes) and not has_worse_problem:
        return Outage(*describe_service_stop(nodes), problems)
    active = next((node for node in nodes if node.role == "active"), None)
    trial = describe_trial(nodes)
    if active and frontend_error and not active.reports_outage:
        cause, remedy = _explain_frontend_error(cluster, active, frontend_error)
        if successor := _find_successor_of_planned_move(active, nodes):
            cause = f"The service is moving from {active.node} to {successor.node}"
            remedy = f"To follow the move, {WATCH}"
        return Outage(_join_sentences(NOT_SERVED, trial, cause), remedy, problems)

    causes = _select_causes(problems, nodes, is_trial=bool(trial))
    messages = [cause.message for cause in causes]
    remedy = causes[0].remedy if causes else _find_remedy_in_outage_reports(nodes)
    if _is_outage_uncertain(nodes):
        summary = _join_sentences("It is unknown whether clients are served", *messages)
    elif active:
        # Clients may not need the unit that is down, such as a timer or a background worker.
        verdict = NOT_SERVED if frontend_error else POSSIBLY_NOT_SERVED
        # If no problem explains why the active node does not serve, quote the node itself.
        summary = _join_sentences(verdict, trial, *(messages or [active.outage or active.reason]))
    else:
        election = _describe_election(nodes, is_cause_known=bool(causes))
        summary = _join_sentences(NOT_SERVED, trial, *messages, escape_backticks(election))
        remedy = remedy or f"To follow the failover, {WATCH}"
    steps = [remedy, describe_end_of_turn(nodes), _suspect_damaged_data(nodes, causes)]

    others = [problem for problem in problems if problem not in causes]
    if find_stop(nodes).node:
        steps = [remedy, advise_after_failed_start(nodes) if _has_quorum(nodes) else ""]
        others = [problem for problem in others if RUN_START not in problem.remedy]
    elif _has_quorum(nodes) and (stopped := find_node_with_forgotten_stop(nodes)):
        # The screen may have no room for the other problems, so this one joins the remedy.
        switchover = MAKE_ACTIVE.format(node=stopped.node)
        steps = [step for step in steps if switchover not in step]
        steps.append(describe_forgotten_stop(stopped))
        others = [problem for problem in others if switchover not in problem.remedy]
    if causes and causes[0].priority == Priority.CLUSTER_FAULT:
        # The nodes' faults are then only consequences, and their remedies would not help.
        others = [problem for problem in others if problem.priority != Priority.NODE_FAULT]
    details = causes[0].details if causes else ()
    return Outage(summary, ". ".join(filter(None, steps)), others, details)


def _suspect_damaged_data(nodes: Sequence[NodeView], causes: list[Problem]) -> str:
    """Return where to read about damaged data if the service fails on every node, or else ""."""
    if causes and causes[0].priority < Priority.POSSIBLE_CAUSE:
        return ""  # A full disk or a lost quorum explains the failures.
    candidates = [node for node in nodes if node.has_fresh_status and not node.drained]
    if candidates and all(map(has_service_failed, candidates)):
        return f"If the data may be the cause, see {DAMAGED_DATA_SECTION}"
    return ""


def has_service_failed(node: NodeView) -> bool:
    """Return whether the service has failed on a node that could mount the shared disk."""
    if DISK_UNIT in node.failed_units:
        return False
    has_failed_before = node.has_failed_last_start or node.backoff_seconds
    return bool(node.failed_units or node.crashes or node.check_failure or has_failed_before)


def collect_recently_active_nodes(nodes: Sequence[NodeView]) -> set[str]:
    """Return the node that last served clients and those elected since, or nothing if unknown."""
    names = {name for node in nodes if node.has_fresh_status for name in node.recently_active or ()}
    if names:  # The reports may be a cycle behind.
        names.update(node.node for node in nodes if node.is_elected)
    return names


def _find_successor_of_planned_move(active: NodeView, nodes: Sequence[NodeView]) -> NodeView | None:
    """Return the node to which the active one, whose status lags behind, is handing over."""
    if "job" in active.get_reason_fields("reason"):
        return None  # The move is waiting for a job, so the service should still be reachable.
    for node in nodes:
        is_canary = node.get_reason_fields("application_due").get("code") == "application_on_trial"
        is_next = node.reason_code in ("waits_for_votes", "starting") or is_canary
        if is_next and node.can_take_over:
            return node
    return None


def _join_sentences(*sentences: str) -> str:
    """Join the sentences that are not empty, and end each with one period."""
    return " ".join(f"{sentence.rstrip('.')}." for sentence in sentences if sentence)


def _select_causes(
    problems: list[Problem], nodes: Sequence[NodeView], *, is_trial: bool
) -> list[Problem]:
    """Return the problems for the headline of an outage, given all problems in order of priority.

    The list has the most likely cause, if there is one. If that is a fault of the whole cluster,
    such as a full disk, the list also has the resulting failure of the service.
    """
    recent_names = collect_recently_active_nodes(nodes)

    def is_older(problem: Problem) -> bool:
        """Return whether a problem is only of nodes that have had no part in this outage."""
        if problem.priority == Priority.CLUSTER_FAULT or not (problem.nodes and recent_names):
            return False
        return recent_names.isdisjoint(problem.nodes)

    suspects = sorted((problem for problem in problems if problem.can_cause_outage), key=is_older)
    lost_contacts = [problem for problem in suspects if problem.priority == Priority.LOST_CONTACT]
    faults = [problem for problem in suspects if problem not in lost_contacts]
    active_names = {
        node.node for node in nodes if node.role == "active" or node.is_failing_its_turn
    }
    if active_names or (is_trial and _has_quorum(nodes)):
        # An active node has a quorum, so what is wrong with the other nodes does not stop it.
        # Nor is that why a trial has moved the service.
        suspects = [
            fault
            for fault in faults
            if fault.priority == Priority.CLUSTER_FAULT or active_names.intersection(fault.nodes)
        ]
    elif not _has_quorum(nodes):
        cluster_faults = [fault for fault in faults if fault.priority == Priority.CLUSTER_FAULT]
        suspects = lost_contacts or cluster_faults
    elif not any(node.can_take_over for node in nodes) and not _is_outage_uncertain(nodes):
        # The remaining nodes have a quorum, so their own faults matter more than a lost node.
        suspects = faults + lost_contacts
    elif not _is_outage_uncertain(nodes):
        # A node can take over, so an older problem has neither begun the outage nor prolongs it.
        suspects = [problem for problem in suspects if not is_older(problem)]
    if suspects and suspects[0].priority == Priority.CLUSTER_FAULT:
        failures = [problem for problem in suspects if problem.priority == Priority.NODE_FAULT]
        return [suspects[0], *failures[:1]]
    return suspects[:1]


def _find_remedy_in_outage_reports(nodes: Sequence[NodeView]) -> str:
    """Return a remedy for the cause that any node itself gives for the outage, or "".

    A node may blame another node, such as the one that is starting the service. The commands in
    the remedy are then for that node.
    """
    if data_node := find_stop(nodes).node:
        return capitalize(READ_LOGS.format(node=data_node))
    for node in nodes:
        outage_reason = node.get_reason_fields("outage")
        blamed_node = outage_reason.get("node", node.node)
        remedy = find_remedy(outage_reason, blamed_node)
        if remedy and node.has_fresh_status:
            return capitalize(wrap_node_commands(remedy, [blamed_node]))
    return ""


def _has_quorum(nodes: Sequence[NodeView]) -> bool:
    """Return whether a majority of the nodes has a valid status, and any of them has a quorum."""
    reporting = [node for node in nodes if node.role != "unknown"]
    is_connected = any(node.reason_code != "no_majority" for node in reporting)
    return len(reporting) > len(nodes) // 2 and is_connected


def _is_outage_uncertain(nodes: Sequence[NodeView]) -> bool:
    """Return whether clients may be served, although this computer cannot confirm it."""
    load_balancer_targets = [node for node in nodes if node.passes_probe]
    if len(load_balancer_targets) > 1:
        return True  # Clients are spread over several nodes, of which one may really serve them.
    if load_balancer_targets:
        return load_balancer_targets[0].role == "unknown"  # Its status says nothing credible.
    silent_nodes = {node.node for node in nodes if not node.responds_to_probe}
    if len(silent_nodes) == len(nodes):
        return True  # The fault may be in this computer's network.
    # A node that this computer cannot reach may still be reached and elected by its peers.
    return any(
        node.vote.candidate in silent_nodes and node.vote.candidate not in node.unreachable_peers
        for node in nodes
        if node.vote
    )


def _describe_election(nodes: Sequence[NodeView], *, is_cause_known: bool) -> str:
    """Return a sentence about the election of the next active node, or "" if none is needed.

    `is_cause_known` means that the headline already says why the outage began. Otherwise this
    sentence has to do so, and quotes a node's own account.
    """
    if not _has_quorum(nodes):
        return f"A quorum needs {len(nodes) // 2 + 1} of {len(nodes)} nodes in contact"
    if is_cause_known and not any(node.can_take_over for node in nodes):
        return ""  # The cause has ruled out all nodes, so no failover is coming.
    if is_cause_known and any(node.is_failing_its_turn for node in nodes):
        return ""  # The cause says how the start is going.
    for step in ("starting", "stopping", "just_booted"):  # The most advanced step comes first.
        for node in nodes:
            if node.reason_code == step:
                return node.reason
    if is_cause_known:
        return "" if find_stop(nodes).node else "A failover is in progress"
    reporting = [node for node in nodes if node.role != "unknown"]
    # A candidate knows best what the election is waiting for.
    candidates = [node for node in reporting if node.reason_code == "waits_for_votes"]
    reporter = (candidates or reporting)[0]
    return reporter.outage or reporter.reason


def _explain_frontend_error(
    cluster: ClusterEndpoints, active: NodeView, error: str
) -> tuple[str, str]:
    """Return a cause and a remedy if the active node is healthy, but clients do not reach it."""
    name = active.node
    delay_seconds = cluster.frontend_delay_seconds
    if active.serving_seconds is not None and active.serving_seconds <= delay_seconds:
        cause = f"{name} has just begun to serve, and clients need {delay_seconds} s to follow"
        return cause, f"To see when they do, {WATCH}"
    blocked = "clients"
    has_azure_load_balancer = not cluster.is_lab and not cluster.is_dns_frontend
    if has_azure_load_balancer:
        blocked += f" or the health probes from {AZURE_PROBE_SOURCE_IP}"
    remedy = (
        f"If this lasts for more than {delay_seconds} s, check that no firewall on {name} blocks"
        f" {blocked}, and that the service listens on all addresses: `ss -ltnp`"
    )
    if cluster.is_internal:
        # From elsewhere, the load balancer's private address leads nowhere or to another machine.
        remedy += ". The load balancer is internal, so run `status` from inside its virtual network"
    return f"{name} is active, but {error}", wrap_node_commands(remedy, [name])
