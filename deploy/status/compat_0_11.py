"""Recognize the status of agents up to 0.11.0, whose texts are printed as they are."""

from deploy.status.hints import COMMAND_PATTERN
from deploy.status.node_view import NodeView


def has_legacy_remedy(node: NodeView, text: str) -> bool:
    """Return whether a text of such an agent has a command, and so says where to type it."""
    return node.serving_seconds is None and bool(COMMAND_PATTERN.search(text))


def may_await_job(node: NodeView) -> bool:
    """Return whether such an agent may be delaying a move for a job, which only `reason` says."""
    is_asked_to_move = node.drained or node.prefer not in (None, node.node)
    return node.serving_seconds is None and bool(node.running_jobs) and is_asked_to_move
