"""Decide the order in which nodes take a new agent or operating system updates.

See section 9 of docs/protocol.md.

A drained node does not hold up operating system updates. The other nodes skip it, and it installs
the updates later. They also skip it if it was drained during its own update and is unreachable, so
with five or more nodes, two updates can overlap. A majority always remains.

When several kinds of update are pending, they are applied in this order:

1. A reboot that finishes operating system updates. It needs a majority without this node.
2. A new agent, new node files or new settings. They need that majority too, and wait for the nodes
   that come earlier in the update order.
3. A new version of the service. It needs another reachable node, and waits until all other
   reachable nodes have the updates of 2.
4. Operating system updates. They wait for any node that is busy with one of the updates above. They
   need all nodes, because an unreachable node may have been broken by the same updates.

If nothing fails, all pending updates finish within ten minutes per node. This estimate assumes that
the installation of the service takes one minute, and that operating system updates take three.
Within two minutes after the last update, the most preferred healthy node is active again.
"""

from agent.protocol.context import ClusterContext
from agent.protocol.local_status import AGENT_UPDATE_REASON, PendingUpdate, UpdateKind
from agent.protocol.marker import Marker, Markers
from agent.protocol.rank import Tier
from agent.protocol.rollout import TRIAL_STATES, RolloutState
from agent.util.reason import Reason


def find_peer_with_newer_release(context: ClusterContext, markers: Markers) -> str | None:
    """Return the name of a peer that has a newer release than this node, or None."""
    return next(
        (name for name, marker in markers.items() if marker.generation > context.generation), None
    )


def find_update_due_reason(
    context: ClusterContext, markers: Markers, *, is_active: bool
) -> Reason | None:
    """Return the reason for a pending agent or OS update if it is this node's turn, or else None.

    Nodes update one at a time. A node whose last update is still on trial, and so may be rolled
    back, begins no other.
    """
    pending = context.software.pending_update
    if (
        not pending
        or context.software.on_trial
        or find_nodes_updating_first(context, markers, is_active=is_active)
    ):
        return None
    # The newer release may change the order in which the nodes are patched.
    if pending.kind == UpdateKind.OS_PATCH and find_peer_with_newer_release(context, markers):
        return None
    # The other nodes must form a majority while this one is down. An absent node that the operator
    # chose to skip is counted as well, at the price that no node may be active meanwhile.
    remaining_nodes = len(markers)
    if pending.skipped_node is not None and pending.skipped_node not in markers:
        remaining_nodes += 1
    return pending.reason if remaining_nodes >= context.majority else None


def is_update_waiting_for_data(context: ClusterContext) -> bool:
    """Return whether this node, if it is active, puts off its update because of unlisted data.

    The update stays pending. A rollout then waits only for the agents of the passive nodes, so a
    version that lists the data can end this wait. An OS update that has begun does not wait, since
    it would hide a pending agent update from that rollout.
    """
    pending = context.software.pending_update
    has_begun = pending is not None and pending.kind == UpdateKind.OS_PATCH_IN_PROGRESS
    return context.service.has_unlisted_data and not has_begun


