"""Find the nodes that can take over the active role."""

import time

from agent.config.release import Release
from deploy.status.cluster_view import ClusterView


def is_failback_immediate(release: Release) -> bool:
    """Whether the first node that could be active takes the role from any other one at once."""
    waits = release.preferred or release.settings.failback_seconds
    return not (waits or release.find_no_failback_reason(time.time()))


def list_eligible_nodes(view: ClusterView, release: Release) -> list[str]:
    """The nodes that could be active now, in order."""
    well = {node.node for node in view.nodes if node.role != "unknown" and not node.unfit}
    leaves = {node.node for node in view.nodes if node.backoff_seconds or node.is_declining_role}
    others = {*release.drained, *(leaves - {view.active})}
    return [name for name in release.nodes if name in well - others]
