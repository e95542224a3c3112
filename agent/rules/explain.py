"""Explain to the operator why a node is active or passive, and why clients are not served."""

from collections.abc import Mapping
from typing import NamedTuple

from agent.protocol.context import ClusterContext
from agent.protocol.marker import Grant
from agent.protocol.rank import Tier
from agent.protocol.state import ElectionState, JobWait, RolePhase
from agent.rules.observation import CycleView
from agent.rules.role import Decision
from agent.util.reason import Reason, format_reason


class ActiveNode(NamedTuple):
    """A node that holds the active role. One that serves sorts after one that does not."""

    is_serving: bool
    name: str
    outage: Reason | None


def explain_role(context: ClusterContext, view: CycleView, decision: Decision) -> Reason:
    """Return one sentence for the operator that says why this node is active or passive."""
    node_name = context.node_name
    state = decision.state
    demotion_reason = decision.demotion_reason
    if state.role == RolePhase.STOPPING:
        if demotion_reason:
            message = f"{node_name} is stopping the service because {demotion_reason}"
        else:
            message = f"{node_name} is stopping the service"
        return Reason("stopping", message, cause=demotion_reason)
    if state.role == RolePhase.STARTING:
        seconds = view.observation.now_seconds - state.phase_since
        service = view.observation.service
        message = f"{node_name} was elected and is starting the service ({seconds:.0f} s so far)"
        return Reason("starting", message + service.message_suffix, **service.reason_fields)
    # A node that has just won the election has `serve_until` before its role is updated.
    if state.has_role or decision.serve_until is not None:
        return explain_active_role(context, decision)
    if demotion_reason:
        message = f"{node_name} stepped down because {demotion_reason}"
        return Reason("gave_up", message, cause=demotion_reason)
    if not decision.has_quorum:
        return explain_missing_quorum(context, view, decision)
    return explain_passive_role(context, view, decision)


def explain_active_role(context: ClusterContext, decision: Decision) -> Reason:
    """Return the reason shown for an active node, including any outage or pending handover."""
    node_name = context.node_name
    state = decision.state
    if state.node_outage:
        cause: Reason | None = state.node_outage
        message = f"{node_name} is active, but {state.node_outage}"
    elif state.rank.tier >= Tier.LAST_RESORT_ACTIVE:
        cause = decision.penalty_reason
        message = (
            f"{node_name} is active only until another node can take over,"
            f" because {decision.penalty_reason}"
        )
    elif context.service.units and not state.has_role:
        cause = None
        message = f"{node_name} was elected and is starting the service"
    else:
        cause = None
        message = f"{node_name} is active and has quorum"
    successor = decision.preferred_candidate
    wait = state.job_wait
    if successor and wait and (awaited_units := wait.jobs or wait.due_timers):
        message += describe_awaited_job(wait, successor)
        return Reason("active", message, cause=cause, job=awaited_units[0])
    return Reason("active", message, cause=cause)


def describe_awaited_job(wait: JobWait, successor: str) -> str:
    """Return the ending of a message that names the job that delays a handover."""
    move = f"the {'failback' if wait.is_failback else 'handover'} to {successor}"
    if wait.jobs:
        return f"; {move} is waiting for the job {wait.jobs[0]} to finish"
    return f"; {move} is waiting for the job of {wait.due_timers[0]}, which is about to be due"


def collect_visible_votes(state: ElectionState, view: CycleView) -> list[Grant]:
    """Return the unexpired votes of this node and of the peers that it sees."""
    local_vote = state.vote.to_grant(view.observation.now_seconds) if state.vote else None
    votes = [local_vote, *(marker.vote for marker in view.markers.values())]
    return [vote for vote in votes if vote]


def find_cluster_outage_reason(
    context: ClusterContext, state: ElectionState, view: CycleView, reason: Reason
) -> Reason | None:
    """Return why no node is serving clients, as far as this node knows, or None if one is.

    The status pages, the metrics and the notifications all use this one definition of an outage.

    `reason` explains why this node has its current role, for example "node1 has no quorum".
    """
    active_nodes = [
        ActiveNode(marker.is_serving, name, marker.node_outage)
        for name, marker in view.markers.items()
        if marker.is_active
    ]
    if state.has_role:
        is_serving = state.role == RolePhase.SERVING
        active_nodes.append(ActiveNode(is_serving, context.node_name, state.node_outage))
    # Prefer a node that serves to one that is starting or stopping. Names differ, so the comparison
    # never reaches the outages.
    active = max(active_nodes, default=None)
    if active and active.is_serving:
        if not active.outage:
            return None
        message = f"{active.name} is active, but {active.outage}"
        return Reason("unserved", message, cause=active.outage, node=active.name)
    # A peer may be voting for a node that this node cannot reach. Votes expire within seconds, so
    # that node is up. It is probably serving, so no outage is reported.
    candidates = {vote.candidate for vote in collect_visible_votes(state, view)}
    if candidates - {context.node_name, *view.markers}:
        return None
    # Nobody serves. Lead with the problem of the node that is trying to, or else with this node's
    # own `reason`, and then list the problems of the passive nodes.
    outages = {
        name: marker.node_outage for name, marker in view.markers.items() if not marker.is_active
    }
    cause = reason
    node = None
    summary = reason.message
    if active and active.outage:
        cause = active.outage
        node = active.name
        summary = f"{node} was elected, but {active.outage}"
    elif format_reason(state.node_outage) not in summary:  # People need not read it twice.
        outages[context.node_name] = state.node_outage
    if len(view.markers) + 1 < context.majority:
        message = f"No node is active, as far as {context.node_name} can see: {summary}"
    else:
        message = f"No node is active: {summary}"
    if details := format_node_outages(outages):
        message += f"; {details}"
    return Reason("nobody_active", message, cause=cause, node=node)


