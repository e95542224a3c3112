"""Define the `azure` command group. `deploy.operations.azure.workflows` implements its commands."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from deploy import CommandError
from deploy.azure.az_cli import get_default_subscription
from deploy.cli.cluster_selection import CLUSTER_ENV_VAR
from deploy.cli.options import PATH_TYPE, all_setting_options, no_wait_option, parse_path
from deploy.cluster.settings import Settings, load_settings
from deploy.display.console import create_plain_console
from deploy.operations.change.apply_release import EXIT_NOT_APPLIED, ClusterSession
from deploy.operations.change.verdict import wait_after_deployment
from deploy.release.site_releases import Publication
from deploy.state_dir import get_state_dir
lazy from deploy.azure.client import AzureTarget
lazy from deploy.operations.azure import workflows

EXIT_CHANGES_PENDING = 3
"""The exit code of `azure plan` if there is something to do. Errors exit with 2."""


def azure_target_options[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Add the options that select the Azure cloud and subscription to a command."""
    for option in (
        click.option(
            "--authority",
            help=(
                "Sign-in URL of a non-default Azure cloud, such as Azure Government, in the"
                " form https://HOST."
            ),
        ),
        click.option(
            "--arm-endpoint",
            help=(
                "Resource Manager URL of a non-default Azure cloud, such as Azure Government,"
                " in the form https://HOST."
            ),
        ),
        click.option(
            "--subscription",
            envvar="AZURE_SUBSCRIPTION_ID",
            help=(
                "Azure subscription ID. The default is the first of these that is set:"
                " AZURE_SUBSCRIPTION_ID, the subscription saved for this cluster, or the"
                " Azure CLI's current subscription. Another subscription than the saved one is"
                " refused."
            ),
        ),
    ):
        command = option(command)
    return command


new_disk_option = click.option(
    "--new-disk",
    is_flag=True,
    help="Allow an empty shared disk in place of a lost one. Your service starts without its data.",
)


@click.group("azure")
def azure_command() -> None:
    """Create, update or delete the cluster on Azure."""


@azure_command.command("up")
@all_setting_options
@azure_target_options
@click.option(
    "--adopt", is_flag=True, help="Use an existing, empty resource group for the cluster."
)
@new_disk_option
@no_wait_option
@click.option("--yes", is_flag=True, help="Apply the changes without asking for confirmation.")
def up_command(
    config: Path | None, *, adopt: bool, new_disk: bool, no_wait: bool, yes: bool, **options: Any
) -> None:
    """Create the cluster on Azure, or apply changed settings.

    Unless it creates a VM or attaches a disk, `azure up` waits for the nodes as `publish` does, and
    has the same exit codes.
    """
    target, settings = resolve_cluster_target(config, options)

    def wait(publication: Publication, has_changed_resources: bool) -> None:
        session = ClusterSession("", as_json=False, state_dir=get_state_dir(settings.name).path)
        if not no_wait and not wait_after_deployment(
            session, publication, has_changed_resources=has_changed_resources
        ):
            click.get_current_context().exit(EXIT_NOT_APPLIED)

    console = create_plain_console()
    workflows.deploy_cluster(
        target, settings, console, adopt=adopt, new_disk=new_disk, yes=yes, wait=wait
    )


@azure_command.command("plan")
@all_setting_options
@azure_target_options
@click.option(
    "--adopt",
    is_flag=True,
    help="Show the plan for creating the cluster in an existing, empty resource group.",
)
@new_disk_option
def plan_command(config: Path | None, *, adopt: bool, new_disk: bool, **options: Any) -> None:
    """Show what `azure up` would change.

    `azure plan` compares your settings with the resources on Azure, and changes nothing. The exit
    code is 3 if `azure up` would change something, and 0 if not. A difference that `azure up`
    cannot apply, such as a new size of the disk, does not count.
    """
    target, settings = resolve_cluster_target(config, options)
    has_changes = workflows.preview_changes(
        target, settings, create_plain_console(), adopt=adopt, new_disk=new_disk
    )
    if has_changes:
        click.get_current_context().exit(EXIT_CHANGES_PENDING)


