"""Warn that a failback or an update waits, because it would leave the node's data behind."""

from collections.abc import Iterator

from agent.protocol.rank import Tier
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.rules.ranking import compute_rank
from agent.rules.update_order import find_rollout_node
from agent.runtime.feature import Feature
from agent.util.node_warning import PUBLISH_COMMAND, NodeWarning


def describe_waiting_move(result: CycleResult) -> NodeWarning | None:
    """Return a warning if only its unlisted data keeps this node from handing over, or None."""
    context, state = result.context, result.state
    is_keeping_role = state.role == RolePhase.SERVING and state.rank.tier <= Tier.STICKY
    # A rollout is about to move the service, and its version probably lists the data.
    if not (context.service.has_unlisted_data and is_keeping_role) or find_rollout_node(context):
        return None
    without_data = context._replace(service=context.service._replace(has_unlisted_data=False))
    rank, penalty = compute_rank(without_data, state, result.view)
    peers = [(marker.rank, name) for name, marker in result.view.markers.items()]
    best_rank, successor = min([(rank, context.node_name), *peers])
    if successor == context.node_name or best_rank.tier != Tier.NORMAL:
        return None
    move = "the node's update" if penalty.reason else f"the failback to {successor}"
    return NodeWarning(
        "move_waits_for_data",
        f"{move} is waiting, because it would move the service away from data on the node's own"
        " disk",
        f"list the directories that `active-passive status` names, and run {PUBLISH_COMMAND}. To"
        f" move without the data, run `active-passive switchover --to {successor} --leave-data`",
    )


class WaitingMovesFeature(Feature):
    """Says why the active node keeps its role, although a move is due."""

    def list_warnings(self, result: CycleResult) -> Iterator[NodeWarning]:
        """Yield the warning while a move waits."""
        if warning := describe_waiting_move(result):
            yield warning
