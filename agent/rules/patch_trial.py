"""Keep operating system updates away from the last node on which the service is known to work.

A node installs updates only while a peer has been serving for the trial period. For the last node,
that peer is an updated one. The waiting node judges the trial from its peers' heartbeats, so the
peers may run an older agent. See section 9 of docs/protocol.md.

The trial is suspended during a rollout of the service, and fails in these cases:

- An updated peer reports a failure of its service or of a health check that it did not have before.
- systemd restarts a unit on the updated active node.
- The updated active node has an outage or a lowered rank for the trial period.
- Updated peers lose the active role twice, other than by a planned move.

After a failed trial, the last node keeps its old packages and the active role, and no other node
starts the updates. `has_good_peer` and `track_outage` describe the exceptions to the wait.
"""

from agent.protocol.context import ClusterContext
from agent.protocol.local_status import UpdateKind
from agent.protocol.marker import Marker, Markers
from agent.protocol.patch_trial_record import (
    ActivePeer,
    PatchTrial,
    PatchTrialFailure,
    PeerCondition,
)
from agent.protocol.rank import Tier
from agent.protocol.rollout import VERSION_FAULT_CODES, VERSION_TRIAL_SECONDS
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.rules.update_order import find_rollout_node, is_peer_manually_stopped
from agent.service.failures import WORKER_ADVICE

MAX_ROLE_LOSSES = 2
"""A node may lose the role for an unrelated reason, so the updates get a second attempt."""


def classify_active_peer(heartbeat: Marker) -> PeerCondition:
    """Return the condition of the service on the active peer, according to its heartbeat."""
    if not heartbeat.is_serving:
        return PeerCondition.STARTING_OR_STOPPING
    if is_peer_manually_stopped(heartbeat):
        return PeerCondition.STOPPED
    # A heartbeat has no field for a failing health check. The peer only ranks itself as a last
    # resort in the election, or worse.
    is_poor_candidate = heartbeat.rank.tier >= Tier.LAST_RESORT_ACTIVE
    if heartbeat.node_outage or is_poor_candidate:
        return PeerCondition.IMPAIRED
    return PeerCondition.HEALTHY


def has_crashed_since(peer: ActivePeer, marker: Marker) -> bool:
    """Return whether systemd has restarted a unit on a peer since the peer began to serve."""
    if marker.term != peer.term or peer.restart_count is None or marker.restart_count is None:
        return False
    return marker.restart_count > peer.restart_count


def watch_active_peer(previous: ActivePeer | None, result: CycleResult) -> ActivePeer | None:
    """Return which peer is active and for how long it has been in its condition, or None.

    `previous` is the result for the previous election cycle. The time starts again when another
    peer is elected, when the peer's condition changes, and when its service crashes. The result
    also says whether that time has reached the trial period, after which updates may go on.
    """
    markers = result.view.markers
    now = result.view.observation.now_seconds
    marker = next((marker for marker in markers.values() if marker.is_active), None)
    if marker is None:
        # One lost heartbeat does not mean that the peer has stopped serving, so its time keeps
        # running. But it cannot pass the trial until it is heard from again.
        if previous and previous.name not in markers and not result.state.has_role:
            return previous._replace(has_lasted_trial_period=False)
        return None
    peer = ActivePeer(
        name=marker.sender,
        term=marker.term,
        condition=classify_active_peer(marker),
        since=now,
        patch_level=marker.patch_level,
        # During the start, a unit may exit until its database is up, for example.
        restart_count=marker.restart_count if marker.is_serving else None,
    )
    if previous is None or (previous.name, previous.term) != (peer.name, peer.term):
        return peer
    if peer.restart_count is None:  # Keep the last known count, to notice a crash later.
        peer = peer._replace(restart_count=previous.restart_count)
    if previous.condition != peer.condition or has_crashed_since(previous, marker):
        return peer
    has_lasted_trial_period = now - previous.since >= VERSION_TRIAL_SECONDS
    return peer._replace(since=previous.since, has_lasted_trial_period=has_lasted_trial_period)


def has_good_peer(context: ClusterContext, peer: ActivePeer | None, trial: PatchTrial) -> bool:
    """Return whether this node may install OS updates, because the active `peer` can go on serving.

    The peer's condition must have lasted for the trial period. To pass the trial, which an updated
    peer must, that condition has to be healthy.
    """
    pending = context.software.pending_update
    if not pending or not peer or not peer.has_lasted_trial_period or peer.name in context.drained:
        return False
    if peer.has_passed_trial:
        return True
    if peer.condition == PeerCondition.STARTING_OR_STOPPING:
        return False
    # The peer is impaired or manually stopped. That blocks this node only if OS updates may be the
    # cause: either the pending ones, or earlier ones that have failed their trial.
    has_pending_updates_installed = peer.patch_level >= int(pending.target)
    may_be_due_to_updates = has_pending_updates_installed or trial.failure is not None
    return not may_be_due_to_updates