@azure_command.command("template")
@all_setting_options
@azure_target_options
def template_command(config: Path | None, **options: Any) -> None:
    """Print an ARM template that creates the cluster."""
    target, settings = resolve_cluster_target(config, options)
    template, key_file = workflows.generate_template(target, settings)
    click.echo(json.dumps(template, indent=2))
    click.echo(
        f"Set the template's clusterKey parameter to the contents of {key_file}.",
        err=True,
    )


@azure_command.command("down")
@click.option(
    "--config", type=PATH_TYPE, help="Settings file from which to read the cluster's name."
)
@click.option("--name", help="Name of the cluster and of its resource group.")
@azure_target_options
@click.option("--disk", is_flag=True, help="Also delete the shared disk with your service's data.")
@click.option("--yes", is_flag=True, help="Delete without asking for confirmation.")
def down_command(
    config: Path | None, *, name: str | None, disk: bool, yes: bool, **options: Any
) -> None:
    """Delete the cluster and its resource group.

    `azure down` refuses to delete anything if the cluster's Azure resource group contains resources
    that `azure up` did not create.
    """
    target, settings = resolve_cluster_target(config, {"name": name, **options})
    if not name:
        validate_no_other_cluster_is_selected(settings.name)
    workflows.delete_cluster(target, settings.name, create_plain_console(), disk=disk, yes=yes)


def validate_no_other_cluster_is_selected(name: str) -> None:
    """Raise `CommandError` if the operator's other commands go to another cluster than this one."""
    selected = os.environ.get(CLUSTER_ENV_VAR) or name
    if selected != name and parse_path(selected).resolve() != get_state_dir(name).path.resolve():
        raise CommandError(
            f"Nothing was deleted, because {CLUSTER_ENV_VAR} selects {selected}, but this command"
            f" would delete cluster {name}. Name the cluster to delete with --name."
        )


def resolve_cluster_target(
    config: Path | None, options: dict[str, Any]
) -> tuple[AzureTarget, Settings]:
    """Return the target and the settings, and refuse another subscription than the cluster's."""
    target, settings = resolve_target_and_settings(config, options)
    state = get_state_dir(settings.name)
    saved = state.read_endpoints_or_empty().get("subscription")
    if saved and saved.lower() != target.subscription.lower():
        raise CommandError(
            f"Cluster {settings.name} is in subscription {saved}, but --subscription or"
            f" AZURE_SUBSCRIPTION_ID selects {target.subscription}. If you mean that cluster, add"
            f" `--subscription {saved}`. A second cluster needs another `name`. If the cluster is"
            f" no longer in its subscription, move the directory {state.path} away."
        )
    return target, settings


def resolve_target_and_settings(
    config: Path | None, options: dict[str, Any]
) -> tuple[AzureTarget, Settings]:
    """Return the Azure subscription and cloud to use, and the cluster's settings.

    The subscription comes from the options, else from the cluster's `endpoints.json`, else from
    `az`. The saved one must win over `az`, whose default may have changed since the deployment:
    another subscription would get a second cluster with the same key.
    """
    default_endpoint = AzureTarget.arm_endpoint  # This reports a missing SDK before other errors.
    subscription = options.pop("subscription")
    arm_endpoint = options.pop("arm_endpoint") or default_endpoint
    authority = options.pop("authority")
    for option, url in (("--arm-endpoint", arm_endpoint), ("--authority", authority)):
        if url and not url.startswith("https://"):
            raise CommandError(f"{option} must be a URL that begins with https://, not {url}.")
    settings = load_settings(config, options)
    if not subscription:
        endpoints = get_state_dir(settings.name).read_endpoints_or_empty()
        subscription = endpoints.get("subscription") or get_default_subscription()
    return AzureTarget(subscription, arm_endpoint, authority or None), settings
