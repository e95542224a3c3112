"""Decide which peers could take over from the active node. No election rule reads this."""

from agent.protocol.context import ClusterContext
from agent.protocol.marker import Marker, Markers
from agent.protocol.rank import LAST_TURN, Tier
from agent.protocol.rollout import RolloutState
from agent.rules.explain import format_node_outages
from agent.util.reason import Reason, parse_reason


def lacks_proven_version(context: ClusterContext, peer: Marker) -> bool:
    """Return whether this node's version of the service has passed a trial, but not a peer's."""
    if peer.rollout_step.state == RolloutState.ON_TRIAL:
        return False  # The peer has yet to hear the verdict.
    is_unproven = peer.rank.tier == Tier.LAST_RESORT and not peer.proven_version
    return is_unproven and bool(context.application.proven_version)


def find_takeover_obstacle(context: ClusterContext, heartbeats: Markers, name: str) -> str | None:
    """Return why a peer could not take over, for `status`, the metrics and the webhook alike."""
    peer = heartbeats[name]
    trial = context.software.failed_trial
    voters = [
        voter
        for voter, heartbeat in heartbeats.items()
        if voter not in peer.silent_peers and name not in heartbeat.silent_peers
    ]
    obstacle = None
    if trial and (name in trial.updated_nodes or peer.patch_level >= trial.due_at):
        obstacle = "the OS updates have failed their trial"
    elif name in context.stop.drained and name in context.drained:
        obstacle = "`stop` is in effect until you run `active-passive start`"
    elif peer.node_outage:
        obstacle = peer.node_outage.message
    elif peer.rank.tier >= Tier.UNFIT:
        obstacle = "the node is drained" if name in context.drained else "the node is not ready"
    elif peer.rank.last_active_term == LAST_TURN:
        obstacle = "the service was stopped manually"
    elif lacks_proven_version(context, peer):
        obstacle = "the installed version has not passed a trial"
    elif len(voters) < context.majority <= len(heartbeats):
        obstacle = "too few passive nodes are reachable"
    return obstacle


def list_successors(context: ClusterContext, heartbeats: Markers) -> list[str]:
    """Return the peers that could take over from this node."""
    return [name for name in heartbeats if not find_takeover_obstacle(context, heartbeats, name)]


def find_no_failover_reason(context: ClusterContext, heartbeats: Markers) -> Reason | None:
    """Return a warning unless the reachable peers form a majority and include a successor."""
    if len(heartbeats) < context.majority:
        unreachable_nodes = " and ".join(name for name in context.peers if name not in heartbeats)
        cause = f"{context.node_name} cannot reach {unreachable_nodes}"
    elif list_successors(context, heartbeats):
        return None
    else:
        obstacles = {
            name: parse_reason(find_takeover_obstacle(context, heartbeats, name))
            for name in sorted(heartbeats)
        }
        cause = format_node_outages(obstacles)
    return Reason("no_failover", f"The cluster might not survive another failure: {cause}")
