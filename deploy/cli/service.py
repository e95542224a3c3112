"""The `stop` and `start` commands, between which an operator may work on the service's data."""

import json
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import click
from rich.console import Console

from deploy import CommandError
from deploy.cli.cluster_selection import (
    confirm_cluster_change,
    format_cluster_option,
    is_cluster_named,
    release_options,
    unconfirmed_release_options,
)
from deploy.cli.status import create_screen, print_status
from deploy.operations.apply_release import ClusterSession, build_json_result
from deploy.operations.node_reports import NodeSurvey, survey_nodes
from deploy.operations.start_service import (
    StartResult,
    describe_remains,
    is_stop_in_effect,
    start_service,
)
from deploy.operations.stop_service import (
    StopResult,
    describe_interrupted_work,
    describe_plan,
    plan_stop,
    stop_service,
)
from deploy.status.cluster_view import Verdict, fetch_cluster_view
from deploy.status.hints import format_name_list

EXIT_NOT_CONFIRMED = 1


@click.command("stop")
@unconfirmed_release_options
def stop_command(session: ClusterSession) -> None:
    """Stop the service on all nodes, to restore its data.

    One node keeps the shared directories, and all other nodes are drained. No unit of the service
    starts by itself until you run `start`, not even after a reboot or a package update. You may
    start a database alone with `systemctl`. If the node that has the data is lost, run `stop` again
    to give another node the data. `stop` reaches the nodes in the same way as `shell`.

    The exit code is 0 only if it is safe to touch the data. It is 1 if the stop could not be
    confirmed within five minutes, and 2 on an error. Repeating the command is harmless.
    """
    with explain_interruption(session, ["The stop is NOT confirmed, so do not touch the data."]):
        survey = survey_nodes(session)
        stop = plan_stop(survey)
    for line in describe_plan(survey, stop):
        session.echo(line)
    has_asked = confirm_cluster_change(session.state_dir, is_named=is_cluster_named())
    if any(describe_interrupted_work(survey)) and not has_asked:
        confirm_at_terminal()
    with explain_interruption(session, describe_unconfirmed_stop(session)):
        result = stop_service(survey, stop)
    for line in describe_stop_result(session, result):
        session.echo(line)
    if session.as_json:
        view = fetch_cluster_view(survey.cluster)
        document = build_json_result(result.publication, view, done=not result.obstacle)
        document["node"] = None if result.obstacle else result.node
        document["directories"] = result.directories
        click.echo(json.dumps(document, indent=2))
    click.get_current_context().exit(EXIT_NOT_CONFIRMED if result.obstacle else 0)


@contextmanager
def explain_interruption(session: ClusterSession, lines: Iterable[str]) -> Iterator[None]:
    """Print lines about the state of the cluster if Ctrl-C or an error ends the block."""
    try:
        yield
    except (KeyboardInterrupt, CommandError):
        session.echo("\n".join(lines))
        raise


def confirm_at_terminal() -> None:
    """Let the operator think again after a warning. A script goes on."""
    if sys.stdin.isatty():
        click.confirm("Go on?", abort=True, err=True)


def format_command(session: ClusterSession, arguments: str) -> str:
    """Return an indented command line that acts on the same cluster as this command."""
    return f"  active-passive {arguments} {format_cluster_option(session.state_dir)}".rstrip()


def describe_unconfirmed_stop(session: ClusterSession) -> Iterator[str]:
    """Yield the lines that end a `stop` after which the data must not be touched."""
    yield "The stop is NOT confirmed, so do not touch the data. To try again, run:"
    yield format_command(session, "stop")
    yield "To let the service run again instead, run:"
    yield format_command(session, "start")


def describe_stop_result(session: ClusterSession, result: StopResult) -> Iterator[str]:
    """Yield the lines that say whether the data may be touched, and which commands come next."""
    if result.obstacle:
        yield result.obstacle
        yield from describe_unconfirmed_stop(session)
        return
    if result.killed_units:
        yield (
            f"warning: systemd killed {format_name_list(result.killed_units)} after a timeout, so"
            " the data is as after a crash."
        )
    yield "The service is stopped on all nodes, and it is safe to touch the data."
    if result.directories:
        yield f"{result.node} has {format_name_list(result.directories)}. To work there, run:"
    else:
        yield f"The cluster has no shared disk. To work on the active node, {result.node}, run:"
    yield format_command(session, f"shell {result.node}")
    yield "When the data is ready, run:"
    yield format_command(session, "start")


@click.command("start")
@release_options
def start_command(session: ClusterSession) -> None:
    """Undo `stop`, and wait until clients are served.

    The service starts on the node that has the data. Once it runs, `start` undrains the nodes that
    `stop` has drained. If the service fails, `start` shows the cause, and those nodes stay drained.
    Any operator of the cluster can run `start`, which reaches the nodes in the same way as `shell`.

    The exit code is 0 if clients are served, 1 if not, and 2 on an error.
    """
    survey = survey_nodes(session)
    for warning in survey.describe_running_restore():
        session.echo(warning)
        confirm_at_terminal()
    if is_stop_in_effect(survey):
        advice = ["The start is not complete. To go on, run:", format_command(session, "start")]
        try:
            result = start_service(survey)
        except KeyboardInterrupt:
            session.echo("\n".join(advice))
            raise
    else:
        session.echo("There is nothing to undo, because `stop` is not in effect.")
        view = fetch_cluster_view(survey.cluster)
        # With agents up to 0.14.2, the status could infer a stop, and advise this command again.
        nodes = tuple(node._replace(is_held=bool(node.is_held)) for node in view.nodes)
        result = StartResult(view._replace(nodes=nodes))
    view = result.view
    if view.is_reachable:
        is_served = view.verdict == Verdict.SERVED and not result.failure
    else:  # Behind a jump host, only the node's own word counts.
        is_served = bool(result.publication) or any(node.serving_seconds for node in survey.views)
    print_start_result(survey, result, is_served=is_served)
    if session.as_json:
        publication = result.publication or survey.unchanged_publication
        click.echo(json.dumps(build_json_result(publication, view, done=is_served), indent=2))
    click.get_current_context().exit(0 if is_served else EXIT_NOT_CONFIRMED)


def print_start_result(survey: NodeSurvey, result: StartResult, *, is_served: bool) -> None:
    """Say that clients are served, or show why not and which commands come next."""
    session = survey.session
    view = result.view
    if view.is_reachable and not is_served:
        console = Console(stderr=session.as_json)
        screen = create_screen(console, session.state_dir, verbose=False)
        print_status(console, screen, session.state_dir, view)
        session.echo("")
    if result.failure:
        session.echo(result.failure)
        session.echo("The other nodes stay drained. To work on the data again, run:")
        session.echo(format_command(session, "stop"))
        session.echo("If the service comes up after all, finish with:")
        session.echo(format_command(session, "start"))
        return
    for line in describe_remains(survey, view):
        session.echo(line)
    if is_served and view.is_reachable:
        session.echo(view.summary)
    elif is_served:
        session.echo("The service runs. This computer cannot test whether clients reach it.")
