"""The `patch` command, which installs operating system updates on one node at a time."""

import click

from deploy import CommandError
from deploy.cli.cluster_selection import release_options
from deploy.operations.change.apply_release import ClusterSession
from deploy.operations.change.patch import preview_patching, start_patching, stop_patching


@click.command("patch")
@click.argument("off", type=click.Choice(["off"]), required=False)
@click.option("--dry-run", is_flag=True, help="List each node's updates without installing them.")
@click.option(
    "--without",
    metavar="NODE",
    default="",
    help="Skip NODE, which is powered off, and update the other nodes. In a cluster of three nodes,"
    " your service is down while either remaining node reboots, because quorum is lost.",
)
@release_options
def patch_command(session: ClusterSession, off: str | None, *, dry_run: bool, without: str) -> None:
    """Install operating system updates, one node at a time.

    The passive nodes install their updates and reboot first. The active node then hands over the
    active role, and is updated only after the service has worked on an updated node for 100
    seconds. Otherwise it takes the role back. If you run `patch` during an outage, the nodes skip
    that trial. `patch` only starts the updates: run `status` to follow them.

    If a node is powered off, the other nodes wait for it before they install updates. Start that
    node (in the lab: `lab on NODE`), or skip it with `patch --without NODE`.

    `patch off` cancels the updates on all nodes that have not started to install them.
    """
    if sum(bool(mode) for mode in (off, dry_run, without)) > 1:
        raise CommandError("`patch` accepts only one of `off`, --dry-run and --without at a time.")
    if off:
        stop_patching(session)
    elif dry_run:
        preview_patching(session)
    else:
        start_patching(session, skipped_node=without)