def has_service_fault(marker: Marker) -> bool:
    """Return whether a heartbeat says that the sender's service or a health check has failed."""
    code = marker.outage_key.partition(" ")[0]
    if marker.is_active:
        return code == "service_failed"  # The other codes also occur during a normal start.
    # A start that timed out loses its code in the peer's state file.
    return bool(marker.node_outage) and code in ("", *VERSION_FAULT_CODES)


def has_lost_active_role(previous: ActivePeer, peer: ActivePeer | None, markers: Markers) -> bool:
    """Return whether a peer has just lost the active role other than by a planned handover."""
    if peer and peer.name == previous.name:
        return peer.term != previous.term
    marker = markers.get(previous.name)
    # A node that has crashed sends no heartbeat, and one that has failed ranks itself last.
    return marker is None or marker.rank.tier in (Tier.LAST_RESORT_ACTIVE, Tier.LAST_RESORT)


def find_trial_fault(
    trial: PatchTrial, previous: ActivePeer | None, peer: ActivePeer | None, markers: Markers
) -> str | None:
    """Return a message if the service has failed on a peer that has the new OS updates, or None.

    `previous` and `peer` are the active peer before and after this election cycle. `markers` are
    the peers' heartbeats.
    """
    for name in trial.peers_on_trial:
        marker = markers.get(name)
        if marker and has_service_fault(marker):
            return f"on {name}, {marker.node_outage}"
    if previous is None or previous.name not in trial.peers_on_trial:
        return None
    name = previous.name
    if trial.role_losses >= MAX_ROLE_LOSSES:  # This counts failovers away from updated peers.
        return f"{name} lost the active role before it had served for long enough"
    if name in markers and has_crashed_since(previous, markers[name]):
        return f"on {name}, a unit exited and was restarted; {WORKER_ADVICE}"
    # A peer that has lasted is the same node as `previous`, and has sent a heartbeat in this cycle.
    if peer and peer.has_lasted_trial_period and peer.condition == PeerCondition.IMPAIRED:
        return f"on {name}, {markers[name].node_outage or 'the service did not become healthy'}"
    return None


def track_outage(trial: PatchTrial, result: CycleResult, requested_at: int) -> PatchTrial:
    """Record whether this node has ended the outage during which the operator ran `patch`.

    In an outage, `patch` skips the trial, because there is no working service to protect. Once this
    node has served again, its packages are known to work, and the trial applies to it after all.
    The record is the time of the request, which identifies it, or 0 while the outage lasts.
    """
    state = result.state
    if state.has_role and state.node_outage:
        return trial._replace(ended_outage_at=0)
    if state.role == RolePhase.SERVING:
        return trial._replace(ended_outage_at=requested_at)
    return trial


def judge_patch_trial(
    trial: PatchTrial, previous: ActivePeer | None, peer: ActivePeer | None, result: CycleResult
) -> PatchTrial:
    """Update the record of whether the service works on the peers that have new OS updates.

    Only the last node with the old packages judges this. It keeps them if the returned trial has a
    `failure`. `previous` and `peer` are the active peer before and after this election cycle.
    """
    context = result.context
    markers = result.view.markers
    if peer and peer.has_passed_trial and peer.name not in context.drained:
        trial = trial._replace(failure=None)
    pending = context.software.pending_update
    if not pending or pending.kind != UpdateKind.OS_PATCH:
        return trial
    due_at = int(pending.target)  # This time identifies the round of updates.
    # The failure of a new version says nothing about the OS updates.
    if find_rollout_node(context):
        return trial._replace(peers_on_trial=(), role_losses=0)
    if trial.due_at != due_at:
        trial = trial._replace(due_at=due_at, peers_on_trial=(), role_losses=0)
    eligible = {name: marker for name, marker in markers.items() if name not in context.drained}
    if any(marker.patch_level < due_at for marker in eligible.values()):
        return trial  # Another node also has the old packages, so this one is not the last.

    # Only a peer that has been free of faults can show that a later fault is due to the updates.
    peers_on_trial = {name for name, marker in eligible.items() if not has_service_fault(marker)}
    peers_on_trial |= set(trial.peers_on_trial) - set(context.drained)
    trial = trial._replace(peers_on_trial=tuple(sorted(peers_on_trial)))
    if not context.software.awaits_trial:
        return trial  # This node's own updates are not held back, so there is nothing to decide.
    if (
        previous
        and previous.name in peers_on_trial
        and has_lost_active_role(previous, peer, markers)
    ):
        trial = trial._replace(role_losses=trial.role_losses + 1)
    if cause := find_trial_fault(trial, previous, peer, markers):
        updated_nodes = tuple(sorted(peers_on_trial.union(eligible)))
        return trial._replace(failure=PatchTrialFailure(due_at, cause, updated_nodes))
    return trial
