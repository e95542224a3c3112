"""Publish a release with this checkout's agent, and with new settings or application files."""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import click

from agent import ConfigError, __version__
from agent.config.release import Release
from agent.config.timing import BASE_TIMING_SETTINGS
from agent.util.json_codec import values_by_key
from deploy import CommandError
from deploy.cluster.nodes_info import read_nodes_info
from deploy.cluster.settings import (
    SETTINGS_FILE,
    Settings,
    load_settings,
    read_cluster_toml,
    validate_given_settings,
)
from deploy.cluster.setup_files import SetupFiles
from deploy.lab import LAB_CLUSTER_NAME as LAB_NAME
from deploy.lab import LAB_STATE_DIR
from deploy.lab.state import require_lab
from deploy.operations.apply_release import (
    ChangeRequest,
    ClusterSession,
    OperatorSession,
    announce_and_publish,
    open_release_site,
    require_root_for_lab,
    resolve_signing_key,
    wait_and_report,
)
from deploy.operations.lab import provide_service_packages
from deploy.operations.lab_differences import describe_lab_differences, omit_patch_window
from deploy.operations.rollout_progress import RolloutMonitor, has_version_failed
from deploy.operations.undelivered_settings import describe_undelivered_settings
from deploy.release.application import build_application_files
from deploy.release.edit import (
    AGENT_UPDATE_FIRST_HINT,
    APPLICATION_SETTINGS,
    ReleaseDraft,
    build_agent,
    build_first_release,
    build_next_release,
    describe_release_changes,
    has_service_config,
    set_agent_and_addresses,
    set_node_order,
)
from deploy.release.publish import SITE_DIR_NAME, DirectorySite, fetch_and_cache_release
from deploy.release.published_secrets import compare_applications, review_secrets
from deploy.release.signing import RECOVER_HINT, format_allowed_signers, read_public_key
from deploy.state_dir import StateDir
from deploy.status.cluster_view import (
    ClusterView,
    fetch_cluster_view,
    find_lagging_nodes,
)
from deploy.status.compat_0_5 import list_unsupported_settings
from deploy.status.compat_0_8 import validate_agents_support_application
from deploy.status.fetch import load_cluster_endpoints
from deploy.util.checkout import DEFAULT_NODES_FILE
from deploy.util.environment import get_program_command
from deploy.util.files import write_json

MISSING_CLUSTER_KEY_WARNING = (
    "warning: the new version was not published, because encrypting it requires the"
    " cluster key. The nodes keep their current version. To publish the new version, select the"
    f" cluster's state directory with --cluster. {RECOVER_HINT}"
)
NEW_AGENT_NOTICE = (
    "This release also replaces the agent on the nodes with the one of this installation (version"
    f" {__version__}). The nodes update one at a time, which can move the service to another node."
)
DEFAULT_REQUEST = ChangeRequest()
# Some settings are left out until every node has a newer agent. Such a request is never fulfilled,
# so stop waiting as soon as the nodes have applied the release.
AGENT_FIRST_REQUEST = ChangeRequest(
    is_fulfilled=lambda _view, _release: False,
    unfulfilled_message=(
        "Part of the --config file was not applied because it requires a newer agent."
        f" {AGENT_UPDATE_FIRST_HINT}"
    ),
    should_stop_waiting=lambda view, release: not find_lagging_nodes(view, release.generation),
)


class PreparedChange(NamedTuple):
    """A release to publish, the files to upload with it, and the outcome to wait for."""

    release: Release
    files: dict[str, bytes]
    request: ChangeRequest


def load_validated_settings(config: Path | None, options: Mapping[str, str]) -> Settings:
    """Load the settings for a running cluster, and raise `CommandError` for an invalid value.

    Timing settings are not checked against each other here, because that needs the nodes' values.
    """
    settings = load_settings(config, options)
    validate_given_settings(settings, settings.explicit_names, config)
    return settings


def publish_to_directory(
    session: OperatorSession,
    site: DirectorySite,
    state_dir: Path | None,
    nodes_info: Path | None,
    config: Path | None,
    *,
    with_application: bool = True,
) -> Release:
    """Write a release to a web server's directory and return it, without waiting for the nodes."""
    key = resolve_signing_key(session.signing_key, state_dir)
    try:
        previous = fetch_and_cache_release(site, state_dir, key)
        settings = load_validated_settings(config, {})
        if previous:
            release = prepare_agent_update(session, previous.release, nodes_info)
        else:
            nodes_file = nodes_info or DEFAULT_NODES_FILE
            release = prepare_first_release(settings, nodes_file, settings.name, key)
        if previous and config and state_dir:
            warn_about_undelivered_settings(settings, release, state_dir)
        if previous and not config and not has_service_config(release):
            # Do not add an application to an existing cluster unless --config asks for it.
            explicit_names = settings.explicit_names - set(APPLICATION_SETTINGS)
            settings = replace(settings, explicit_names=explicit_names, secrets=())
        if not with_application:
            explicit_names = settings.explicit_names - {"setup"}
            settings = replace(settings, explicit_names=explicit_names, secrets=())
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
        )
    except OSError as error:
        raise CommandError(f"Could not write the release to {site.location}: {error}.") from error
    release = publication.after.release
    if session.as_json:
        click.echo(json.dumps({"cluster": release.cluster, "generation": release.generation}))
    return release


