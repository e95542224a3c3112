"""Infer that `stop` is in effect on agents up to 0.14.2, which do not report their hold."""

from collections.abc import Sequence

from deploy.status.node_view import NodeView

UNCERTAIN_STOP_ADVICE = (
    "The nodes' old agents report the same if units were only stopped by hand. If nobody has begun"
    " a restore, the next command shows the remedy, so run `active-passive start`"
)


def infer_held_nodes(reporting: Sequence[NodeView]) -> list[str]:
    """Return the nodes with an old agent, if the whole cluster looks as `stop` leaves it.

    Units that were stopped by hand look the same, so a single node's report proves nothing.
    """
    if any(node.is_held is False for node in reporting):
        return []  # `stop` would have held this newer agent too.
    stopped = [node for node in reporting if node.server_units <= set(node.stopped_units)]
    undrained = [node for node in reporting if not node.drained]
    if len(stopped) < 2 or len(undrained) > 1:
        return []
    for node in reporting:
        # The operator may have started a database on the active node.
        if not node.stopped_units or (node.role != "active" and node not in stopped):
            return []
    return [node.node for node in reporting if node.is_held is None]
