"""The `check` command, which validates the configuration on a cluster's nodes."""

import subprocess
from pathlib import Path

import click

from deploy import CommandError
from deploy.cli.cluster_selection import cluster_option
from deploy.operations.node_access import (
    NodeAccessError,
    find_active_node,
    open_node_access,
    select_nodes,
)

NODE_CHECK_ARGV = ("python3", "/etc/bootstrap/loader.py", "check")
CHECK_TIMEOUT_SECONDS = 1500  # One round of health checks may take up to 1200 seconds.
EXIT_CHECK_FAILED = 2


@click.command("check")
@click.argument("selectors", metavar="[NODE]...", nargs=-1)
@cluster_option
def check_command(selectors: tuple[str, ...], state_dir: Path) -> None:
    """Check the nodes for configuration mistakes.

    `check` tests each node's settings, its health checks, your service's units and Apache. It
    reaches the nodes in the same way as `shell`.

    The exit code is 0 if all checks pass, and 2 if a check fails, a node is unreachable, or
    no node is active.
    """
    access = open_node_access(state_dir)
    names = [
        name
        for selector in selectors or ("all",)
        for name in select_nodes(state_dir, access, selector)
    ]
    has_failed = False
    for name in names:
        click.echo(f"{name}:")
        try:
            if access.run(
                name, NODE_CHECK_ARGV, stdin=subprocess.DEVNULL, timeout=CHECK_TIMEOUT_SECONDS
            ):
                has_failed = True
        except NodeAccessError as error:
            click.echo(str(error), err=True)
            has_failed = True
    try:
        find_active_node(state_dir, access)
    except CommandError as error:
        click.echo(str(error), err=True)
        has_failed = True
    click.get_current_context().exit(EXIT_CHECK_FAILED if has_failed else 0)
