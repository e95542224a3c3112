"""Derive the problems that agents up to 0.10.0 report in other ways, or not at all."""

from collections.abc import Iterator

from agent.reporting.legacy_status import OVERDUE_CODES
from agent.util.disk_usage import FULL_DISK_PERCENT, list_shared_disk_warnings
from agent.util.node_warning import NodeWarning
from deploy.status.node_view import NodeView


def list_all_failed_units(node: NodeView) -> list[str]:
    """Return a node's failed units. Agents up to 0.10.0 name only the first, in a reason."""
    unfit = node.get_reason_fields("unfit")
    if not node.failed_units and unfit.get("code") == "service_failed" and "unit" in unfit:
        return [unfit["unit"]]
    return list(node.failed_units)


def list_all_warnings(node: NodeView) -> Iterator[NodeWarning]:
    """Yield a node's warnings, and add those that agents up to 0.10.0 report in other fields.

    Such an agent gives only the shared disk's usage, and has separate texts for overdue tasks.
    """
    yield from node.warnings
    codes = {warning.code for warning in node.warnings}
    if "disk_full" not in codes and (node.disk_used_percent or 0) >= FULL_DISK_PERCENT:
        yield from list_shared_disk_warnings(FULL_DISK_PERCENT)
    for task, text in node.overdue.items():
        if text and OVERDUE_CODES.get(task) not in codes:
            yield NodeWarning("unknown", text, remedy="")
