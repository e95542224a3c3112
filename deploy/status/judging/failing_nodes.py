"""Find the nodes whose journal may say why a unit, a job, the check or a setup script fails."""

from collections.abc import Sequence
from typing import NamedTuple

from deploy.status.explaining.outage_cause import collect_recently_active_nodes
from deploy.status.explaining.turns import is_ordinary_start
from deploy.status.judging.cluster_view import ClusterView, Verdict
from deploy.status.reading.node_view import NodeView
from deploy.status.reading.reason_codes import collect_reason_codes

SETUP_UNIT = "setup.service"
CLOCK_MARGIN_SECONDS = 3  # The times in a status are rounded, and are taken once in each cycle.
UNKNOWN_OUTAGE_SECONDS = 300  # This applies if a node does not say when its outage began.


class FailingNode(NamedTuple):
    """A node on which something fails, and the part of its journal that may say why."""

    name: str
    since: float | None = None  # Entries before this Unix time are of another incident.
    units: tuple[str, ...] = ()  # If this is empty, any unit of the service may have the cause.


def find_failing_nodes(view: ClusterView) -> list[FailingNode]:
    """Return the nodes on which something fails, beginning with the one that has the role.

    In an outage, nodes with only an older problem are left out, because their errors would mislead.
    """
    nodes = [node for node in view.nodes if node.has_fresh_status]
    recent_names = collect_recently_active_nodes(nodes)
    if view.verdict != Verdict.SERVED and recent_names and any(n.can_take_over for n in nodes):
        nodes = [node for node in nodes if node.node in recent_names]
    nodes.sort(key=lambda node: not node.is_elected)
    return list(filter(None, (_locate_failure(node, view.nodes) for node in nodes)))


def _locate_failure(node: NodeView, all_nodes: Sequence[NodeView]) -> FailingNode | None:
    """Return where to look for a node's most serious failure, or None if it has none."""
    if node.has_setup_failed:
        return FailingNode(node.node, units=(SETUP_UNIT,))
    has_failed_version = any(peer.failed_rollout_node == node.node for peer in all_nodes)
    if _is_service_failing(node) or (has_failed_version and not node.application):
        return FailingNode(node.node, _find_beginning_of_failure(node))
    if has_failed_version:
        return FailingNode(node.node)  # The node has undone the version, and does not say when.
    # The active node also warns about the jobs that have failed on other nodes.
    failed_jobs = [
        warning
        for peer in all_nodes
        for warning in peer.warnings
        if warning.code == "unit_failed" and (warning.node or peer.node) == node.node
        if peer.has_fresh_status
    ]
    if failed_jobs:
        return FailingNode(node.node, units=tuple(job.unit for job in failed_jobs if job.unit))
    return None


def _find_beginning_of_failure(node: NodeView) -> float | None:
    """Return the time on the node's clock from which errors count, or None if that is unknown."""
    seconds = node.failing_seconds
    if seconds is None and node.is_elected:
        seconds = UNKNOWN_OUTAGE_SECONDS
    if seconds is None or node.clock_seconds is None:
        return None
    return node.clock_seconds - (node.age_seconds or 0) - seconds - CLOCK_MARGIN_SECONDS


def _is_service_failing(node: NodeView) -> bool:
    """Return whether a node's service fails or is late, or did so in the node's last turn."""
    if node.failed_units or node.crashes or node.has_failed_last_start:
        return True
    if node.is_elected:
        return node.is_awaiting_service and not is_ordinary_start(node)
    return "late_start" in collect_reason_codes(node.get_reason_fields("reason"))
