"""Notice that the shared disk hides a change that a version's setup script has made."""

from deploy.status.judging.cluster_view import ClusterView
from deploy.status.judging.version_state import VersionState, judge_version
from deploy.status.reading.node_view import NodeView


def describe_hidden_changes(node: NodeView) -> str | None:
    """Return a node's warning that the shared disk hides changes of its version, or None."""
    warnings = (warning for warning in node.warnings if warning.code == "setup_changes_hidden")
    return next(map(str, warnings), None)


class HiddenChanges:
    """Remembers such a warning, because a node that has just become active has yet to give it."""

    def __init__(self) -> None:
        self.warning: str | None = None
        self.reported_by: str | None = None

    def observe(self, view: ClusterView, version: str | None) -> None:
        """Take note of a warning about a version, or that the operator has made the change."""
        for node in view.nodes:
            if version is None or judge_version(node, version) != VersionState.INSTALLED:
                continue
            if warning := describe_hidden_changes(node):
                self.warning = warning
                self.reported_by = node.node
            elif node.node == self.reported_by:
                if node.node == view.active and node.serving_seconds is not None:
                    self.warning = None
                self.reported_by = None
