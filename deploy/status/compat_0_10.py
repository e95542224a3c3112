"""Derive the warnings that agents up to 0.10.0 report in other ways, or not at all."""

from collections.abc import Iterator

from agent.util.disk_usage import FULL_DISK_PERCENT
from agent.util.node_warning import NodeWarning
from deploy.status.hints import split_remedy
from deploy.status.node_view import NodeView


def list_all_warnings(node: NodeView) -> Iterator[NodeWarning]:
    """Yield a node's warnings, and add those that agents up to 0.10.0 report in other fields.

    Such an agent gives only the shared disk's usage, and has separate texts for overdue tasks.
    """
    yield from node.warnings
    has_disk_warning = any(warning.code == "disk_full" for warning in node.warnings)
    if not has_disk_warning and (node.disk_used_percent or 0) >= FULL_DISK_PERCENT:
        yield NodeWarning("disk_full", "the shared disk is full", remedy="")
    for text in node.overdue.values():
        if text and not any(warning.message in text for warning in node.warnings):
            yield NodeWarning("unknown", *split_remedy(text))
