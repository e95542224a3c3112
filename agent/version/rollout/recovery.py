"""Let a new cluster recover if the setup of its first version fails on every node.

Only an active node rolls out a version, and a node cannot become active until its setup has
succeeded. So the nodes of such a cluster install a corrected version by themselves. That version is
still untested afterwards, and gets its trial on the first node that becomes active.
"""

from agent.config.release import Release
from agent.rules.effects import CycleResult
from agent.rules.version_rollout import find_newest_rollout_step
from agent.util.paths import Paths
from agent.version.rollout.node_progress import UNKNOWN_VERSION, VersionProgress
from agent.version.rollout.setup_result import find_setup_problem
from agent.version.rollout.start_setup import has_setup_started_recently, is_version_selected


def should_replace_failed_first_version(
    paths: Paths, state: VersionProgress, release: Release, result: CycleResult
) -> bool:
    """Return whether this node should install the published version without a rollout step.

    It should if it has no working version to lose, and no active node can tell it what to install.
    """
    if release.application is None or release.application.version != state.version:
        return False  # The published version's file list has not been decrypted yet.
    if result.context.node_name in release.drained:
        return False
    if release.is_in_maintenance(result.view.observation.wall_seconds):
        return False
    if not result.context.software.is_proven:
        return False  # This node's agent has been updated, and may still be rolled back.
    if has_cluster_had_active_node(state, result):
        return False
    return has_first_setup_failed(paths, state)


def has_cluster_had_active_node(state: VersionProgress, result: CycleResult) -> bool:
    """Return whether a peer is active, or a known rollout step shows that a node has been."""
    markers = result.view.markers
    if any(marker.is_active for marker in markers.values()):
        return True
    return bool(find_newest_rollout_step(state.rollout_step, markers).version)


def has_first_setup_failed(paths: Paths, state: VersionProgress) -> bool:
    """Return whether this node has never served, and its setup of an older version fails or hangs.

    The result is False while an attempt that may still succeed is running.
    """
    # A node has `UNKNOWN_VERSION` if its first release already named the corrected version.
    if state.proven_version not in (None, UNKNOWN_VERSION):
        return False
    if is_version_selected(paths, state):
        return False  # setup.py already has the published version, and retries it by itself.
    return find_setup_problem(paths) is not None and not has_setup_started_recently(paths)
