"""`python -m deploy azure ...`: options in, one of the verbs out."""

import gc
import importlib
import json
from pathlib import Path
from typing import Any

import click
from rich.console import Console

from deploy import Refusal
from deploy.azure.az import subscription_of_az
from deploy.azure.state import state_of_cluster
from deploy.cluster.options import Command, path, settings_options
from deploy.cluster.settings import Settings, settings_of
from deploy.installed import to_install


def place_options(command: Command) -> Command:
    """Give a verb the options that say which Azure, and whose subscription."""
    for option in (
        click.option("--authority", help="Sign-in endpoint of another cloud, as https://HOST."),
        click.option("--arm-endpoint", help="Resource manager of another cloud, as https://HOST."),
        click.option(
            "--subscription",
            envvar="AZURE_SUBSCRIPTION_ID",
            help="Id of the subscription.  [AZURE_SUBSCRIPTION_ID, the cluster's, that of `az`]",
        ),
    ):
        command = option(command)
    return command


@click.group("azure")
def azure() -> None:
    """Create, compare and remove the cluster on Azure."""


@azure.command("up")
@settings_options
@place_options
@click.option("--adopt", is_flag=True, help="Take an empty resource group that is already there.")
@click.option("--yes", is_flag=True, help="Do not ask.")
def up_command(config: Path | None, *, adopt: bool, yes: bool, **options: Any) -> None:
    """Create the cluster, or apply changed settings."""
    place, settings = place_and_settings(config, options)
    azure_verbs().up(place, settings, plain_console(), adopt=adopt, yes=yes)


@azure.command("plan")
@settings_options
@place_options
@click.option("--adopt", is_flag=True, help="As for `azure up`.")
def plan_command(config: Path | None, *, adopt: bool, **options: Any) -> None:
    """Print what `azure up` would do; exits 0 for nothing, else 3."""
    place, settings = place_and_settings(config, options)
    if azure_verbs().plan(place, settings, plain_console(), adopt=adopt):
        click.get_current_context().exit(3)  # 2 is an error


@azure.command("template")
@settings_options
@place_options
def template_command(config: Path | None, **options: Any) -> None:
    """Print the cluster as an ARM template, for a pipeline."""
    template, key_file = azure_verbs().template(*place_and_settings(config, options))
    click.echo(json.dumps(template, indent=2))
    click.echo(f"template: its parameter clusterKey is the text of {key_file}.", err=True)


@azure.command("down")
@click.option("--config", type=path, help="File of settings, for the name.")
@click.option("--name", help="Name of the cluster and of its resource group.")
@place_options
@click.option("--disk", is_flag=True, help="Also delete the disk with your service's data.")
@click.option("--yes", is_flag=True, help="Do not ask for the name.")
def down_command(
    config: Path | None, *, name: str | None, disk: bool, yes: bool, **options: Any
) -> None:
    """Delete the cluster, if nothing else is in its resource group."""
    place, settings = place_and_settings(config, {"name": name, **options})
    azure_verbs().down(place, settings.name, plain_console(), disk=disk, yes=yes)


def plain_console() -> Console:
    """Azure's words as they are: no markup in them, and lines that a terminal wraps."""
    return Console(markup=False, highlight=False, soft_wrap=True)


def azure_verbs() -> Any:
    """The module that needs Azure's packages, loaded only by the verbs that do.

    The SDK's thousands of classes live as long as the process does: keeping the garbage collector
    off them saves half of the 2 s that loading and leaving them behind would take.
    """
    gc.disable()
    try:
        return importlib.import_module("deploy.azure.verbs")
    except ModuleNotFoundError as error:
        raise Refusal(f"{error.name} is not installed: {to_install('azure')}.") from error
    finally:
        gc.freeze()
        gc.enable()


def place_and_settings(config: Path | None, options: dict[str, Any]) -> tuple[Any, Settings]:
    """Which Azure, and the settings.

    A cluster that is there has its subscription in `endpoints.json`. That of `az` may have changed
    since, and would get a second cluster with the same key.
    """
    azure_verbs()  # missing packages are told first
    subscription = options.pop("subscription")
    endpoint, authority = options.pop("arm_endpoint"), options.pop("authority")
    for option, url in (("--arm-endpoint", endpoint), ("--authority", authority)):
        if url and not url.startswith("https://"):
            raise Refusal(f"{option} {url}: use an address that begins with https://.")
    settings = settings_of(config, options)
    if not subscription:
        cluster = state_of_cluster(settings.name).last_endpoints()
        subscription = cluster.get("subscription") or subscription_of_az()
    from deploy.azure.cloud import Place  # noqa: PLC0415 - needs Azure's packages

    return Place(subscription, endpoint or Place.arm_endpoint, authority or None), settings
