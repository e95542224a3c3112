"""Keep `azure up` and `azure template` from changing or guessing an omitted setting."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from agent.config.release import Release
from agent.config.settings import Delivery
from deploy.azure.deployed_values import read_deployed_values
from deploy.azure.inventory import AzureCluster
from deploy.cluster.client_filter import needs_http_from, validate_http_from
from deploy.cluster.file_record import list_deleted_settings
from deploy.cluster.omitted_settings import (
    REMOVED_SERVICE_NOTICE,
    describe_leftovers,
    find_omitted_differences,
    format_toml_value,
    get_default,
    refuse_omitted_settings,
)
from deploy.cluster.operating_systems import UBUNTU_24_04
from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.settings import UNPUBLISHED_DELIVERIES, Settings, list_settings
from deploy.release.published_settings import read_published_settings
from deploy.release.site_releases import load_cached_release
from deploy.state_dir import StateDir

UNGUESSABLE_SETTINGS = ("image", "http_from", "cluster_port")
"""A wrong value would give a cluster another system, open its ports, or cut off its nodes."""

EARLIER_DEFAULTS = {"image": UBUNTU_24_04.image, "cluster_port": HTTP_PORT}
"""The values of a cluster that a version up to 0.17.1 has created without these settings."""

IRREVERSIBLE_SETTINGS = frozenset({*list_settings(Delivery.CREATION), "disk_gib", "web_site"})
"""`azure up` cannot return these settings to their defaults, so their lines must stay."""


def review_omitted_azure_settings(cluster: AzureCluster, fixed: Mapping[str, Any]) -> None:
    """Raise `CommandError` with the lines that an existing cluster needs, or note deleted lines.

    `fixed` has the deployed values of the settings that `azure up` cannot change.
    """
    settings = cluster.settings
    state = cluster.state_dir
    release = cluster.latest_release.release if cluster.latest_release else None
    deployed = {
        **read_deployed_values(cluster),
        **fixed,
        **read_published_settings(release, settings, state.key_file),
    }
    # A release that is only cached tells deleted lines apart, although its values may be outdated.
    release = release or load_cached_release(state.path)
    has_existed = release is not None and not state.is_cluster_new()
    unverified = guess_unread_settings(settings, state, deployed) if has_existed else {}
    validate_against_deployed(settings, state, release, deployed, unverified)
    deleted = find_omitted_differences(settings, deployed)
    cluster.setting_messages += describe_deleted_lines(settings, deleted)
    cluster.setting_messages += describe_leftovers(settings, deployed)
    if release and release.application and not settings.has_service:
        cluster.setting_messages.append(REMOVED_SERVICE_NOTICE)


def review_template_settings(settings: Settings, state: StateDir) -> None:
    """Raise `CommandError` with the lines that the template of a known cluster needs."""
    if not is_known_on_azure(state):
        validate_http_from(settings, ())
        return
    release = load_cached_release(state.path)
    deployed = state.read_deployed_settings()
    deployed |= read_published_settings(release, settings, state.key_file)
    # Until the cluster has run, the values of the last export are all that it can have.
    unverified = {} if state.is_cluster_new() else guess_unread_settings(settings, state, ())
    validate_against_deployed(settings, state, release, deployed, unverified)


def validate_against_deployed(
    settings: Settings,
    state: StateDir,
    release: Release | None,
    deployed: Mapping[str, Any],
    unverified: Mapping[str, Any],
) -> None:
    """Raise `CommandError` unless each omitted setting has its default or is a deleted line."""
    record = (*state.read_file_record(), *(release.file_settings if release else ()))
    deleted = list_deleted_settings(record, settings) - IRREVERSIBLE_SETTINGS
    differences = find_omitted_differences(settings, deployed)
    missing = {name: value for name, value in differences.items() if name not in deleted}
    if needs_http_from(settings) and "http_from" in deployed:
        missing["http_from"] = deployed["http_from"]
    refuse_omitted_settings(
        settings,
        {**missing, **unverified},
        has_service=bool(release and release.application),
        unverified=unverified,
    )
    validate_http_from(settings, deployed.get("http_from", ()))


def is_known_on_azure(state: StateDir) -> bool:
    """Return whether a cluster was deployed to Azure, or a template for it was exported."""
    return "resource_group" in state.read_endpoints_or_empty() or state.signers_file.exists()


def guess_unread_settings(
    settings: Settings, state: StateDir, read_names: Iterable[str]
) -> dict[str, Any]:
    """Return a value to suggest for each unguessable setting that is neither given nor read."""
    likely = EARLIER_DEFAULTS | state.read_deployed_settings()
    known = settings.explicit_names.union(read_names)
    return {
        name: likely.get(name, getattr(settings, name))
        for name in UNGUESSABLE_SETTINGS
        if name not in known
    }


def describe_deleted_lines(settings: Settings, deployed: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each deleted line that the changes of the release do not show."""
    for name in list_settings(*UNPUBLISHED_DELIVERIES):
        if name in deployed:
            scope = " for new VMs" if name in list_settings(Delivery.FIRST_BOOT) else ""
            yield (
                f"{settings.file} no longer has {name} = {format_toml_value(name, deployed[name])},"
                f" so the default {format_toml_value(name, get_default(settings, name))} applies"
                f"{scope}."
            )
