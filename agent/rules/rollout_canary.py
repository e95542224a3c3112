"""Choose the canary, the node that tries a new version first, and say when it may."""

from typing import NamedTuple

from agent.protocol.local_status import SoftwareStatus, UpdateKind
from agent.protocol.marker import Marker
from agent.protocol.rank import Tier
from agent.rules.ranking import is_role_held
from agent.rules.rollout_context import RolloutContext


class CanaryCost(NamedTuple):
    """The arguments against making a node the canary, the weightiest first. The lowest wins."""

    replaces_previous_canary: bool
    has_working_version_to_lose: bool
    # This cannot rule a node out, because the new version may be the repair.
    cannot_take_over: bool
    # This cannot rule a node out: a health check that queries the service fails on passive nodes.
    is_unhealthy: bool
    position_in_order: int  # The last node in the operator's order may be a small witness VM.


def is_declining_takeover(marker: Marker) -> bool:
    """Return whether a passive peer has a fault because of which it does not ask for votes."""
    return marker.rank.tier >= Tier.UNFIT and marker.node_outage is not None


def choose_canary(rollout: RolloutContext) -> str | None:
    """Return the best passive node to try a new version first, or None if none can."""
    if rollout.canary_of_start:
        return rollout.canary_of_start
    peers = rollout.eligible_peers
    order = rollout.cluster.order
    previous_canary = rollout.last_step.latest_node

    def compute_cost(name: str) -> CanaryCost:
        return CanaryCost(
            replaces_previous_canary=name != previous_canary,
            has_working_version_to_lose=bool(peers[name].proven_version),
            cannot_take_over=is_declining_takeover(peers[name]),
            is_unhealthy=peers[name].node_outage is not None,
            position_in_order=order.index(name),
        )

    return min(peers, key=compute_cost, default=None)


def find_rollout_blocker(rollout: RolloutContext, canary: str | None) -> str | None:
    """Return why the canary node may not install or try the new version yet, or None if it may."""
    if canary is None:
        return "no passive node can test the new version, because all are unreachable or drained"
    if rollout.is_in_maintenance:
        return "the cluster is in maintenance mode"
    if not are_peer_agents_up_to_date(rollout):
        return "the agent must be updated on all nodes first"
    marker = rollout.get_marker(canary)
    if marker and not marker.is_proven:
        return f"an agent or operating system update on {canary} is still in its trial period"
    return find_operator_hold(rollout, canary)


def find_operator_hold(rollout: RolloutContext, canary: str) -> str | None:
    """Return the operator's action that prevents the canary node from becoming active, or None."""
    if canary == rollout.canary_of_start:
        return None  # `start` moves the role by draining the active node, which overrides these.
    cluster = rollout.cluster
    if is_role_held(cluster, rollout.cycle_result.state, rollout.local_service):
        return "a unit of the service was stopped manually on the active node"
    preferred_node = cluster.preferred_node
    if preferred_node is not None and preferred_node != canary:
        return (
            f"a switchover to {preferred_node} is in effect; to end it, run"
            " `active-passive switchover off`"
        )
    return None


def are_peer_agents_up_to_date(rollout: RolloutContext) -> bool:
    """Return whether all reachable peers run the agent that a rollout requires.

    A release may contain both a new agent and a new version. The peers then get the agent
    first. The active node gets it later, after a handover, which may need the new version.
    """
    markers = rollout.reachable_peers.values()
    software = rollout.cluster.software
    if not is_agent_update_pending(software):
        return all(marker.build == software.build for marker in markers)
    return all(marker.is_proven and marker.build == rollout.release.build for marker in markers)


def is_agent_update_pending(software: SoftwareStatus) -> bool:
    """Return whether this node is waiting for its turn to install a new agent."""
    update = software.pending_update
    return update is not None and update.kind == UpdateKind.AGENT
