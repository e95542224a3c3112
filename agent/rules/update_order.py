"""Which nodes hold a release, and who is next to get what is new (docs/protocol.md section 9)."""

from agent.protocol.context import (
    AGENT_UPDATE_REASON,
    ClusterContext,
    PendingUpdate,
    RolloutState,
    UpdateKind,
)
from agent.protocol.marker import Marker, Markers
from agent.protocol.rank import Tier
from agent.util.reason import Reason


def find_peer_with_newer_release(members: ClusterContext, markers: Markers) -> str | None:
    """A peer that holds a newer release than this node, or None."""
    return next((name for name, m in markers.items() if m.generation > members.generation), None)


def find_update_due_reason(
    members: ClusterContext, markers: Markers, *, is_active: bool
) -> Reason | None:
    """Return why this node updates next, or None if it has no update or others come first."""
    pending = members.local.pending_update
    if (
        not pending
        or members.local.on_trial
        or find_nodes_updating_first(members, markers, is_active=is_active)
    ):
        return None
    if pending.kind == UpdateKind.OS_PATCH and find_peer_with_newer_release(
        members, markers
    ):  # with another order, perhaps
        return None
    # This takes the node away. An operator may accept that nobody is active then.
    is_spared = pending.skipped_node not in (None, *markers)
    return pending.reason if len(markers) + is_spared >= members.majority else None


def find_nodes_updating_first(
    members: ClusterContext, markers: Markers, *, is_active: bool
) -> set[str]:
    """The nodes whose turn is before this node's, and is not over.

    Updates wait for agents and applications, and applications for agents. What a node has begun
    waits for none of them. So no two of these ever wait for each other.
    """
    kind, value, _, without = members.local.pending_update or PendingUpdate(
        UpdateKind.AGENT, "", AGENT_UPDATE_REASON
    )
    later = members.order[members.order.index(members.node_name) :]

    def is_before(name: str) -> bool:
        marker, is_drained = markers.get(name), name in members.drained
        if not marker:  # its updates may have broken it; on a drained one, an operator works
            return kind == UpdateKind.OS_PATCH and name != without and not is_drained
        if kind == UpdateKind.OS_PATCH and (
            marker.is_patching or not marker.is_proven or is_drained
        ):
            return marker.is_patching or not marker.is_proven
        theirs = (
            marker.build == value if kind == UpdateKind.AGENT else marker.patch_level >= int(value)
        )
        # Passive nodes are first, from the end of the order, and the active node is last.
        return not (theirs and marker.is_proven) and (
            is_active or (name in later and not marker.is_active)
        )

    if kind == UpdateKind.OS_PATCH_IN_PROGRESS:
        return set()
    step = members.local.rollout_step
    gets_application = kind == UpdateKind.OS_PATCH and step.state not in (
        RolloutState.NOT_STARTED,
        RolloutState.WAITING,
        RolloutState.FAILED,
    )
    return {*filter(is_before, members.peers)} | ({step.node} - {""} if gets_application else set())


def describe_update_blocker(members: ClusterContext, markers: Markers, *, is_active: bool) -> str:
    """Which node this one waits for, in words; "" if it is next."""
    names = find_nodes_updating_first(members, markers, is_active=is_active)
    if members.local.pending_update and len(markers) < members.majority:
        names |= {*members.peers} - markers.keys()  # without this node, the others are too few
    # One that is away or at it holds up all others; else the last in the order is next.
    well = {name for name, one in markers.items() if one.is_proven and not one.is_patching}
    first = sorted(names, key=lambda name: (name in well, -members.order.index(name)))[:1]
    is_away = any(name not in (members.node_name, *markers) for name in first)
    return "".join(first) + ", which does not answer" * is_away


def is_peer_manually_stopped(marker: Marker) -> bool:
    """Whether somebody has stopped the service of its sender, which is active and stays so."""
    serves = marker.is_active and marker.is_serving
    return serves and bool(marker.node_outage) and marker.rank.tier == Tier.STICKY


def is_preferred_node(members: ClusterContext, markers: Markers) -> bool:
    """Whether the operator prefers this node for now, or it should try its application."""
    tries = members.local.is_canary and not any(map(is_peer_manually_stopped, markers.values()))
    return (members.preferred_node or (tries and members.node_name)) == members.node_name
