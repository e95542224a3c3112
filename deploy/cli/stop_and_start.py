"""The `stop` and `start` commands, between which an operator may work on the service's data."""

import json
import shlex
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
from deploy.display.error_lines import MAX_ERROR_ROWS, render_error_lines
from deploy.operations.change.apply_release import ClusterSession, build_json_result
from deploy.operations.nodes.failure_lines import fetch_error_lines
from deploy.operations.stop_start.data_checks import validate_data
from deploy.operations.stop_start.hold_reports import NodeSurvey, survey_nodes
from deploy.operations.stop_start.resume_node import StartFailure
from deploy.operations.stop_start.start_service import (
    StartResult,
    describe_remains,
    find_version_choice_of_start,
    is_stop_in_effect,
    start_service,
)
from deploy.operations.stop_start.start_version import describe_interruption_of_clients
from deploy.operations.stop_start.stop_service import (
    StopResult,
    describe_interrupted_work,
    describe_plan,
    plan_stop,
    stop_service,
    validate_service_exists,
)
from deploy.status.explaining.diagnosis import find_problems
from deploy.status.explaining.hints import format_name_list, restore_backticks
from deploy.status.explaining.problem import Priority
from deploy.status.explaining.start_advice import VersionChoice, describe_version_choice
from deploy.status.judging.cluster_view import ClusterView, Verdict, fetch_cluster_view

EXIT_NOT_CONFIRMED = 1
NOT_CONFIRMED = "The stop is NOT confirmed, so do not touch the data."
ERROR_LINES_TIMEOUT_SECONDS = 20
ERROR_LINES_COLUMNS = 160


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
    with explain_interruption(session, [NOT_CONFIRMED]):
        survey = survey_nodes(session)
    validate_service_exists(survey)
    with explain_interruption(session, [NOT_CONFIRMED]):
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
        document = build_json_result(survey.publication, view, done=not result.obstacle)
        document["node"] = None if result.obstacle else result.node
        document["directories"] = result.directories
        click.echo(json.dumps(document, indent=2))
    click.get_current_context().exit(EXIT_NOT_CONFIRMED if result.obstacle else 0)


@contextmanager
def explain_interruption(session: ClusterSession, lines: Iterable[str]) -> Iterator[None]:
    """Print lines about the state of the cluster if Ctrl-C or an error ends the block."""
    try:
        yield
    except KeyboardInterrupt, CommandError:
        session.echo("\n".join(lines))
        raise


def confirm_at_terminal(question: str = "Go on?") -> None:
    """Let the operator think again after a warning. A script goes on."""
    if sys.stdin.isatty():
        click.confirm(question, abort=True, err=True)


def format_command(session: ClusterSession, arguments: str) -> str:
    """Return an indented command line that acts on the same cluster as this command."""
    return f"  active-passive {arguments} {format_cluster_option(session.state_dir)}".rstrip()


def format_version_warning(choice: VersionChoice) -> str:
    """Return the warning that `start` does not run the published version."""
    return f"warning: {restore_backticks(describe_version_choice(choice)).rstrip('.')}."


def describe_unconfirmed_stop(session: ClusterSession) -> Iterator[str]:
    """Yield the lines that end a `stop` after which the data must not be touched."""
    yield f"{NOT_CONFIRMED} To try again, run:"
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
    yield (
        "Cron and timers outside your service keep running. A job that runs `systemctl restart` can"
        " start the service."
    )
    if result.mount_units:
        command = shlex.join(["systemctl", "start", *result.mount_units])
        yield (
            "The service is stopped on all nodes, which has also unmounted"
            f" {format_name_list(result.mount_units)}. Before you touch the data, mount it again"
            f" with `{command}` on {result.node}."
        )
    else:
        yield "The service is stopped on all nodes, and it is safe to touch the data."
    if result.directories:
        yield f"{result.node} has {format_name_list(result.directories)}. To work there, run:"
    else:
        yield f"The cluster has no shared disk. To work on the active node, {result.node}, run:"
    yield format_command(session, f"shell {result.node}")
    if result.version_choice:
        yield format_version_warning(result.version_choice)
    yield "When the data is ready, run:"
    yield format_command(session, "start")


