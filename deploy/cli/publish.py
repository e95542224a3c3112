"""The verb `publish`: the agent of this checkout, to a cluster or to a folder."""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import click

from agent import ConfigError
from agent.config.release import Release
from agent.config.timing import BASE_TIMING_SETTINGS
from agent.util.json_codec import values_by_key
from deploy import CommandError
from deploy.cli.cluster_selection import (
    CLUSTER_ENV_VAR,
    CLUSTER_OPTION_HELP,
    resolve_cluster,
    select_cluster_for_publish,
)
from deploy.cli.options import key_option, parse_path
from deploy.cluster.nodes_info import read_nodes_info
from deploy.cluster.settings import (
    SETTINGS_FILE,
    Settings,
    load_settings,
    read_cluster_toml,
    validate_setting_values,
)
from deploy.cluster.setup_files import read_setup_files
from deploy.lab import LAB_CLUSTER_NAME as LAB_NAME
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
from deploy.operations.rollout_progress import RolloutMonitor, has_version_failed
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
from deploy.release.signing import format_allowed_signers, read_public_key
from deploy.state_dir import StateDir
from deploy.status.cluster_view import (
    ClusterView,
    fetch_cluster_view,
    find_lagging_nodes,
    list_unsupported_settings,
)
from deploy.status.fetch import load_cluster_endpoints
from deploy.util.checkout import DEFAULT_NODES_FILE
from deploy.util.environment import get_program_command
from deploy.util.files import write_json

MISSING_CLUSTER_KEY_WARNING = (
    "setup: the nodes keep their application. To bring this one, name the cluster's state folder"
    " with --cluster: it has the key."
)
DEFAULT_REQUEST = ChangeRequest()
UPLOAD_REMINDER = (
    "The nodes of {} get releases from its storage account: copy these files there before the next"
    " order."
)
AGENT_FIRST_REQUEST = ChangeRequest(
    is_fulfilled=lambda _view, _release: False,
    unfulfilled_message=f"what --config says {AGENT_UPDATE_FIRST_HINT}",
    should_stop_waiting=lambda view, release: (
        not find_lagging_nodes(view, release.generation)
    ),  # nothing more to wait for
)


@click.command("publish")
@click.option(
    "--to", "directory", type=parse_path, help="A web server's folder; without: the cluster's."
)
@click.option("--cluster", envvar=CLUSTER_ENV_VAR, metavar="NAME|FOLDER", help=CLUSTER_OPTION_HELP)
@click.option("--nodes-info", type=parse_path, help="Other addresses, and the order, of the nodes.")
@click.option(
    "--config",
    type=parse_path,
    help="Settings that running nodes take, such as setup, pause_seconds and notify. "
    f" [{SETTINGS_FILE}, for a first release and with --to]",
)
@click.option(
    "--installed",
    is_flag=True,
    help="With --config: the nodes have this version of your application, by hand.",
)
@key_option
@click.option("--json", "as_json", is_flag=True, help="What happened, as JSON.")
def publish_command(
    directory: Path | None,
    cluster: str | None,
    nodes_info: Path | None,
    config: Path | None,
    *,
    installed: bool,
    key: str,
    as_json: bool,
) -> None:
    """Bring a new agent to the nodes, or your application.

    This ends when all nodes know of the new release. They then update one at a time: `status`
    shows how far they are. The order, drained nodes and whatever else the other verbs have
    changed stays. A node is replaced by its new addresses in --nodes-info. To go back, publish
    from an older checkout.

    A new version of your application comes to one node after the other, and this waits for the
    end. Ctrl-C leaves the nodes at it.

    Exit code 0: every node that is reached knows of it; 1: one does not in time; 2: error.
    """
    if installed and (directory or not config):
        raise CommandError("--installed: use it with --config, whose `setup` names the files.")
    if directory:
        state = resolve_cluster(cluster, allow_new=True) if cluster else None
        publish_to_directory(
            OperatorSession(key, as_json), DirectorySite(directory), state, nodes_info, config
        )
        if state and StateDir(state).read_endpoints_or_empty().get("storage"):
            click.echo(UPLOAD_REMINDER.format(state.name), err=True)
    else:
        folder = select_cluster_for_publish(cluster, config)
        publish_to_cluster(
            ClusterSession(key, as_json, folder), nodes_info, config, installed=installed
        )