def find_nodes_updating_first(
    context: ClusterContext, markers: Markers, *, is_active: bool
) -> set[str]:
    """Return the nodes that must finish updating before this node may begin its own update.

    `markers` has the heartbeat of each reachable peer. A peer is "proven" once it has shown that it
    works after its last update.

    OS patches wait for agent updates and rollouts, and rollouts wait for agent updates.
    An update that has begun waits for nothing. These dependencies have no cycle, so they cannot
    deadlock.
    """
    pending = context.software.pending_update
    if pending is None:
        # Nothing is pending, so answer who would go first if a new agent were published now.
        pending = PendingUpdate(UpdateKind.AGENT, "", AGENT_UPDATE_REASON)
    is_os_patch = pending.kind == UpdateKind.OS_PATCH
    # These are this node and all nodes that are less preferred.
    nodes_from_here = context.order[context.order.index(context.node_name) :]

    def must_wait_for(name: str) -> bool:
        """Return whether this node's update has to wait for the named peer.

        The peer's marker is its heartbeat, and is missing if the peer is unreachable. The peer is
        "proven" once it has shown that it works after its last update.
        """
        marker = markers.get(name)
        is_drained = name in context.drained
        if not marker:
            # An absent node may have been broken by its patches, so OS patches wait for it. They do
            # not if the node is drained, or if the operator has asked to skip it.
            return is_os_patch and name != pending.skipped_node and not is_drained
        is_updating = marker.is_patching or not marker.is_proven
        # OS patches wait for any peer that is in mid-update, but not for an idle, drained one.
        if is_os_patch and (is_updating or is_drained):
            return is_updating
        # A failure on any node stops the round, even for a node that is undrained later.
        if is_os_patch and marker.patch_failed and marker.patch_level < int(pending.target):
            return True
        # `target` is the new agent's build ID, or the time at which the OS patches became due.
        if pending.kind == UpdateKind.AGENT:
            has_update = marker.build == pending.target
        else:
            has_update = marker.patch_level >= int(pending.target)
        # Passive nodes go first, the least preferred one before the others. The active node goes
        # last. `is_active` is about this node. `nodes_from_here` are this node and the less
        # preferred ones.
        goes_first = is_active or (name in nodes_from_here and not marker.is_active)
        # Wait for a peer that goes first until it has the update and works with it.
        return not (has_update and marker.is_proven) and goes_first

    if pending.kind == UpdateKind.OS_PATCH_IN_PROGRESS:
        return set()
    names = {name for name in context.peers if must_wait_for(name)}
    if is_os_patch and (rollout_node := find_rollout_node(context)):
        names.add(rollout_node)
    return names


def find_rollout_node(context: ClusterContext) -> str | None:
    """Return the node that is installing or trying a new version, or None."""
    step = context.application.rollout_step
    idle_states = (RolloutState.NOT_STARTED, RolloutState.WAITING, RolloutState.FAILED)
    return None if step.state in idle_states else step.node


def describe_update_blocker(
    context: ClusterContext, markers: Markers, *, is_active: bool
) -> str | None:
    """Describe the node that holds up this node's agent or OS update, or return None if none does.

    Nodes update one at a time, so several may be ahead of this one. The result is the node whose
    turn it is. `markers` has the heartbeat of each reachable peer.
    """
    names = find_nodes_updating_first(context, markers, is_active=is_active)
    if context.software.pending_update and len(markers) < context.majority:
        # The absent peers block the update, because the rest is no majority without this node.
        names |= set(context.peers) - markers.keys()
    if not names:
        return None
    # A peer is idle if it is not patching, and its last update has passed its trial (is proven).
    idle = {name for name, marker in markers.items() if marker.is_proven and not marker.is_patching}
    # An absent or updating node holds up all others. Among idle nodes, the least preferred goes
    # first.
    blocker = min(names, key=lambda name: (name in idle, -context.order.index(name)))
    # This node is the blocker if its OS patches wait for its own rollout.
    if blocker == context.node_name or blocker in markers:
        return blocker
    return f"{blocker}, which is unreachable"


def is_peer_manually_stopped(marker: Marker) -> bool:
    """Return whether a heartbeat comes from an active node whose service an operator stopped.

    No field says so directly. Such a node reports an outage, yet claims the `STICKY` rank to keep
    the role, whereas a failure would have lowered its rank.
    """
    serves = marker.is_active and marker.is_serving
    return serves and bool(marker.node_outage) and marker.rank.tier == Tier.STICKY


def is_preferred_node(context: ClusterContext, markers: Markers) -> bool:
    """Return whether a switchover, a rollout or a failed OS update wants this node to be active."""
    if context.preferred_node:
        return context.preferred_node == context.node_name
    # The service must not start here while an operator has stopped it on a peer.
    if any(map(is_peer_manually_stopped, markers.values())):
        return False
    if context.application.is_canary:
        return True
    # A new version of the service may be what the updated nodes need, so it gets its trial.
    rollout_state = context.application.rollout_step.state
    has_canary = rollout_state in TRIAL_STATES
    return context.software.has_last_good_packages and not has_canary
