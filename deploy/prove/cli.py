"""The command-line interface of `azure prove`."""

import time
from pathlib import Path
from typing import Any

import click

from deploy.cli.azure import azure_target_options, resolve_target_and_settings
from deploy.cli.options import PATH_TYPE, setting_options
from deploy.display.console import create_plain_console
lazy from deploy.prove.run import run_acceptance_test


@click.command("prove")
@click.option(
    "--config",
    type=PATH_TYPE,
    help="Settings file from which to take region, size, image, tags, ssh_from, cluster_port,"
    " period_seconds, look_seconds and pause_seconds.",
)
@setting_options("region", "size")
@azure_target_options
@click.option(
    "--page", "file", type=PATH_TYPE, help="File for the HTML report. Default: ./prove-TIME.html."
)
@click.option(
    "--yes", is_flag=True, help="Create the cluster and assign the storage role without asking."
)
def prove_command(config: Path | None, file: Path | None, *, yes: bool, **options: Any) -> None:
    """Test Azure's behavior with a temporary cluster.

    The command creates a cluster, checks that Azure behaves as this project assumes, and deletes
    the cluster. The HTML report leaves out private data, so that you can publish it. If a check
    fails, the nodes' logs are saved in a private file beside the report.

    If you lack the role Storage Blob Data Contributor, the command assigns it to you, on the
    temporary storage account only.

    Ctrl-C and SIGTERM stop the checks, and the cluster is then deleted. A second signal stops the
    deletion too, and prints the command that finishes it.

    The exit code is 0 if all checks pass, 1 if any fails or is skipped, and 2 on an error. A figure
    that the wait for the role hides is "not measured", which is no failure.
    """
    target, settings = resolve_target_and_settings(config, options)
    file = file or Path(f"prove-{time.strftime('%Y-%m-%dT%H%MZ', time.gmtime())}.html")
    if not run_acceptance_test(target, settings, create_plain_console(), file, yes=yes):
        click.get_current_context().exit(1)
