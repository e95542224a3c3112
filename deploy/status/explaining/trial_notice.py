"""Say that a new version or OS updates are on trial, and when the cluster would go back."""

from collections.abc import Sequence

from agent.protocol.rollout import VERSION_TRIAL_SECONDS
from deploy.status.reading.node_view import NodeView


def describe_trial(nodes: Sequence[NodeView]) -> str:
    """Return the sentences about the trial that is in progress or is beginning, or ""."""
    current = [node for node in nodes if node.has_fresh_status and not node.drained]
    elected = [node for node in nodes if node.is_elected]
    for node in elected or current:
        reason = node.get_reason_fields("application_due")
        version = reason.get("version")
        proven_versions = {peer.application for peer in current if peer.application}
        if reason.get("code") == "application_on_trial" and version not in proven_versions:
            subject = f"Version {version}" if version else "A new version"
            trial = f"{subject} is on trial on {node.node}."
            if not proven_versions:
                return trial  # No node has a version to go back to.
            return f"{trial} {_describe_way_back(node, 'the previous version')}"
        # An active node installs a version only in place.
        if reason.get("code") == "application_set_up" and node.role == "active" and node.outage:
            return f"The service restarts on {node.node}, to try version {version} or to undo it."
        for judge in current:
            if node.is_elected and node.node in judge.peers_on_trial:
                way_back = _describe_way_back(node, f"the old packages on {judge.node}")
                return f"OS updates are on trial on {node.node}. {way_back}"
    return ""


def _describe_way_back(node: NodeView, fallback: str) -> str:
    """Return when the cluster ends the trial on a node by itself."""
    way_back = f"the cluster goes back to {fallback}"
    if node.step_down_seconds:
        return f"Unless the service starts in time, {way_back}."
    return f"Unless the service runs well for {VERSION_TRIAL_SECONDS:.0f} s, {way_back}."
