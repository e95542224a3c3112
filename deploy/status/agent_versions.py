"""Compare the versions of the nodes' agents with the first version that has a capability."""

import re

from deploy.status.cluster_view import ClusterView


def is_version_older(version: str | None, min_version: tuple[int, int]) -> bool:
    """Return whether an agent version is below `min_version`. A missing version counts as older."""
    match = re.fullmatch(r"(\d+)\.(\d+)\.\d+", version or "")
    return match is None or (int(match[1]), int(match[2])) < min_version


def find_nodes_with_older_agent(view: ClusterView, min_version: tuple[int, int]) -> list[str]:
    """Return the names of the reachable nodes whose agent is older than `min_version`."""
    return [
        node.node
        for node in view.nodes
        if node.is_reachable and is_version_older(node.version, min_version)
    ]