def apply_config_file(
    release: Release,
    config: Path,
    settings: Settings,
    state_dir: Path | None,
    deferred_settings: Iterable[str] = (),
    *,
    is_quiet: bool = False,
) -> ReleaseDraft:
    """Return a draft of the next release with the `settings` that were loaded from `config`.

    The release is unchanged if the file is missing or names another cluster. `deferred_settings`
    are left out, because the agents on the nodes do not support them yet. `is_quiet` omits the
    messages about secret files.
    """
    if settings.name != release.cluster or not config.exists():
        return ReleaseDraft(release, {}, "")
    has_key = state_dir is not None and StateDir(state_dir).read_key() is not None
    if "notify" in settings.explicit_names and not has_key:
        raise CommandError(
            "The cluster key is required to encrypt the `notify` setting. Select the cluster's"
            f" state directory with --cluster. {RECOVER_HINT}"
        )
    if settings.secrets and not has_key:
        raise CommandError(
            "The cluster key is required to encrypt the files in the `secrets` setting. Select the"
            f" cluster's state directory with --cluster. {RECOVER_HINT}"
        )
    if "setup" in settings.explicit_names and settings.has_application and not has_key:
        settings = replace(settings, explicit_names=settings.explicit_names - {"setup"})
        click.echo(MISSING_CLUSTER_KEY_WARNING, err=True)
    setup_files: SetupFiles = {}
    if "setup" in settings.explicit_names or settings.secrets:
        setup_files = build_application_files(settings)
    key_file = StateDir(state_dir or Path()).key_file
    if not is_quiet:
        for message in review_secrets(settings, release, key_file):
            click.echo(message, err=True)
    try:
        return build_next_release(release, settings, setup_files, key_file, deferred_settings)
    except ConfigError as error:
        raise CommandError(f"{config}: {error}") from error


def publish_to_cluster(
    session: ClusterSession, nodes_info: Path | None, config: Path | None, *, installed: bool
) -> None:
    """Publish a release to the cluster's web site, wait for the nodes to apply it, and exit."""
    state = StateDir(session.state_dir)
    require_root_for_lab(session.state_dir)
    with open_release_site(session.state_dir) as site:
        key = resolve_signing_key(session.signing_key, session.state_dir)
        previous = fetch_and_cache_release(site, session.state_dir, key)
        files: dict[str, bytes] = {}
        request = DEFAULT_REQUEST
        if previous is None:
            release = prepare_first_release_for_running_nodes(state, nodes_info, config, key)
        else:
            release = prepare_agent_update(session, previous.release, nodes_info)
            if config:
                release, files, request = prepare_config_change(
                    session, release, config, installed=installed
                )
            else:
                print_config_drift(session, release)
        publication = announce_and_publish(
            session,
            site,
            previous,
            release,
            key=key,
            code=build_agent(),
            files=files,
            folder=session.state_dir,
        )
    if nodes_info and state.is_on_azure:
        write_json(state.nodes_file, read_nodes_info(nodes_info), directory_mode=0o700)
    wait_and_report(session, publication, request, unreachable_exit_code=0)


def load_settings_for_cluster(config: Path, cluster: str) -> Settings:
    """Load a `--config` file, and raise `CommandError` if it is meant for another cluster."""
    # A file without a name fits any cluster, and the lab accepts the file of any cluster.
    overrides = {}
    if "name" not in read_cluster_toml(config) or cluster == LAB_NAME:
        overrides["name"] = cluster
    settings = load_validated_settings(config, overrides)
    if settings.name != cluster:
        raise CommandError(
            f"{config} is for cluster {settings.name}, but the selected cluster is {cluster}. Use"
            " another file, or select another cluster with --cluster."
        )
    return settings


def prepare_config_change(
    session: ClusterSession, release: Release, config: Path, *, installed: bool
) -> PreparedChange:
    """Apply a `--config` file to a release, and return what to publish and what to wait for.

    `installed` means that the operator has already installed the application on the nodes.
    """
    settings = load_settings_for_cluster(config, release.cluster)
    warn_about_undelivered_settings(settings, release, session.state_dir)
    is_lab = session.state_dir == LAB_STATE_DIR
    if is_lab:
        settings = adapt_settings_to_lab(settings)

    view = fetch_cluster_view(load_cluster_endpoints(session.state_dir))
    if installed:
        validate_setup_may_be_skipped(settings)
    validate_agents_support_application(view, settings)
    release, files, deferred = apply_config_file(
        release, config, settings, session.state_dir, list_unsupported_settings(view)
    )
    if settings.service and is_lab:
        provide_service_packages(require_lab(), settings.service)
    has_setup = files or (deferred and settings.has_application)
    if installed and not has_setup:
        raise CommandError(
            f"--installed skips the setup script, but {config} names no such script."
            " Add the script to the `setup` setting, or omit --installed."
        )
    application = release.application
    if files and application:
        if installed:
            application = application._replace(is_preinstalled=True)
        if any(has_version_failed(node, application) for node in view.nodes):
            # A new publication number makes the nodes retry a version that has failed.
            application = application._replace(publication=application.publication + 1)
        release = release._replace(application=application)

    if deferred:
        return PreparedChange(release, files, AGENT_FIRST_REQUEST)
    if files:
        return PreparedChange(release, files, RolloutMonitor(session).build_request())
    return PreparedChange(release, files, DEFAULT_REQUEST)


