"""Recognize the nodes whose agent is older than this command supports."""

from collections.abc import Iterator, Sequence

from deploy.release.supported_versions import UPGRADE_STEP, is_version_too_old
from deploy.status.explaining.problem import NODE_NAMES_PLACEHOLDER, Priority, Problem
from deploy.status.reading.node_view import NodeView


def list_nodes_with_old_agent(nodes: Sequence[NodeView]) -> tuple[str, ...]:
    """Return the nodes that report an unsupported version. A silent node is not among them."""
    return tuple(node.node for node in nodes if node.version and is_version_too_old(node.version))


def find_old_agents(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield a problem if an agent is so old that its status may be misread."""
    if names := list_nodes_with_old_agent(nodes):
        message = f"On {NODE_NAMES_PLACEHOLDER}, the agent is too old for a complete report"
        yield Problem(Priority.WARNING, message, UPGRADE_STEP, names, is_verbatim=True)