@click.command("start")
@click.option(
    "--allow-empty",
    is_flag=True,
    help="Start even if a shared directory that had files at `stop` is now empty.",
)
@release_options
def start_command(session: ClusterSession, *, allow_empty: bool) -> None:
    """Undo `stop`, and wait until clients are served.

    The service starts on the node that has the data. Once it runs, `start` undrains the nodes that
    `stop` has drained. If the service fails, `start` shows the cause, and those nodes stay drained.
    If a version was published during the stop, `start` runs only that one, on a node that has it.
    Otherwise it runs the installed version, and asks at a terminal if another one is published.
    Any operator of the cluster can run `start`, which reaches the nodes in the same way as `shell`.

    The exit code is 0 if clients are served, 1 if not, and 2 on an error.
    """
    run_start(session, allow_empty=allow_empty)


def run_start(session: ClusterSession, *, allow_empty: bool) -> None:
    """Undo a stop, print the result, and exit."""
    survey = survey_nodes(session)
    validate_data(survey, allow_empty=allow_empty)
    for warning in [*survey.describe_running_restore(), *describe_interruption_of_clients(survey)]:
        session.echo(warning)
        confirm_at_terminal()
    if choice := find_version_choice_of_start(survey):
        session.echo(format_version_warning(choice))
        confirm_at_terminal(f"Start version {choice.installed}?")
    has_stop = is_stop_in_effect(survey)
    if has_stop:
        advice = ["The start is not complete. To go on, run:", format_command(session, "start")]
        try:
            result = start_service(survey)
        except KeyboardInterrupt:
            session.echo("\n".join(advice))
            raise
    else:
        session.echo("There is nothing to undo, because `stop` is not in effect.")
        result = StartResult(fetch_cluster_view(survey.cluster))
    view = result.view
    if view.is_reachable:
        is_served = view.verdict == Verdict.SERVED and not result.failure
    else:  # Behind a jump host, only the node's own word counts.
        was_serving = any(node.serving_seconds for node in survey.views)
        is_served = not result.failure and (has_stop or was_serving)
    print_start_result(survey, result, is_served=is_served)
    if session.as_json:
        document = build_json_result(survey.publication, view, done=is_served)
        click.echo(json.dumps(document, indent=2))
    click.get_current_context().exit(0 if is_served else EXIT_NOT_CONFIRMED)


def print_start_result(survey: NodeSurvey, result: StartResult, *, is_served: bool) -> None:
    """Say that clients are served, or show why not and which commands come next."""
    session = survey.session
    view = result.view
    if result.failure:
        session.echo("\n".join(describe_start_failure(survey, view, result.failure)))
        return
    if view.is_reachable and not is_served:
        console = Console(stderr=session.as_json)
        screen = create_screen(console, session.state_dir, verbose=False)
        print_status(console, screen, session.state_dir, view)
        session.echo("")
    for line in describe_remains(survey, view):
        session.echo(line)
    if is_served and view.is_reachable:
        session.echo(view.summary)
    elif is_served:
        session.echo("The service runs. This computer cannot test whether clients reach it.")


def describe_start_failure(
    survey: NodeSurvey, view: ClusterView, failure: StartFailure
) -> Iterator[str]:
    """Yield why the service does not run, its own error lines, and which commands come next."""
    session = survey.session
    yield failure.message
    if failure.node is None:
        yield "The other nodes stay drained. If the node is back, or once it is, run:"
        yield format_command(session, "start")
        yield "To give another node the data instead, run this first:"
        yield format_command(session, "stop")
        return
    for problem in find_problems(survey.cluster, view.nodes):
        if problem.priority < Priority.NODE_FAULT and failure.node.name in problem.nodes:
            yield restore_backticks(f"{problem.message}. {problem.remedy}".rstrip(". ") + ".")
    errors = fetch_error_lines(survey.access, [failure.node], ERROR_LINES_TIMEOUT_SECONDS)
    lines = render_error_lines(errors, ERROR_LINES_COLUMNS, MAX_ERROR_ROWS + 1)
    yield from (line.plain for line in lines)
    yield ""
    yield "To see the whole log, run:"
    yield format_command(session, f"logs {failure.node.name}")
    yield "The other nodes stay drained. Before you touch the data again, run:"
    yield format_command(session, "stop")
    if version := survey.stop.version:
        yield f"If version {version} is at fault, correct your files, and run:"
        yield format_command(session, "publish --config cluster.toml")
    yield "When the cause is fixed, and also if the service comes up by itself, run:"
    yield format_command(session, "start")
