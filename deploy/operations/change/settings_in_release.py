"""Keep the commands that do not read Azure from changing or guessing an omitted setting."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from agent.config.release import Release
from agent.config.settings import Delivery
from deploy import LAB_STATE_DIR
from deploy.cluster.file_record import list_deleted_settings
from deploy.cluster.omitted_settings import find_omitted_differences, refuse_omitted_settings
from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.settings import Settings, list_settings
from deploy.release.published_settings import read_published_settings
from deploy.state_dir import StateDir


def review_omitted_settings(
    settings: Settings, release: Release | None, state_dir: Path | None
) -> Settings:
    """Return the settings to publish after `release`, or raise `CommandError` with lines to add.

    Of the settings that no release carries, only the fixed ones are compared. This computer's copy
    of the others may be outdated.
    """
    state = StateDir(state_dir) if state_dir else None
    has_service = bool(release and release.application)
    fixed = read_fixed_settings(state) if state else {}
    if state_dir == LAB_STATE_DIR:
        # The file describes the real cluster, so the lab keeps the options of `lab up`.
        refuse_omitted_settings(settings, {}, has_service=has_service)
        return replace(settings, **find_omitted_differences(settings, fixed))
    published = read_published_settings(release, settings, state.key_file if state else None)
    if state and not release:
        published = state.read_node_options()
    deleted = list_deleted_settings(release.file_settings if release else (), settings)
    kept = {name: value for name, value in published.items() if name not in deleted}
    missing = find_omitted_differences(settings, kept | fixed)
    unverified = guess_unknown_port(settings, fixed) if has_service else {}
    refuse_omitted_settings(
        settings, missing | unverified, has_service=has_service, unverified=unverified
    )
    return settings


def review_first_settings(settings: Settings, state: StateDir | None) -> Settings:
    """Return the settings for a first release, which must not undo an option of `user-data`."""
    if not state:
        return settings
    if settings.file:
        return review_omitted_settings(settings, None, state.path)
    return replace(settings, **state.read_node_options())


def validate_planned_settings(settings: Settings, state: StateDir) -> None:
    """Raise `CommandError` if `plan` would show a default that a known cluster does not have."""
    saved = state.read_deployed_settings() if state.endpoints_file.exists() else {}
    is_on_azure = "resource_group" in state.read_endpoints_or_empty()
    names = {"cluster_port", "image", "http_from"} if is_on_azure else {"cluster_port"}
    names -= list_deleted_settings(state.read_file_record(), settings) - {"cluster_port"}
    known = {name: saved[name] for name in names if name in saved}
    refuse_omitted_settings(settings, find_omitted_differences(settings, known))


def read_fixed_settings(state: StateDir) -> dict[str, Any]:
    """Return the settings that were fixed at the cluster's creation, as far as they are known."""
    # On the operator's own VMs, the other fixed settings describe nothing that the command made.
    is_on_azure = "resource_group" in state.read_endpoints_or_empty()
    names = list_settings(Delivery.CREATION) if is_on_azure else ("cluster_port",)
    saved = state.read_deployed_settings()
    return {name: saved[name] for name in names if name in saved}


def guess_unknown_port(settings: Settings, known: dict[str, Any]) -> dict[str, Any]:
    """Return the `cluster_port` to suggest if a service needs that setting and nothing gives it."""
    is_known = "cluster_port" in known or "cluster_port" in settings.explicit_names
    return {"cluster_port": HTTP_PORT} if settings.has_service and not is_known else {}
