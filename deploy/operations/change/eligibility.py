"""Find the nodes that can take over the active role."""

import time

from agent.config.release import Release
from deploy.operations.change.left_data import find_waiting_move
from deploy.status.judging.cluster_view import ClusterView


def is_failback_immediate(release: Release) -> bool:
    """Return whether the most preferred healthy node takes over from any other without delay."""
    if release.preferred or release.settings.failback_seconds:
        return False
    return not release.find_no_failback_reason(time.time())


def list_eligible_nodes(view: ClusterView, release: Release) -> list[str]:
    """Return the names of the nodes that could be active right now, most preferred first."""
    eligible = set()
    for node in view.nodes:
        if node.role == "unknown" or node.unfit_reason or node.node in release.drained:
            continue
        is_standing_back = node.backoff_seconds or node.is_declining_role
        if node.node == view.active or not is_standing_back:
            eligible.add(node.node)
    return [name for name in release.nodes if name in eligible]


def is_expected_node_active(view: ClusterView, release: Release) -> bool:
    """Return whether the most preferred eligible node is active, or need not take over yet."""
    if not is_failback_immediate(release) or find_waiting_move(view):
        return True
    eligible_nodes = list_eligible_nodes(view, release)
    return bool(eligible_nodes) and view.active == eligible_nodes[0]


def describe_imminent_failback(view: ClusterView, release: Release) -> str:
    """Return which more preferred node is about to take over from the active one, or ""."""
    if release.preferred or release.find_no_failback_reason(time.time()) or find_waiting_move(view):
        return ""
    delayed_names = {node.node for node in view.nodes if node.is_delaying_failback}
    names = [name for name in list_eligible_nodes(view, release) if name not in delayed_names]
    if not names or names[0] == view.active:
        return ""
    return f"{names[0]} is due to take over, which interrupts the service"
