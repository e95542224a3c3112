"""Show the directories that cluster.toml lacks, with the lines to paste."""

from collections.abc import Iterable, Iterator, Sequence

from agent.data.unlisted import UnlistedData, explain_unlisted_data, select_outermost_places
from agent.util.node_warning import PUBLISH_COMMAND, NodeWarning
from deploy.status.explaining.problem import NODE_NAMES_PLACEHOLDER, Priority, Problem
from deploy.status.reading.node_view import NodeView


def is_shown_with_lines(node: NodeView, warning: NodeWarning) -> bool:
    """Return whether `find_unlisted_places` replaces a warning, whose text may have been cut."""
    return warning.code == "data_not_shared" and node.unlisted_data is not None


def merge_reports(reports: Sequence[UnlistedData]) -> UnlistedData:
    """Return one report with the places of all, so that the operator pastes only once."""
    places = (place for report in reports for place in report.places)
    return reports[0]._replace(places=select_outermost_places(places))


def find_unlisted_places(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield a problem for a refused installation, and one for data that the service has left."""
    refusals = {node.node: node.setup_unlisted for node in nodes if node.setup_unlisted}
    leftovers = {
        node.node: node.unlisted_data
        for node in nodes
        if node.unlisted_data and any(is_shown_with_lines(node, each) for each in node.warnings)
    }
    refused = f"The version cannot be installed on {NODE_NAMES_PLACEHOLDER}"
    left = f"On {NODE_NAMES_PLACEHOLDER}, the service has files that cluster.toml does not list"
    for priority, message, reports in (
        (Priority.POSSIBLE_CAUSE, refused, refusals),
        (Priority.WARNING, left, leftovers),
    ):
        if reports:
            details = tuple(explain_unlisted_data(merge_reports(list(reports.values()))))
            remedy = f"then run {PUBLISH_COMMAND}"
            yield Problem(priority, message, remedy, tuple(reports), details=details)


def explain_refused_version(nodes: Iterable[NodeView], version: str | None) -> list[str]:
    """Return the lines about the places for which an installer has refused a version, or none."""
    reports = [
        node.setup_unlisted
        for node in nodes
        if node.setup_unlisted and node.failed_setup and node.failed_setup.version == version
    ]
    return list(explain_unlisted_data(merge_reports(reports))) if reports else []
