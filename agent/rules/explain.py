"""The reason that `status` shows for a node."""

from collections.abc import Mapping
from typing import NamedTuple

from agent.protocol.context import ClusterContext
from agent.protocol.rank import Tier
from agent.protocol.state import ElectionState, RolePhase
from agent.rules.observation import CycleView
from agent.rules.role import Decision
from agent.util.reason import Reason, format_reason


class ActiveNode(NamedTuple):
    """A node that holds the active role. One that serves sorts after one that does not."""

    is_serving: bool
    name: str
    outage: Reason | None


def explain_role(members: ClusterContext, view: CycleView, decision: Decision) -> Reason:
    """Why this node is active or passive, in one sentence."""
    me, state, ended = members.node_name, decision.state, decision.demotion_reason
    if state.role == RolePhase.STOPPING:
        why = f"{me} is stopping its service{f': {ended}' if ended else ''}"
        return Reason("stopping", why, cause=ended)
    if state.role == RolePhase.STARTING:
        seconds, service = (
            view.observation.now_seconds - state.phase_since,
            view.observation.service,
        )
        why = f"{me} has the votes of a majority, and starts its service since {seconds:.0f} s"
        return Reason("starting", why + service.message_suffix, **service.reason_fields)
    if state.has_role or decision.serve_until is not None:
        why, defers = (
            f"{me} has the votes of a majority",
            state.rank.tier >= Tier.LAST_RESORT_ACTIVE,
        )
        if state.node_outage:
            why += f", but {state.node_outage}"
        elif defers:
            why += f", and serves until another node can: {format_reason(decision.penalty_reason)}"
        if decision.preferred_candidate and (job := view.observation.service.running_job):
            why += f"; it hands over to {decision.preferred_candidate} once {job} has ended"
        return Reason(
            "active", why, cause=state.node_outage or (decision.penalty_reason if defers else None)
        )
    if ended:
        return Reason("gave_up", f"{me} gave the role up: {ended}", cause=ended)
    if not decision.has_quorum:
        return explain_missing_quorum(members, view, decision)
    return explain_passive_role(members, view, decision)


def find_cluster_outage_reason(
    members: ClusterContext, state: ElectionState, view: CycleView, reason: Reason
) -> Reason | None:
    """Why clients get nothing, None if they get what they want, as far as this node knows.

    All that people are told about the cluster asks this: pages, metrics and messages.
    """
    active_nodes = [
        ActiveNode(marker.is_serving, name, marker.node_outage)
        for name, marker in view.markers.items()
        if marker.is_active
    ]
    if state.has_role:
        is_serving = state.role == RolePhase.SERVING
        active_nodes.append(ActiveNode(is_serving, members.node_name, state.node_outage))
    # Names differ, so the comparison never reaches the outages.
    active = max(active_nodes, default=None)
    if active and active.is_serving:
        if not active.outage:
            return None
        message = f"{active.name} is active, but {active.outage}"
        return Reason("unserved", message, cause=active.outage, node=active.name)
    own = state.vote and state.vote.to_grant(view.observation.now_seconds)
    votes = {vote.candidate for vote in (own, *(m.vote for m in view.markers.values())) if vote}
    if votes - {
        members.node_name,
        *view.markers,
    }:  # out of sight, but there: votes expire in seconds
        return None
    failed = {name: one.node_outage for name, one in view.markers.items() if not one.is_active}
    cause = reason
    node = None
    summary = reason.message
    if active and active.outage:
        cause = active.outage
        node = active.name
        summary = f"{node} tries, but {cause}"
    elif format_reason(state.node_outage) not in summary:  # People need not read it twice.
        failed[members.node_name] = state.node_outage
    seen = (
        ""
        if len(view.markers) + 1 >= members.majority
        else f", as far as {members.node_name} can see"
    )
    why = "; ".join(
        filter(None, [f"Nobody is active{seen}: {summary}", format_node_outages(failed)])
    )
    return Reason("nobody_active", why, cause=cause, node=node)


def format_node_outages(outages: Mapping[str, Reason | None]) -> str:
    """What has failed, and on which nodes."""
    names = {outage: [n for n in outages if outages[n] == outage] for outage in outages.values()}
    return "; ".join(f"on {' and '.join(names[one])} {one}" for one in names if one)


def explain_passive_role(members: ClusterContext, view: CycleView, decision: Decision) -> Reason:
    """What a passive node waits for, or leaves the role to, if it sees a majority."""
    me = members.node_name
    active = next((name for name, marker in view.markers.items() if marker.is_active), None)
    if decision.penalty_reason:
        serves = f"; {active} is active" if active else ""
        why = f"{me} leaves the role to others: {decision.penalty_reason}{serves}"
        return Reason("leaves_role", why, cause=decision.penalty_reason, node=active)
    waits = describe_competing_votes(members, view, decision)
    if decision.state.is_candidate:
        what = waits or "votes: they are on the way"
        return Reason("waits_for_votes", f"{me} comes first, and waits for {what}")
    if waits and not (active or decision.preferred_candidate):
        return Reason("waits_for_votes", f"{me} is passive, and waits for {waits}")
    if active:
        return Reason("passive", f"{me} is passive: {active} is active", node=active)
    first = decision.preferred_candidate or "another node"
    return Reason(
        "other_first", f"{me} is passive: {first} comes first", node=decision.preferred_candidate
    )


def explain_missing_quorum(members: ClusterContext, view: CycleView, decision: Decision) -> Reason:
    """Which nodes it lacks for a majority."""
    holding = [name for name, marker in view.markers.items() if marker.in_vote_holdoff]
    holding += (
        [members.node_name]
        if decision.state.is_in_vote_holdoff(view.observation.now_seconds)
        else []
    )
    if len(view.markers) + 1 >= members.majority:
        why = f"{members.node_name} waits: {', '.join(holding)} just booted, and may not vote yet"
        return Reason("just_booted", why)
    count, needed = len(view.markers), members.majority - 1
    why = f"{members.node_name} sees no majority: {count} of the other nodes, and it needs {needed}"
    return Reason("no_majority", why)


def describe_competing_votes(members: ClusterContext, view: CycleView, decision: Decision) -> str:
    """Which other candidates have the votes that this node needs, and for how long, or ""."""
    own = decision.state.vote and decision.state.vote.to_grant(view.observation.now_seconds)
    shown = [own, *(marker.vote for marker in view.markers.values())]
    votes = [(vote.candidate, vote.remaining_seconds) for vote in shown if vote]
    longest = {
        name: left_seconds for name, left_seconds in sorted(votes) if name != members.node_name
    }
    active = {name for name, marker in view.markers.items() if marker.is_active}
    return " and ".join(
        f"{name} to hand over" if name in active else f"{name}'s votes to expire, {seconds:.0f} s"
        for name, seconds in longest.items()
    )
