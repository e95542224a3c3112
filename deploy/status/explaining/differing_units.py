"""Find the nodes that would run other primary units than their peers after a failover.

A wrapper unit such as postgresql.service starts whichever instances the node's own /etc describes.
After `pg_upgradecluster` on one node, the others thus still start the old copy of the data.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence

from agent.service.systemd import DISK_UNIT
from deploy.status.explaining.hints import escape_backticks, format_name_list
from deploy.status.explaining.problem import Priority, Problem
from deploy.status.reading.node_view import NodeView
from deploy.status.reading.reason_codes import collect_reason_codes

UNSETTLED_CODES = {"unit_is_new", "unit_not_enabled", "units_unknown"}
"""With these reasons, a node already says that its units differ, or is still looking them up."""


def find_differing_units(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield a warning if nodes with the same version and OS release have different units."""
    groups = defaultdict(list)
    for node in nodes:
        if node.version_hashes and is_comparable(node):
            groups[node.application, node.version_hashes.os_release].append(node)
    for group in groups.values():
        if len(set(map(list_primary_units, group))) > 1:
            yield describe_difference(group)


def is_comparable(node: NodeView) -> bool:
    """Return whether a node may become active, and is not between two versions of the service."""
    is_bystander = node.failed_rollout_node not in (None, node.node)
    if node.rollout_message and not is_bystander:
        return False
    if collect_reason_codes(node.get_reason_fields("reason")) & UNSETTLED_CODES:
        return False
    return bool(node.units) and not node.drained and not node.installation_problem


def list_primary_units(node: NodeView) -> frozenset[str]:
    """Return a node's primary units. An instance that is named after the node counts as `@HOST`."""
    units = {unit.replace(f"@{node.node}.", "@HOST.") for unit in node.units}
    return frozenset(units - {DISK_UNIT})


def choose_changed_units(nodes: Sequence[NodeView]) -> frozenset[str]:
    """Return the set of units that is most likely the result of the latest change.

    The active node's set need not be that one, because a failover may have happened since. An
    upgrade raises the number in an instance's name, a new instance makes the set larger, and any
    other change by hand affects fewer nodes than it leaves alone.
    """
    unit_sets = [list_primary_units(node) for node in nodes]
    common = frozenset.intersection(*unit_sets)

    def rank_node(node: NodeView) -> tuple[int, int, int, bool]:
        units = list_primary_units(node)
        numbers = re.findall(r"@(\d{1,9})", " ".join(units - common))
        version = max(map(int, numbers), default=0)
        return version, len(units), -unit_sets.count(units), node.role == "active"

    return list_primary_units(max(nodes, key=rank_node))


def describe_difference(nodes: Sequence[NodeView]) -> Problem:
    """Return the warning about differing units, with the commands that drain the old nodes."""
    units = choose_changed_units(nodes)
    changed = [node.node for node in nodes if list_primary_units(node) == units]
    others = [node for node in nodes if node.node not in changed]
    # The active node is drained last, so that the service moves straight to a changed node.
    others.sort(key=lambda node: node.role == "active")
    other_names = format_name_list(sorted(node.node for node in others))
    other_units = frozenset.intersection(*map(list_primary_units, others))
    own_units = sorted(units - other_units) or sorted(units)
    message = (
        f"The nodes would run different units: {format_name_list(changed)} would run"
        f" {format_name_list(own_units)}, unlike {other_names}"
    )
    commands = " ".join(f"`active-passive drain {node.node}`" for node in others)
    remedy = (
        "if the difference is a temporary instance, remove that. If the data has moved, as with"
        f" pg_upgradecluster, {other_names} would serve an old copy."
    )
    if others[-1].role == "active":
        remedy += (
            f" {others[-1].node} is active, so first save what clients have written to that copy."
        )
    remedy += f" To keep clients away from the old copy, run {commands}"
    return Problem(Priority.WARNING, escape_backticks(message), remedy)
