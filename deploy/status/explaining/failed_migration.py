"""Choose the remedy for a failed version. After a failed migration, the data comes first."""

import re
from collections.abc import Sequence

from deploy.status.explaining.hints import READ_LOGS, find_remedy
from deploy.status.reading.node_view import NodeView

MARKS_TABLE = "migrate_once.marks"
"""`migrate-once` names this table in the command that it prints after a failure."""
MIGRATION_UNIT_PATTERN = re.compile(r"migrat[\w@.-]*\.service")
MIGRATION_REMEDY = (
    f"a migration may have changed a part of the data; {READ_LOGS}. Then follow"
    " docs/recipes.md#if-a-migration-fails"
)


def find_rollout_remedy(report: NodeView, nodes: Sequence[NodeView], journal: str = "") -> str:
    """Return what to do about the failed version that a node reports.

    The nodes do not know what a unit is for. Without the `journal`, only the name of a unit can
    show that it migrates.
    """
    failed_node = report.failed_rollout_node or report.node
    has_setup_failed = any(node.has_setup_failed for node in nodes if node.node == failed_node)
    names_migration = MIGRATION_UNIT_PATTERN.search(report.rollout_message or "")
    if MARKS_TABLE in journal or (names_migration and not has_setup_failed):
        return MIGRATION_REMEDY.format(node=failed_node)
    remedy = find_remedy(report.get_reason_fields("application_due"), failed_node)
    if any(node.role == "active" and node.application for node in nodes):
        remedy += ". To give the version up, run `active-passive rollback`"
    return remedy
