"""The `patch` command, which installs operating system updates on one node at a time."""

import click

from deploy import CommandError
from deploy.cli.cluster_selection import release_options
from deploy.operations.apply_release import ClusterSession
from deploy.operations.patch import preview_patching, start_patching, stop_patching


@click.command("patch")
@click.argument("off", type=click.Choice(["off"]), required=False)
@click.option("--dry-run", is_flag=True, help="List each node's updates without installing them.")
@click.option(
    "--without",
    metavar="NODE",
    default="",
    help="Do not wait for this powered-off node. With three nodes, none is active during a reboot.",
)
@release_options
def patch_command(session: ClusterSession, off: str | None, *, dry_run: bool, without: str) -> None:
    """Install operating system updates, one node at a time.

    Passive nodes go first, and the active node goes last. `patch off` cancels the updates on nodes
    that have not started yet.
    """
    if sum(bool(mode) for mode in (off, dry_run, without)) > 1:
        raise CommandError("patch: use one of off, --dry-run and --without.")
    if off:
        stop_patching(session)
    elif dry_run:
        preview_patching(session)
    else:
        start_patching(session, skipped_node=without)
