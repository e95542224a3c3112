"""Write a release to the directory of the operator's own web server."""

import json
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import click

from agent.config.release import Release
from deploy import CommandError
from deploy.cluster.settings import SETTINGS_FILE, Settings
from deploy.operations.apply_release import OperatorSession, announce_and_publish
from deploy.operations.named_cluster import NamedCluster, open_cluster_for_site, record_publication
from deploy.operations.publish import (
    apply_config_file,
    lacks_key_for_application,
    load_validated_settings,
    prepare_agent_update,
    prepare_first_release,
    record_published_nodes,
    validate_config_fits_cluster,
)
from deploy.operations.undelivered_settings import describe_undelivered_settings
from deploy.release.edit import APPLICATION_SETTINGS, build_agent, has_service_config
from deploy.release.publish import DirectorySite, fetch_and_cache_release
from deploy.state_dir import StateDir, get_state_dir

WITHHELD_APPLICATION_WARNING = (
    f"warning: the service in {SETTINGS_FILE} was not published, because the cluster's release has"
    f" no service yet. To publish the service, add --config {SETTINGS_FILE}."
)


def publish_to_directory(
    session: OperatorSession,
    site: DirectorySite,
    state_dir: Path | None,
    nodes_info: Path | None,
    config: Path | None,
    *,
    with_application: bool = True,
) -> Release:
    """Write a release to a web server's directory and return it, without waiting for the nodes.

    Without `state_dir`, the cluster is the one that the settings name.
    """
    settings = load_validated_settings(config, {})
    if not with_application:
        settings = omit_application(settings, ["setup"])
    try:
        cluster = open_cluster_for_site(settings, config, state_dir, site)
        state_dir = cluster.state.path if cluster.state else None
        key = cluster.find_signing_key(session.signing_key)
        previous = fetch_and_cache_release(site, state_dir, key)
        if previous:
            release = prepare_agent_update(session, previous.release, nodes_info)
            settings, warnings = select_settings_to_publish(cluster, release, site)
        else:
            settings = name_new_cluster(cluster)
            release = prepare_first_release(
                settings, cluster.find_nodes(nodes_info), settings.name, key
            )
            warnings = []
        if not nodes_info:
            warnings.extend(cluster.describe_ignored_nodes_file(release.nodes))
        for warning in warnings:
            click.echo(warning, err=True)
        release, files, _ = apply_config_file(release, config or SETTINGS_FILE, settings, state_dir)
        publication = announce_and_publish(
            session,
            site,
            previous,
            release,
            key=key,
            code=build_agent(),
            files=files,
            folder=state_dir,
            has_unapplied_input=bool(warnings) or lacks_key_for_application(settings, state_dir),
        )
    except OSError as error:
        raise CommandError(f"Could not write the release to {site.location}: {error}.") from error
    release = publication.after.release
    if cluster.state:
        record_publication(cluster.state, site, key)
        record_published_nodes(cluster.state, nodes_info)
        remind_to_copy_to_storage(cluster.state, site)
    if session.as_json:
        click.echo(json.dumps({"cluster": release.cluster, "generation": release.generation}))
    return release


def name_new_cluster(cluster: NamedCluster) -> Settings:
    """Return the settings for a first release, with the name that `user-data` has given the nodes.

    Raise `CommandError` if the settings file has another name.
    """
    state = cluster.state
    if not state or not state.key_file.exists():
        return cluster.settings
    name = state.path.name
    if state.path != get_state_dir(name).path or name == cluster.settings.name:
        return cluster.settings
    if "name" in cluster.settings.explicit_names:
        validate_config_fits_cluster(cluster.config or SETTINGS_FILE, name)
    return replace(cluster.settings, name=name)


def select_settings_to_publish(
    cluster: NamedCluster, release: Release, site: DirectorySite
) -> tuple[Settings, list[str]]:
    """Return the settings that `publish --to` applies to a release, and warnings about the rest.

    Raise `CommandError` if the `--config` file is for another cluster.
    """
    settings = cluster.settings
    if cluster.config:
        validate_config_fits_cluster(cluster.config, release.cluster)
        settings = replace(settings, name=release.cluster)
        if not cluster.state:
            return settings, []
        return settings, list(describe_undelivered_settings(settings, release, cluster.state))
    if not SETTINGS_FILE.exists():
        return settings, []
    if settings.name != release.cluster:
        warning = (
            f"warning: {SETTINGS_FILE} was not applied, because it does not have name ="
            f' "{release.cluster}". To apply a file, give it that name and use --config. If that'
            " cluster was published by mistake and has no nodes, delete"
            f" {site.path / 'bootstrap'} instead, and publish again."
        )
        return settings, [warning]
    if has_service_config(release):
        return settings, []
    # Do not add an application to an existing cluster unless --config asks for it.
    is_withheld = settings.has_application and "setup" in settings.explicit_names
    warnings = [WITHHELD_APPLICATION_WARNING] if is_withheld else []
    return omit_application(settings, APPLICATION_SETTINGS), warnings


def omit_application(settings: Settings, names: Iterable[str]) -> Settings:
    """Return the settings without the secrets, and with the named settings no longer applied."""
    return replace(settings, explicit_names=settings.explicit_names.difference(names), secrets=())


def remind_to_copy_to_storage(state: StateDir, site: DirectorySite) -> None:
    """Say that a release in a directory does not reach nodes which use an Azure storage account."""
    if state.read_endpoints_or_empty().get("storage"):
        click.echo(
            f"The nodes of cluster {state.path.name} download releases from its Azure storage"
            f" account. Copy the files from {site.location} to that account before you make another"
            " change to the cluster.",
            err=True,
        )
