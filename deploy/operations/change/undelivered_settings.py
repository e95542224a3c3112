"""Refuse a settings file that `publish` could apply only in part, because no release carries it.

Only a known difference is refused. The state directory of a pipeline or of a colleague may be
outdated, so Azure must confirm a difference in a setting that `azure up` can change.
"""

from pathlib import Path
from typing import Any

from agent.config.release import Release
from agent.config.settings import Delivery, format_setting_value
from deploy import LAB_STATE_DIR, CommandError
from deploy.cluster.file_record import list_deleted_settings
from deploy.cluster.omitted_settings import describe_leftovers, format_toml_value, normalize_value
from deploy.cluster.settings import (
    SETTING_FIELDS,
    SETTINGS_FILE,
    UNPUBLISHED_DELIVERIES,
    Settings,
    list_settings,
)
from deploy.state_dir import StateDir
from deploy.util.environment import get_program_command, quote_path
lazy from deploy.operations.azure import workflows

FIXED_ON_ANY_VMS = ("nodes", "cluster_port")
"""The settings that the nodes themselves have, and that a cluster can never change."""

OWN_VMS_REMEDY = (
    "The cluster runs on VMs that you created, so only your own tools could change that."
)
NEW_VMS_REMEDY = "Only a VM that `azure up` creates gets the new value."
DISK_REMEDY = "No command resizes or removes the shared disk. See docs/disk.md."
NEW_CLUSTER_REMEDY = "Only a new cluster can have another value."
UNCONFIRMED_REMEDY = (
    "If nobody has applied the setting yet, run `azure up` on an operator's computer."
)


def review_undelivered_settings(
    settings: Settings, release: Release, state: StateDir, config: Path
) -> list[str]:
    """Return a notice for each changed setting that only the operator can apply, or that is unsure.

    Raise `CommandError` if another command must apply a setting first, or if a fixed one differs.
    """
    deployed = read_deployed_settings(release, state)
    names = list_changed_settings(settings, deployed, state)
    option = "" if config == SETTINGS_FILE else f" --config {quote_path(config)}"
    program = get_program_command()
    if state.path == LAB_STATE_DIR:
        # The lab has no VM size, for example.
        if names := [name for name in names if name in deployed]:
            raise CommandError(
                f"Nothing was published, because the running lab cannot change {', '.join(names)}."
                f" Run `{program} lab down`, and then `{program} lab up{option}`. Or put this into"
                f" {config}:{format_lines(names, deployed)}"
            )
        return []

    endpoints = state.read_endpoints_or_empty()
    is_on_azure = "resource_group" in endpoints
    # Until the nodes run, `user-data` may still save other values.
    fixed_names: tuple[str, ...] = FIXED_ON_ANY_VMS if endpoints else ("nodes",)
    if is_on_azure:
        fixed_names = list_settings(Delivery.CREATION)
        # The nodes keep the URL of their web site. Only a storage account can be made private.
        if "://" in f"{settings.web_site} {deployed.get('web_site')}":
            fixed_names += ("web_site",)
    else:
        names = [name for name in names if name in deployed]  # Nothing could confirm the others.
    if fixed := [name for name in names if name in fixed_names and name in deployed]:
        raise CommandError(
            f"Nothing was published, because a cluster cannot change {', '.join(fixed)}. Put this"
            f" into {config}:{format_lines(fixed, deployed)}"
        )

    remedies = {name: choose_remedy(name, deployed, is_on_azure=is_on_azure) for name in names}
    # A setting that was never saved is compared with its default.
    doubted = {
        name: deployed.get(name, SETTING_FIELDS[name].default)
        for name in names
        if remedies[name] == UNCONFIRMED_REMEDY
    }
    is_pending = ask_azure(settings, doubted, state) if doubted else {}
    if pending := [name for name in is_pending if is_pending[name]]:
        raise CommandError(
            f"Nothing was published, because only `azure up` can apply {', '.join(pending)}. It"
            f" also publishes the rest of {config}, so run `{program} azure up{option}`."
        )
    notices = [
        describe_difference(name, settings, deployed, remedy)
        for name, remedy in remedies.items()
        if name not in is_pending
    ]
    return [*notices, *describe_leftovers(settings, doubted)]


def list_changed_settings(
    settings: Settings, deployed: dict[str, Any], state: StateDir
) -> list[str]:
    """Return the given or deleted settings that no release carries, and that have changed.

    A setting that was never saved counts as changed unless it has its default value.
    """
    given = settings.explicit_names | list_deleted_settings(state.read_file_record(), settings)
    return [
        name
        for name in list_settings(*UNPUBLISHED_DELIVERIES)
        if name in given
        if normalize_value(name, getattr(settings, name))
        != normalize_value(name, deployed.get(name, SETTING_FIELDS[name].default))
    ]


def choose_remedy(name: str, deployed: dict[str, Any], *, is_on_azure: bool) -> str:
    """Return what the operator can do about a changed setting, as far as this computer knows."""
    if not is_on_azure:  # `azure up` would create a second cluster.
        return NEW_CLUSTER_REMEDY if name in FIXED_ON_ANY_VMS else OWN_VMS_REMEDY
    if name == "disk_gib" and deployed.get(name):
        return DISK_REMEDY
    remedies = {Delivery.FIRST_BOOT: NEW_VMS_REMEDY, Delivery.CREATION: NEW_CLUSTER_REMEDY}
    return remedies.get(SETTING_FIELDS[name].metadata["delivery"], UNCONFIRMED_REMEDY)


def ask_azure(settings: Settings, saved: dict[str, Any], state: StateDir) -> dict[str, bool]:
    """Return by name whether Azure still lacks a setting. It is left out if that is unknown."""
    try:
        endpoints = state.read_azure_endpoints()
        return dict(workflows.find_pending_settings(endpoints, settings, saved))
    except CommandError, ModuleNotFoundError:  # A pipeline's role may not read the resources.
        return {}


def describe_difference(
    name: str, settings: Settings, deployed: dict[str, Any], remedy: str
) -> str:
    """Return the notice about a setting that `publish` leaves as it is."""
    wanted = format_setting_value(getattr(settings, name)) or "none"
    current = "may have another value"
    if name in deployed:
        current = f"last had {format_setting_value(deployed[name]) or 'none'}"
    return f"warning: `publish` cannot apply {name} = {wanted}. The cluster {current}. {remedy}"


def format_lines(names: list[str], deployed: dict[str, Any]) -> str:
    """Return the lines of a settings file that give the named settings their deployed values."""
    return "".join(f"\n    {name} = {format_toml_value(name, deployed[name])}" for name in names)


def read_deployed_settings(release: Release, state: StateDir) -> dict[str, Any]:
    """Return the cluster's settings by name, as far as this computer knows them."""
    values = state.read_deployed_settings()
    endpoints = state.read_endpoints_or_empty()
    if "frontend" in endpoints:
        values["frontend"] = endpoints["frontend"]
    if "resource_group" in endpoints and state.region_file.exists():
        values["region"] = state.read_region()
    return values | {"nodes": len(release.nodes)}