def format_node_outages(outages: Mapping[str, Reason | None]) -> str:
    """Describe the outages of several nodes in one line, grouping nodes with the same reason."""
    nodes_by_outage: dict[Reason, list[str]] = {}
    for name, outage in outages.items():
        if outage:
            nodes_by_outage.setdefault(outage, []).append(name)
    return "; ".join(
        f"on {' and '.join(names)}, {outage}" for outage, names in nodes_by_outage.items()
    )


def explain_passive_role(context: ClusterContext, view: CycleView, decision: Decision) -> Reason:
    """Return why this node is passive although it sees a majority of the cluster.

    The first of these that applies is reported: the node has lowered its own rank; it is the best
    candidate but lacks votes; votes are still promised to a former candidate; a peer is active; a
    peer ranks higher.
    """
    node_name = context.node_name
    active_node = next((name for name, marker in view.markers.items() if marker.is_active), None)
    if penalty_reason := decision.penalty_reason:
        message = f"{node_name} stays passive because {penalty_reason}"
        if active_node:
            message += f"; {describe_active_peer(view, active_node)}"
        return Reason("leaves_role", message, cause=penalty_reason, node=active_node)
    competing_votes = describe_competing_votes(context, view, decision)
    if decision.state.is_candidate:
        if competing_votes:
            message = f"{node_name} is a candidate and is waiting for {competing_votes}"
        else:
            message = f"{node_name} is a candidate and is waiting for the other nodes to vote"
        return Reason("waits_for_votes", message)
    if active_node:
        message = f"{node_name} is passive: {describe_active_peer(view, active_node)}"
        return Reason("passive", message, node=active_node)
    if better_node := decision.preferred_candidate:
        message = f"{node_name} is passive: {better_node} ranks higher in the election"
        return Reason("other_first", message, node=better_node)
    if competing_votes:
        message = f"{node_name} is passive and is waiting for {competing_votes}"
        return Reason("waits_for_votes", message)
    message = f"{node_name} is passive: another node ranks higher in the election"
    return Reason("other_first", message)


def describe_active_peer(view: CycleView, peer_name: str) -> str:
    """Describe what the peer that holds the active role is doing."""
    if view.markers[peer_name].is_serving:
        return f"{peer_name} is active"
    # A heartbeat does not say which of the two the peer is doing.
    return f"{peer_name} is starting or stopping the service"


def explain_missing_quorum(context: ClusterContext, view: CycleView, decision: Decision) -> Reason:
    """Return why this node has no quorum: it sees too few nodes, or some may not vote yet.

    A node abstains for a while after a boot (the vote holdoff), because it has forgotten its last
    vote. `view.markers` has the heartbeat of each peer that this node is in contact with.
    """
    node_name = context.node_name
    booted = [name for name, marker in view.markers.items() if marker.in_vote_holdoff]
    if decision.state.is_in_vote_holdoff(view.observation.now_seconds):
        booted.append(node_name)
    peer_count = len(view.markers)
    if peer_count + 1 >= context.majority:
        booted_nodes = " and ".join(booted)
        message = (
            f"{node_name} is waiting for quorum: {booted_nodes} just booted and cannot vote yet"
        )
        return Reason("just_booted", message)
    needed_count = context.majority - 1
    message = (
        f"{node_name} has no quorum: the node is in contact with {peer_count} of the other nodes"
        f" and needs {needed_count}"
    )
    return Reason("no_majority", message)


def describe_competing_votes(
    context: ClusterContext, view: CycleView, decision: Decision
) -> str | None:
    """Describe which other nodes hold votes that this node needs, or return None if none does.

    A vote binds its voter until it expires, or until the candidate gives it up. An active peer
    keeps renewing its votes, so it has to hand over. Any other node's votes are waited out.
    """
    votes = collect_visible_votes(decision.state, view)
    # After sorting, the dictionary keeps the longest remaining time of each candidate.
    remaining_seconds = dict(sorted((vote.candidate, vote.remaining_seconds) for vote in votes))
    remaining_seconds.pop(context.node_name, None)
    active_peers = {name for name, marker in view.markers.items() if marker.is_active}
    phrases = []
    for name, seconds in remaining_seconds.items():
        if name in active_peers:
            phrases.append(f"{name} to hand over the active role")
        else:
            phrases.append(f"the votes for {name} to expire ({seconds:.0f} s left)")
    return " and ".join(phrases) or None
