"""The `backup` and `restore` commands. The work is done on a node, by `backup.py`."""

import json
import re
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import click

from agent.backup.records import (
    BACKUP_PROGRAM,
    BACKUP_UNIT,
    EXIT_NO_DISK,
    EXIT_REFUSED,
    RESTORE_STOP_PREFIX,
    Listing,
    format_bytes,
)
from agent.util.json_codec import from_json, to_json
from deploy import CommandError
from deploy.cli.cluster_selection import (
    CLUSTER_ENV_VAR,
    CLUSTER_OPTION_HELP,
    cluster_option,
    confirm_cluster_change,
    is_cluster_named,
    select_cluster_for_read,
)
from deploy.cli.options import key_option
from deploy.cli.stop_and_start import (
    EXIT_NOT_CONFIRMED,
    explain_interruption,
    format_command,
    run_start,
)
from deploy.lab import LAB_CLUSTER_NAME
from deploy.lab.lab_record import require_root_and_tools
from deploy.node_programs import node_program, one_off_program
from deploy.operations.change.apply_release import ClusterSession
from deploy.operations.nodes.access import (
    NodeAccess,
    NodeAccessError,
    find_active_node,
    open_node_access,
)
from deploy.operations.stop_start.hold_reports import NodeSurvey, survey_nodes
from deploy.operations.stop_start.stop_service import (
    describe_risks,
    plan_stop,
    stop_service,
)
from deploy.status.reading.fetch import PARSE_ERRORS, sanitize_text

PROGRAM = ("python3", "-IB", BACKUP_PROGRAM)
ID_PATTERN = re.compile(r"[0-9a-f]{8,64}|\d{8}-\d{6}")
QUERY_TIMEOUT_SECONDS = 3600
JOB_TIMEOUT_SECONDS = 7 * 3600  # systemd ends the job sooner.
MAX_LISTING_BYTES = 64 << 20


def open_access(state_dir: Path) -> NodeAccess:
    """Return the way onto the nodes."""
    access = open_node_access(state_dir)
    if access.is_lab:
        require_root_and_tools()
    return access


def get_cluster_name(state_dir: Path, access: NodeAccess) -> str:
    """Return the cluster's name. A lab never has that of the cluster whose files it tries."""
    return LAB_CLUSTER_NAME if access.is_lab else state_dir.resolve().name


def run_on_node(
    access: NodeAccess,
    node: str,
    arguments: Sequence[str],
    timeout: int = QUERY_TIMEOUT_SECONDS,
    **streams: Any,
) -> int:
    """Run `backup.py`, which prints its own errors, and return its exit code."""
    argv = [*PROGRAM, *arguments]
    return access.run(node, argv, stdin=subprocess.DEVNULL, timeout=timeout, **streams)


def exit_on_failure(exit_code: int) -> None:
    """End the command unless the program on the node has succeeded."""
    if exit_code:
        click.get_current_context().exit(
            EXIT_REFUSED if exit_code == EXIT_REFUSED else EXIT_NOT_CONFIRMED
        )


@click.group("backup", invoke_without_command=True, subcommand_metavar="[COMMAND]")
@click.option(
    "--create-repository", is_flag=True, help="First create the repository, unless it exists."
)
@click.option(
    "--take-over",
    is_flag=True,
    help="Go on with the backups that another cluster has saved under this cluster's name.",
)
@click.option(
    "--cluster", envvar=CLUSTER_ENV_VAR, metavar="NAME|DIRECTORY", help=CLUSTER_OPTION_HELP
)
def backup_command(cluster: str | None, *, create_repository: bool, take_over: bool) -> None:
    """Make a backup now, or list the backups.

    The active node saves what `[backup]` in cluster.toml names, under the cluster's name. The
    schedule takes effect only after this command has made the cluster's first backup. `backup`
    reaches the node in the same way as `shell`.

    The exit code is 0 if the backup is saved, 1 if the job has failed, and 2 on an error.
    """
    if click.get_current_context().invoked_subcommand:
        if create_repository or take_over:
            raise CommandError("`backup list` changes nothing. Give the option to `backup` alone.")
        click.get_current_context().default_map = {"list": {"state_dir": cluster}}
        return
    state_dir = select_cluster_for_read(cluster)
    if create_repository or take_over:
        confirm_cluster_change(state_dir, is_named=bool(cluster))
    access = open_access(state_dir)
    arguments = ["now", f"--name={get_cluster_name(state_dir, access)}"]
    arguments += ["--create-repository"] * create_repository + ["--take-over"] * take_over
    node = find_active_node(state_dir, access)
    exit_on_failure(run_on_node(access, node, arguments, JOB_TIMEOUT_SECONDS))


