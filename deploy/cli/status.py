"""The `status`, `watch` and `history` commands, which report on a running cluster."""

import contextlib
import json
import sys
import time
from dataclasses import replace
from pathlib import Path

import click
from rich.console import Console

from agent.util.json_codec import to_json
from deploy import CommandError
from deploy.cli.cluster_selection import cluster_option, format_cluster_option
from deploy.cli.options import (
    DURATION_TYPE,
    PATH_TYPE,
)
from deploy.display.error_lines import ErrorLine
from deploy.display.status import Screen, print_status_changes, show_live_status
from deploy.lab import LAB_STATE_DIR
from deploy.status.judging.cluster_view import (
    ClusterView,
    Verdict,
    fetch_cluster_view,
    poll_cluster_views,
)
from deploy.status.judging.failing_nodes import find_failing_nodes
from deploy.status.reading.fetch import load_cluster_endpoints
lazy from deploy.display.history import render_history_table, save_history_plot
lazy from deploy.lab.process import is_running
lazy from deploy.operations.nodes.access import open_node_access
lazy from deploy.operations.nodes.failure_lines import fetch_error_lines
lazy from deploy.status.history.role_history import fetch_history

EXIT_NOT_SERVED = 3

verbose_option = click.option(
    "-v",
    "--verbose",
    is_flag=True,
    help="Show all problems, and each node's addresses, vote, lease, term, agent and release.",
)


def create_screen(console: Console, state_dir: Path, *, verbose: bool) -> Screen:
    """Return a screen whose commands repeat `--cluster` if the operator has typed that option."""
    cluster = load_cluster_endpoints(state_dir)
    if state_dir == LAB_STATE_DIR:
        cluster = replace(cluster, is_node_off=lambda name: not is_running(name))
    return Screen(cluster, console.width, verbose, format_cluster_option(state_dir))


def fetch_errors_for_terminal(state_dir: Path, view: ClusterView) -> list[ErrorLine]:
    """Return the errors in the journals of the failing nodes, if the output is a terminal."""
    failing_nodes = find_failing_nodes(view)
    # A journal may contain secrets. With FORCE_COLOR, Rich takes even a pipe for a terminal.
    if not failing_nodes or not sys.stdout.isatty():
        return []
    with contextlib.suppress(CommandError):
        return fetch_error_lines(open_node_access(state_dir), failing_nodes)
    return []


def print_status(console: Console, screen: Screen, state_dir: Path, view: ClusterView) -> None:
    """Print the headline at once, and the rest when the journals' errors have arrived."""
    console.print(screen.render_headline(view), soft_wrap=True)
    errors = fetch_errors_for_terminal(state_dir, view) if console.file.isatty() else []
    console.print(screen.render_details(view, errors), soft_wrap=True)


@click.command("status")
@cluster_option
@click.option("--json", "as_json", is_flag=True, help="Print the status as JSON.")
@verbose_option
@click.pass_context
def status_command(context: click.Context, state_dir: Path, as_json: bool, verbose: bool) -> None:
    """Show whether clients are served, and what to do if not.

    The exit code is 0 if exactly one node is active and clients reach its service, 3 if not, and 2
    on an error.
    """
    console = Console()
    screen = create_screen(console, state_dir, verbose=verbose)
    view = fetch_cluster_view(screen.cluster)
    if as_json:
        click.echo(json.dumps(to_json(view), indent=2))
    else:
        print_status(console, screen, state_dir, view)
    context.exit(0 if view.verdict == Verdict.SERVED else EXIT_NOT_SERVED)


@click.command("watch")
@cluster_option
@click.option(
    "--seconds",
    metavar="SECONDS",
    type=click.FloatRange(min=0),
    help="Stop after this many seconds, instead of running until you press Ctrl-C.",
)
@verbose_option
def watch_command(state_dir: Path, seconds: float | None, verbose: bool) -> None:
    """Show a live `status` with the most recent changes.

    If the output is a pipe or a file, print one line per change instead.
    """
    console = Console()
    screen = create_screen(console, state_dir, verbose=verbose)
    views = poll_cluster_views(screen.cluster, seconds)
    with contextlib.suppress(KeyboardInterrupt):
        if console.is_terminal:
            show_live_status(console, screen, views)
        else:
            print_status_changes(views)


@click.command("history")
@cluster_option
@click.option(
    "--since",
    "seconds",
    type=DURATION_TYPE,
    default="90d",
    help="How far back to go, such as 12h or 1d.",
)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print JSON, which also includes events other than role changes.",
)
@click.option(
    "--picture",
    "plot_file",
    type=PATH_TYPE,
    help="Also save a timeline to this .svg or .png file.",
)
def history_command(state_dir: Path, seconds: int, as_json: bool, plot_file: Path | None) -> None:
    """List the outages, and when and why the active node changed.

    Each row also shows how long no node was active. The nodes keep 90 days of history.
    """
    now = time.time()
    since = now - seconds
    cluster = load_cluster_endpoints(state_dir)
    history = fetch_history(cluster, now)
    if plot_file:
        save_history_plot(history, [node.name for node in cluster.nodes], since, now, plot_file)
    recent_history = history.filter_since(since)
    if as_json:
        click.echo(json.dumps(to_json(recent_history), indent=2))
    else:
        Console().print(render_history_table(recent_history))
