"""Read the status of agent 0.1.0, which sends its build hash in place of a version."""

from deploy.status.node_view import NodeView


def get_version_and_build(node: NodeView) -> tuple[str, str]:
    """Return the version and the build of a node's agent, with "-" for what it does not report."""
    if node.build:
        return node.version or "-", node.build
    return "-", node.version or "-"