def adapt_settings_to_lab(settings: Settings) -> Settings:
    """Return the settings to publish to the running lab, and print what works differently there."""
    for message in describe_lab_differences(settings, require_lab().suite):
        click.echo(message, err=True)
    return omit_patch_window(settings)


def warn_about_undelivered_settings(settings: Settings, release: Release, state_dir: Path) -> None:
    """Name each changed setting that publishing a release does not apply."""
    for warning in describe_undelivered_settings(settings, release, StateDir(state_dir)):
        click.echo(warning, err=True)


def validate_setup_may_be_skipped(settings: Settings) -> None:
    """Raise `CommandError` if `--installed` would skip work that the operator cannot have done."""
    if settings.secrets:
        raise CommandError(
            "--installed cannot be used with the `secrets` setting, because the nodes install"
            " secrets only when they set up a version. Publish without --installed."
        )
    if settings.service:
        raise CommandError(
            "--installed cannot be used with [service], because the nodes would neither share its"
            " directories nor tie its units to the active node. Publish without --installed."
        )


def print_config_drift(session: ClusterSession, release: Release) -> None:
    """Print how `./cluster.toml` differs from the cluster's settings, without applying it."""
    # The file may refer to setup files that exist only on another computer.
    with suppress(CommandError):
        if not SETTINGS_FILE.exists():
            return
        settings = load_validated_settings(SETTINGS_FILE, {})
        draft = apply_config_file(
            release, SETTINGS_FILE, settings, session.state_dir, is_quiet=True
        )
        if changes := describe_release_changes(release, draft.release):
            key_file = StateDir(session.state_dir).key_file
            changes += compare_applications(release, draft.release, key_file).lines
            command = f"{get_program_command()} publish --config {SETTINGS_FILE}"
            session.echo(
                f"{SETTINGS_FILE} has changes that are not applied to the cluster:"
                f" {'; '.join(changes)}. To apply them, run `{command}`."
            )


def prepare_first_release(settings: Settings, nodes_info: Path, cluster: str, key: Path) -> Release:
    """Return the first release of a cluster, with `key` as the only allowed signing key."""
    signers = format_allowed_signers([read_public_key(key)])
    nodes = read_nodes_info(nodes_info)
    return build_first_release(settings, nodes, build_agent(), signers, cluster=cluster)


def prepare_first_release_for_running_nodes(
    state: StateDir, nodes_info: Path | None, config: Path | None, key: Path
) -> Release:
    """Return the first release for a cluster whose nodes already run without one."""
    settings = load_validated_settings(config, {})
    is_lab = (state.path / SITE_DIR_NAME).is_dir()
    cluster_name = LAB_NAME if is_lab else state.read_azure_endpoints()["resource_group"]
    view = fetch_cluster_view(load_cluster_endpoints(state.path))
    if any(node.release and node.release.current_generation for node in view.nodes):
        raise CommandError(
            "The nodes have a release, but neither the web site nor this computer has it. A first"
            f" release would give the cluster a new ID. {RECOVER_HINT}"
        )
    validate_timing_matches_nodes(view, settings)
    return prepare_first_release(settings, nodes_info or state.nodes_file, cluster_name, key)


def prepare_agent_update(
    session: OperatorSession, release: Release, nodes_info: Path | None
) -> Release:
    """Return the release with this checkout's agent, and with the nodes in `nodes_info`, if any."""
    nodes = read_nodes_info(nodes_info) if nodes_info else release.nodes
    updated = set_agent_and_addresses(release, nodes, session.now())
    if updated.files != release.files:
        session.echo(NEW_AGENT_NOTICE)
    return set_node_order(updated, tuple(nodes))


def validate_timing_matches_nodes(view: ClusterView, settings: Settings) -> None:
    """Raise `CommandError` if a timing setting differs from the value that a node is using."""
    for node in view.nodes:
        for name in BASE_TIMING_SETTINGS:
            running = values_by_key(node)[name]
            configured = getattr(settings, name)
            if node.is_reachable and running is not None and running != configured:
                raise CommandError(
                    f"The setting {name} is {configured:g}, but {node.node} is running with"
                    f" {running:g}. A cluster's first release must use the same timing as the"
                    f" nodes. Set {name} = {running:g} in {SETTINGS_FILE}."
                )
