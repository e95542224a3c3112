"""The `shell`, `run` and `logs` commands, which reach the nodes of any cluster."""

import re
import subprocess
import sys
from pathlib import Path

import click

from agent.directories.path_rules import MOUNT_POINT
from deploy import CommandError
from deploy.cli.cluster_selection import cluster_option
from deploy.cli.options import DURATION_TYPE
from deploy.lab.lab_record import require_root_and_tools
from deploy.node_programs import one_off_program
from deploy.operations.nodes.access import (
    EXIT_SSH_FAILED,
    NodeAccessError,
    find_active_node,
    open_node_access,
    select_nodes,
)
from deploy.operations.nodes.journals import print_logs

EMPTY_TMPFS_SOURCE = (
    "cluster-cover"  # As in agent/directories/mounts.py, which Windows cannot import.
)
UNIT_NAME_PATTERN = r"[\w:.\\-]+(@[\w:\\-][\w:.@\\-]*)?"  # This excludes templates and wildcards.
PASSIVE_NOTICE = (
    "This node is passive, so the shared directories are empty here. For the data, use"
    " `active-passive shell active`."
)
# Reading the mount table cannot hang, unlike a look into a directory on a failing disk.
LOGIN_SCRIPT = f"""
mounts=/proc/self/mountinfo
if grep -qs ' tmpfs {EMPTY_TMPFS_SOURCE} ' $mounts && ! grep -qs ' {MOUNT_POINT} ' $mounts; then
    echo '{PASSIVE_NOTICE}' >&2
fi
exec bash --login
"""


@click.command("shell")
@click.argument("selector", metavar="NODE")
@click.argument("command", metavar="[-- COMMAND...]", nargs=-1, type=click.UNPROCESSED)
@cluster_option
def shell_command(selector: str, command: tuple[str, ...], state_dir: Path) -> None:
    """Open a root shell or run a command on a node.

    NODE is a node's name, or `active` for the active node. With `all`, COMMAND runs on one node
    after another, without input.

    No shell interprets COMMAND on the node. A pipe or a wildcard needs `sh -c`:

    `active-passive shell node1 -- sh -c 'ps ax | head'`

    `shell` uses your own `ssh` and ~/.ssh/config, and then `sudo`. On a cluster that `azure up`
    created, the default user is azureuser. The exit code is that of COMMAND, the highest one for
    `all`, or 255 if a node cannot be reached.
    """
    access = open_node_access(state_dir)
    names = select_nodes(state_dir, access, selector)
    is_single = len(names) == 1
    if not is_single and not command:
        raise CommandError("`shell all` needs a command, as in `shell all -- uptime`.")
    if access.is_lab:
        require_root_and_tools()  # The rerun under sudo would repeat any earlier output.
    use_terminal = is_single and sys.stdin.isatty() and sys.stdout.isatty()
    login = ("sh", "-c", LOGIN_SCRIPT) if use_terminal else ("bash", "--login")
    exit_codes = []
    for name in names:
        if not is_single:
            click.echo(f"{name}:")
        try:
            exit_code = access.run(
                name,
                command or login,
                use_terminal=use_terminal,
                stdin=None if is_single else subprocess.DEVNULL,
            )
        except NodeAccessError as error:
            click.echo(str(error), err=True)
            exit_code = EXIT_SSH_FAILED
        exit_codes.append(convert_exit_code(exit_code))
    click.get_current_context().exit(max(exit_codes))


def convert_exit_code(exit_code: int) -> int:
    """Return an exit code as a shell has it. Python reports a fatal signal as a negative number."""
    return exit_code if exit_code >= 0 else 128 - exit_code


@click.command("run")
@click.argument("unit")
@click.argument("command", metavar="-- COMMAND...", nargs=-1, type=click.UNPROCESSED)
@cluster_option
def run_command(unit: str, command: tuple[str, ...], state_dir: Path) -> None:
    """Run a one-off command with the settings of a unit.

    COMMAND runs on the active node, with the user, directory, environment, secrets and confinement
    of the service UNIT, which need not be running:

    `active-passive run billing -- python3 manage.py createsuperuser`

    The cluster ends COMMAND before another node takes over. Between `stop` and `start`, COMMAND
    runs on the node that has the data.

    `run` reaches the node in the same way as `shell`, and no shell interprets COMMAND there. The
    exit code is that of COMMAND, 128 plus the number of a signal that has ended it, or 255 if the
    connection is lost.
    """
    if not command:
        raise CommandError("`run` needs a unit and a command, as in `run billing -- id`.")
    if not re.fullmatch(UNIT_NAME_PATTERN, unit, re.ASCII):
        raise CommandError(
            f"{unit!r} is not the name of one unit. Give a name such as `billing` or `worker@1`."
        )
    access = open_node_access(state_dir)
    if access.is_lab:
        require_root_and_tools()
    use_terminal = sys.stdin.isatty() and sys.stdout.isatty()
    exit_code = access.call_with_streams(
        find_active_node(state_dir, access),
        one_off_program.run_one_off_command,
        *(unit, command, use_terminal),
        use_terminal=use_terminal,
    )
    click.get_current_context().exit(convert_exit_code(exit_code))


@click.command("logs")
@click.argument("selector", metavar="[NODE]", default="all")
@cluster_option
@click.option(
    "--since",
    "seconds",
    type=DURATION_TYPE,
    default="1h",
    show_default=True,
    help="How far back to go, such as 10m or 2d.",
)
@click.option("-f", "--follow", is_flag=True, help="Keep running and print new entries.")
def logs_command(selector: str, state_dir: Path, seconds: int, *, follow: bool) -> None:
    """Show the journal of your service and of the cluster.

    `logs` merges the entries of all nodes by time, which it prints in UTC. To see only one node,
    give its name, or `active`. A node that cannot be reached is named, and the others are still
    shown. `logs` reaches the nodes in the same way as `shell`.
    """
    access = open_node_access(state_dir)
    print_logs(access, select_nodes(state_dir, access, selector), seconds, follow=follow)