def find_listing_node(state_dir: Path, access: NodeAccess) -> str:
    """Return the active node, or else any that can be reached, because each can list backups."""
    try:
        return find_active_node(state_dir, access)
    except CommandError:
        for name in access.nodes:
            with suppress(NodeAccessError):
                access.call(name, node_program.is_active)
                return name
        raise


def format_listing(listing: Listing) -> Iterator[str]:
    """Yield a table of the backups, and a line for each set of kept data."""
    rows = [("ID", "TIME", "CLUSTER", "SIZE", "VERSION", "CONTENT")]
    for backup in listing.backups:
        size = "-" if backup.size_bytes is None else format_bytes(backup.size_bytes)
        content = " ".join(backup.paths)
        rows.append(
            (backup.backup_id, backup.time, backup.name, size, backup.version or "-", content)
        )
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    if listing.backups:
        yield from ("  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows)
    else:
        yield "The repository has no backups."
    for kept in listing.kept:
        yield (
            f"A restore has kept {format_bytes(kept.size_bytes)} from"
            f" {', '.join(kept.directories)} under the ID {kept.name}."
        )


@backup_command.command("list")
@cluster_option
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
def list_command(state_dir: Path, *, as_json: bool) -> None:
    """List the repository's backups, and the data that restores have kept.

    The list has the backups of all clusters that use the repository, oldest first.
    """
    access = open_access(state_dir)
    node = find_listing_node(state_dir, access)
    with tempfile.TemporaryFile() as output:
        exit_on_failure(run_on_node(access, node, ["list"], stdout=output))
        output.seek(0)
        last_line = output.read(MAX_LISTING_BYTES).strip().rpartition(b"\n")[2]
    try:
        listing = from_json(Listing, json.loads(last_line), bounded=False)
    except PARSE_ERRORS as error:
        raise NodeAccessError(f"{node} sent an answer that cannot be read.") from error
    if as_json:
        click.echo(json.dumps(to_json(listing), indent=2))
    else:
        click.echo("\n".join(map(sanitize_text, format_listing(listing))))


def confirm_restore(state_dir: Path, question: str, *, is_confirmed: bool) -> None:
    """Ask the operator, unless --yes has answered."""
    if is_confirmed:
        if not sys.stdin.isatty():  # A script must at least name the cluster.
            confirm_cluster_change(state_dir, is_named=is_cluster_named())
    elif sys.stdin.isatty():
        click.confirm(question, abort=True, err=True)
    else:
        raise CommandError("No data was changed. To go on without a terminal, add --yes.")


def run_fenced(access: NodeAccess, node: str, arguments: Sequence[str]) -> int:
    """Run `backup.py` like a command of `run`, which ends with the node's term or the login."""
    function = one_off_program.run_one_off_command
    argv = [*PROGRAM, *arguments]
    return access.call_with_streams(node, function, BACKUP_UNIT, argv, False, use_terminal=False)  # noqa: FBT003


def stop_and_restore(survey: NodeSurvey, arguments: list[str], confirm: Callable[[], None]) -> None:
    """Show the plan, stop the service, and replace its data. Exit if that fails."""
    session, access = survey.session, survey.access
    stop = plan_stop(survey)
    prefix = "" if "--undo" in arguments else RESTORE_STOP_PREFIX
    stop = stop._replace(restore_id=stop.restore_id or prefix + secrets.token_hex(4))
    arguments = [*arguments, f"--stop-id={stop.restore_id}"]
    holders = (name for name, report in survey.reports.items() if report.hold.has_files)
    plan_code = run_on_node(access, next(holders, stop.node), ["plan", *arguments])
    if plan_code != EXIT_NO_DISK:
        exit_on_failure(plan_code)
    for line in describe_risks(survey, stop):
        session.echo(line)
    confirm()

    session.echo("Stopping the service.")
    advice = ["The service stays stopped. Repeat this command to go on."]
    with explain_interruption(session, advice):
        result = stop_service(survey, stop)
        if result.obstacle:
            session.echo("\n".join([result.obstacle, "No data was changed.", *advice]))
            click.get_current_context().exit(EXIT_NOT_CONFIRMED)
        exit_code = 0
        if plan_code == EXIT_NO_DISK:
            exit_code = run_on_node(access, result.node, ["plan", *arguments])
            if not exit_code:
                confirm()
        exit_code = exit_code or run_fenced(access, result.node, ["restore", *arguments])
    if exit_code:
        session.echo(f"The restore has failed. {advice[0]}")
        session.echo("`active-passive start` refuses for as long as the data is incomplete.")
        if "--undo" not in arguments:
            session.echo("To bring back the previous data in that case, run:")
            session.echo(format_command(session, "restore --undo"))
        click.get_current_context().exit(EXIT_NOT_CONFIRMED)


@click.command("restore")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--no-start", is_flag=True, help="Leave the service stopped, until you run `start`.")
@click.option(
    "--discard-present", is_flag=True, help="Delete the present data instead of keeping it."
)
@click.option(
    "--undo",
    is_flag=True,
    help="Bring back the data from before the last restore, or the kept data with the given ID.",
)
@click.option("--delete-kept", is_flag=True, help="Only delete the data that restores have kept.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@cluster_option
@key_option
def restore_command(ids: tuple[str, ...], state_dir: Path, key: str, **flags: bool) -> None:
    """Replace the service's data with a backup.

    `restore` shows what the backup with the ID replaces, and asks. It then stops the service, keeps
    the present data on the shared disk, restores the backup, and starts the service. Several IDs
    must be for different directories. `restore` needs the same access as `stop`.

    After a failure or an interruption, the service stays stopped. Repeat the command, or run
    `restore --undo`. The exit code is 0 on success, 1 after a failure, and 2 on an error.
    """
    validate_restore_arguments(ids, flags)
    access = open_access(state_dir)
    name = get_cluster_name(state_dir, access)
    if flags["delete_kept"]:
        question = f"Delete the kept data of cluster {name}, so that no restore can be undone?"
        confirm_restore(state_dir, question, is_confirmed=flags["yes"])
        exit_on_failure(run_fenced(access, find_active_node(state_dir, access), ["delete"]))
        return
    session = ClusterSession(key, False, state_dir)  # noqa: FBT003
    arguments = [*ids, *["--undo"] * flags["undo"]]
    arguments += ["--discard-present"] * flags["discard_present"]
    question = f"Stop the service of cluster {name}, and replace this data?"
    confirm = partial(confirm_restore, state_dir, question, is_confirmed=flags["yes"])
    survey = survey_nodes(session)
    # A backup may have an empty directory. After a `stop`, the operator may have emptied another.
    allow_empty = not survey.stop.node
    stop_and_restore(survey, arguments, confirm)
    if flags["no_start"]:
        session.echo("The data is restored. To start the service, run:")
        session.echo(format_command(session, "start"))
    else:
        session.echo("The data is restored.")
        run_start(session, allow_empty=allow_empty)


def validate_restore_arguments(ids: Sequence[str], flags: Mapping[str, bool]) -> None:
    """Raise `CommandError` unless the arguments ask for exactly one thing."""
    see_list = "`active-passive backup list` shows the IDs."
    for text in ids:
        if not ID_PATTERN.fullmatch(text):
            raise CommandError(f"{text!r} is not an ID. {see_list}")
    if flags["delete_kept"]:
        if ids or flags["undo"] or flags["discard_present"] or flags["no_start"]:
            raise CommandError("--delete-kept restores nothing. Run it as a command of its own.")
    elif flags["undo"]:
        if len(ids) > 1 or flags["discard_present"]:
            raise CommandError("--undo takes at most one ID, and always keeps the present data.")
    elif not ids:
        raise CommandError(f"`restore` needs the ID of a backup. {see_list}")
