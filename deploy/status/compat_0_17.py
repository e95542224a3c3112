"""Guess how a rollout stands on agents up to 0.17.0, which do not publish all they have decided."""

from deploy.status.hints import collect_reason_codes
from deploy.status.node_view import NodeView


def mentions_version(node: NodeView, version: str) -> bool:
    """Return whether a node's rollout message is about a version.

    Agents up to 0.16.0 name the version in each such message, but not always in its fields.
    """
    return version in (node.rollout_message or "")


def seems_passed_over(node: NodeView) -> bool:
    """Return whether the rollout has probably skipped a standby with such an agent.

    The failed setup may belong to an earlier version, so only `start` acts on this guess.
    """
    if node.is_passed_over is not None:
        return False
    progress_codes = collect_reason_codes(node.get_reason_fields("application_due"))
    # The failure of an earlier version is still reported for a moment after a new turn has begun.
    has_new_turn = progress_codes == {"application_set_up"}
    return node.role == "passive" and node.has_setup_failed and not has_new_turn
