"""Deal with moves that would take the service away from data on the active node's own disk."""

import sys

import click

from agent.util.node_warning import NodeWarning
from deploy import CommandError
from deploy.status.explaining.hints import format_name_list
from deploy.status.judging.cluster_view import ClusterView
from deploy.status.reading.node_view import NodeView


def confirm_leaving_data(node: NodeView) -> None:
    """Ask before the service leaves a node's unlisted data. Without a terminal, refuse the move."""
    if not (node.unlisted_data and node.unlisted_data.places):
        return
    problem = (
        f"The service has data in {format_name_list(node.unlisted_data.paths)} on {node.node},"
        " which cluster.toml does not list. The next active node would serve without that data."
        " To keep the data, first follow the steps that `active-passive status` shows."
    )
    if not sys.stdin.isatty():
        raise CommandError(
            f"Nothing was changed. {problem} To move the service anyway, add --leave-data."
        )
    click.echo(problem, err=True)
    click.confirm("Move the service anyway?", abort=True, err=True)


def find_waiting_move(view: ClusterView) -> NodeWarning | None:
    """Return the active node's warning that its failback or update waits for data, or None."""
    warnings = view.active_node.warnings if view.active_node else ()
    return next((each for each in warnings if each.code == "move_waits_for_data"), None)


def describe_waiting_move(view: ClusterView) -> str | None:
    """Return the sentences that say why the active node keeps its role, or None."""
    warning = find_waiting_move(view)
    return f"On {view.active}, {warning}." if warning else None