def load_validated_settings(config: Path | None, options: Mapping[str, str]) -> Settings:
    """The settings of a file, for nodes that run. Raises `Refusal` for a value that can't be.

    Whether its times fit is to be seen together with those of the nodes.
    """
    settings = load_settings(config, options)
    try:
        validate_setting_values(settings, sorted(settings.explicit_names))
    except ConfigError as error:
        raise CommandError(f"{config or SETTINGS_FILE}: {error}") from error
    return settings


def publish_to_directory(
    signer: OperatorSession,
    site: DirectorySite,
    state: Path | None,
    nodes_info: Path | None,
    config: Path | None,
) -> Release:
    """Publish to a folder that any web server serves. This does not wait for any nodes."""
    key = resolve_signing_key(signer.signing_key, state)
    try:
        before = fetch_and_cache_release(site, state, key)
        settings = load_validated_settings(config, {})
        if before:
            wanted = prepare_agent_update(signer, before.release, nodes_info)
        else:
            wanted = prepare_first_release(
                settings, nodes_info or DEFAULT_NODES_FILE, settings.name, key
            )
        if before and not (config or has_service_config(wanted)):  # nobody has asked for that
            settings = replace(
                settings, explicit_names=settings.explicit_names - {*APPLICATION_SETTINGS}
            )
        wanted, files, _ = apply_config_file(wanted, config or SETTINGS_FILE, settings, state)
        published = announce_and_publish(
            signer, site, before, wanted, key=key, code=build_agent(), files=files, folder=state
        )
    except OSError as error:
        raise CommandError(f"{site.location}: can't be written: {error}.") from error
    release = published.after.release
    if signer.as_json:
        click.echo(json.dumps({"cluster": release.cluster, "generation": release.generation}))
    return release


def apply_config_file(
    release: Release, file: Path, settings: Settings, state: Path | None, later: Iterable[str] = ()
) -> ReleaseDraft:
    """The next release with the settings of a file, if that is for this cluster."""
    if settings.name != release.cluster or not file.exists():
        return ReleaseDraft(release, {}, "")
    has_key = state is not None and StateDir(state).read_key() is not None
    if "notify" in settings.explicit_names and not has_key:
        raise CommandError("notify: needs the cluster's key: name its state folder with --cluster.")
    if "setup" in settings.explicit_names and settings.setup and not has_key:
        settings = replace(settings, explicit_names=settings.explicit_names - {"setup"})
        click.echo(MISSING_CLUSTER_KEY_WARNING, err=True)
    setup = read_setup_files(settings.setup) if "setup" in settings.explicit_names else {}
    try:
        return build_next_release(
            release, settings, setup, StateDir(state or Path()).key_file, later
        )
    except ConfigError as error:
        raise CommandError(f"{file}: {error}") from error


def publish_to_cluster(
    caller: ClusterSession, nodes_info: Path | None, config: Path | None, *, installed: bool
) -> None:
    """Publish to a cluster's web site, and wait for its nodes."""
    state = StateDir(caller.state_dir)
    require_root_for_lab(caller.state_dir)
    with open_release_site(caller.state_dir) as site:
        key = resolve_signing_key(caller.signing_key, caller.state_dir)
        before, request, files = (
            fetch_and_cache_release(site, caller.state_dir, key),
            DEFAULT_REQUEST,
            dict[str, bytes](),
        )
        if before is None:
            settings, is_lab = (
                load_validated_settings(config, {}),
                (caller.state_dir / SITE_DIR_NAME).is_dir(),
            )
            cluster = LAB_NAME if is_lab else state.read_azure_endpoints()["resource_group"]
            validate_timing_matches_nodes(
                fetch_cluster_view(load_cluster_endpoints(caller.state_dir)), settings
            )
            wanted = prepare_first_release(settings, nodes_info or state.nodes_file, cluster, key)
        else:
            wanted = prepare_agent_update(caller, before.release, nodes_info)
        if before and config:
            wanted, files, request = prepare_config_change(
                caller, wanted, config, installed=installed
            )
        elif before:
            print_config_drift(caller, wanted)
        published = announce_and_publish(
            caller,
            site,
            before,
            wanted,
            key=key,
            code=build_agent(),
            files=files,
            folder=caller.state_dir,
        )
    if nodes_info and state.is_on_azure:
        write_json(state.nodes_file, read_nodes_info(nodes_info), directory_mode=0o700)
    wait_and_report(caller, published, request, unreachable_exit_code=0)


