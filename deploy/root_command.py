"""Assemble the commands of `python -m deploy` into one click group."""

import click

from agent import __version__
from deploy.cli.azure import azure_command
from deploy.cli.check import check_command
from deploy.cli.drill import drill_command
from deploy.cli.join import join_command
from deploy.cli.keys import keys_command
from deploy.cli.lab import lab_command
from deploy.cli.node_files import agent_command, user_data_command
from deploy.cli.patch import patch_command
from deploy.cli.plan import plan_command
from deploy.cli.publish import publish_command
from deploy.cli.roles import (
    drain_command,
    failback_command,
    maintenance_command,
    order_command,
    switchover_command,
    undrain_command,
)
from deploy.cli.status import history_command, status_command, watch_command
from deploy.prove.cli import prove_command


@click.group(
    "deploy",
    context_settings={"help_option_names": ["-h", "--help"]},
    commands=[
        agent_command,
        azure_command,
        check_command,
        drain_command,
        drill_command,
        failback_command,
        history_command,
        join_command,
        keys_command,
        lab_command,
        maintenance_command,
        order_command,
        patch_command,
        plan_command,
        publish_command,
        status_command,
        switchover_command,
        undrain_command,
        user_data_command,
        watch_command,
    ],
)
@click.version_option(__version__, message="%(version)s")
def root_command() -> None:
    """Deploy and operate an active-passive cluster, on Azure or in a local lab."""


azure_command.add_command(prove_command)
