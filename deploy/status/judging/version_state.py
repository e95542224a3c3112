"""Say how a version of the service stands on a node. Every wait for a rollout relies on this."""

from enum import Enum, auto

from agent.config.release import PublishedVersion, Release
from deploy.status.explaining.unlisted_places import explain_refused_version
from deploy.status.judging.cluster_view import ClusterView
from deploy.status.reading.node_view import NodeView
from deploy.status.reading.reason_codes import collect_reason_codes


class VersionState(Enum):
    """How a version stands on a node, according to the node's last status."""

    PENDING = auto()  # The node awaits, installs or tests the version, or does not report it.
    RETRYING = auto()  # The setup has failed during the node's turn, which is not over yet.
    PASSED_OVER = auto()  # The setup has failed, and the rollout has gone on without the node.
    INSTALLED = auto()  # The node has the version, which has passed its trial.
    FAILED = auto()  # The rollout has stopped, on this node or on another.


def judge_version(node: NodeView, version: str | None) -> VersionState:
    """Return how a version stands on a node. What it reports about other versions is ignored."""
    if node.application == version:
        return VersionState.INSTALLED
    if not is_report_about_version(node, version):
        return VersionState.PENDING
    progress = node.get_reason_fields("application_due")
    if progress.get("code") in ("application_failed", "application_unreadable"):
        return VersionState.FAILED
    if node.is_passed_over and node.failed_setup and node.failed_setup.version == version:
        return VersionState.PASSED_OVER
    if "setup_failed" in collect_reason_codes(progress):
        return VersionState.RETRYING
    return VersionState.PENDING


def is_report_about_version(node: NodeView, version: str | None) -> bool:
    """Return whether a version is the published one, as far as a node knows."""
    if reported := node.get_reason_fields("application_due").get("version"):
        return bool(reported == version)
    return node.application == version


def list_nodes_in_state(
    view: ClusterView, version: str | None, state: VersionState
) -> list[NodeView]:
    """Return the nodes on which a version is in the given state."""
    return [node for node in view.nodes if judge_version(node, version) == state]


def has_version_failed(node: NodeView, application: PublishedVersion | None) -> bool:
    """Return whether a node reports that the rollout of a version has failed."""
    if application is None:
        return False
    return judge_version(node, application.version) == VersionState.FAILED


def is_version_refused(view: ClusterView, version: str | None) -> bool:
    """Return whether a version lacks an entry for its data, so that no retry can install it."""
    is_installed = list_nodes_in_state(view, version, VersionState.INSTALLED)
    return not is_installed and bool(explain_refused_version(view.nodes, version))


def is_version_replaced(view: ClusterView, release: Release) -> bool:
    """Return whether a node has a later release that no longer names this release's version."""
    if release.application is None:
        return False
    return any(
        not is_report_about_version(node, release.application.version)
        for node in view.nodes
        if node.has_fresh_status and node.generation > release.generation
    )


def list_successors_with_version(view: ClusterView, version: str | None) -> list[str]:
    """Return the standbys that have a version, and could take over from the active node."""
    active = view.active_node
    if active is None or active.no_failover:
        return []
    installed = list_nodes_in_state(view, version, VersionState.INSTALLED)
    return [node.node for node in installed if node.node in (active.successors or ())]