def prepare_config_change(
    caller: ClusterSession, release: Release, config: Path, *, installed: bool
) -> tuple[Release, dict[str, bytes], ChangeRequest]:
    """The release with what a file says, the files for the web site, and what to wait for."""
    is_here = "name" not in read_cluster_toml(config) or release.cluster == LAB_NAME
    options = {"name": release.cluster} if is_here else {}
    settings = load_validated_settings(config, options)
    if settings.name != release.cluster:
        raise CommandError(
            f"{config}: is for the cluster {settings.name}, not for {release.cluster}."
        )
    view = fetch_cluster_view(load_cluster_endpoints(caller.state_dir))
    release, files, waits = apply_config_file(
        release, config, settings, caller.state_dir, list_unsupported_settings(view)
    )
    if installed and not (files or (waits and settings.setup)):
        raise CommandError(f"--installed: {config} names no `setup` for this cluster.")
    if files and (application := release.application):
        application = application._replace(is_preinstalled=installed or application.is_preinstalled)
        if any(has_version_failed(node, application) for node in view.nodes):  # these try it again
            application = application._replace(publication=application.publication + 1)
        release = release._replace(application=application)
    if waits:
        return release, files, AGENT_FIRST_REQUEST
    return release, files, RolloutMonitor(caller).build_request() if files else DEFAULT_REQUEST


def print_config_drift(caller: ClusterSession, release: Release) -> None:
    """Say how `cluster.toml` differs from what nodes have, which this command does not change."""
    with suppress(CommandError):  # it may name files that only other computers have
        if SETTINGS_FILE.exists():
            settings = load_validated_settings(SETTINGS_FILE, {})
            wanted = apply_config_file(release, SETTINGS_FILE, settings, caller.state_dir).release
            if lines := describe_release_changes(release, wanted):
                command = f"{get_program_command()} publish --config {SETTINGS_FILE}"
                caller.echo(
                    f"{SETTINGS_FILE} differs: {'; '.join(lines)}. `{command}` brings that."
                )


def prepare_first_release(settings: Settings, nodes_info: Path, cluster: str, key: Path) -> Release:
    """A cluster's first release, for the nodes of a file."""
    signers = format_allowed_signers([read_public_key(key)])
    return build_first_release(
        settings, read_nodes_info(nodes_info), build_agent(), signers, cluster=cluster
    )


def prepare_agent_update(
    signer: OperatorSession, before: Release, nodes_info: Path | None
) -> Release:
    """The agent of the checkout for the same nodes, or for those of a file, in their order."""
    nodes = read_nodes_info(nodes_info) if nodes_info else before.nodes
    return set_node_order(set_agent_and_addresses(before, nodes, signer.now()), tuple(nodes))


def validate_timing_matches_nodes(view: ClusterView, settings: Settings) -> None:
    """Refuse a first release with other times than those that the nodes run with."""
    for node in view.nodes:
        for name in BASE_TIMING_SETTINGS:
            runs, said = values_by_key(node)[name], getattr(settings, name)
            if node.is_reachable and runs is not None and runs != said:
                raise CommandError(
                    f"{name} = {said:g}, but {node.node} runs with {runs:g}, and that is fixed:"
                    f" write {name} = {runs:g} into {SETTINGS_FILE}."
                )
