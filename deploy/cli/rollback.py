"""The `rollback` command, which brings an earlier version of the service back."""

import click

from deploy import CommandError
from deploy.cli.cluster_selection import unconfirmed_release_options
from deploy.cli.options import no_wait_option
from deploy.operations.change.apply_release import ClusterSession, require_root_for_lab
from deploy.operations.publish.rollback import RollbackOptions, print_past_versions, roll_back


@click.command("rollback")
@click.argument("version", required=False)
@click.option(
    "--list",
    "should_list",
    is_flag=True,
    help="Show the recent versions with their dates and results, and change nothing.",
)
@click.option(
    "--old-secrets",
    is_flag=True,
    help="Also go back to the secrets that the version had. By default, it gets today's secrets.",
)
@click.option("--yes", is_flag=True, help="Roll back without asking for confirmation.")
@no_wait_option
@unconfirmed_release_options
def rollback_command(
    session: ClusterSession,
    version: str | None,
    *,
    should_list: bool,
    old_secrets: bool,
    yes: bool,
    no_wait: bool,
) -> None:
    """Go back to an earlier version of your service.

    `rollback` publishes the last version that passed its trial before the published one, and skips
    those that were rolled back. VERSION chooses another one, by its name or by either part of that
    name. The files come from the release web site. The agent, the settings and your data stay as
    they are.

    The command waits like `publish`, and has the same exit codes.
    """
    require_root_for_lab(session.state_dir)
    if not should_list:
        roll_back(session, RollbackOptions(version, old_secrets, not yes, not no_wait))
    elif version is None:
        print_past_versions(session)
    else:
        raise CommandError(f"--list changes nothing. To go back to {version}, omit --list.")
