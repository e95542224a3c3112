"""The `agent` and `user-data` commands, which print the files that a node is installed from."""

import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from agent.config.cluster_keys import read_key
from agent.config.release import Release
from deploy import CommandError
from deploy.cli.cluster_selection import get_state_root
from deploy.cli.options import PATH_TYPE, key_option, setting_options
from deploy.cloud_init import embeds_setup_files, render_user_data
from deploy.cluster.omitted_settings import refuse_omitted_settings
from deploy.cluster.plan import build_plan
from deploy.cluster.settings import LOADER_CONF_SETTINGS, Settings, load_settings
from deploy.operations.change.settings_in_release import guess_unknown_port, review_omitted_settings
from deploy.operations.publish.user_data import open_cluster_for_node
from deploy.release.edit import (
    RELEASE_CLUSTER_SETTINGS,
    build_agent,
    require_node,
    validate_key_is_current,
)
from deploy.release.key_evidence import depends_on_key
from deploy.release.published_secrets import review_secrets
from deploy.release.signing import RECOVER_HINT, format_allowed_signers, read_public_key
from deploy.release.version_content import build_version_files
from deploy.state_dir import StateDir, get_state_dir
from deploy.status.judging.running_cluster import RunningCluster
from deploy.util.files import is_writable, write_json

CLUSTER_KEY_HELP = (
    "File with the cluster key, the secret that the nodes share. Default: cluster.key in the"
    " cluster's state directory, created if missing. To set up a node for an existing cluster, keep"
    " that cluster's release.json next to the key file. The node then gets the cluster's name,"
    " settings and trusted SSH keys from release.json. Without that file, the node trusts only your"
    " own SSH key."
)
OMITTED_FILES_NOTICE = (
    "The user data has no room for the service's files, so the node downloads them with the newest"
    " release. Publish these same files, unless you already have."
)


@click.command("agent")
def agent_command() -> None:
    """Print loader.py, the agent program that every node runs."""
    click.echo(build_agent(), nl=False)


@click.command("user-data")
@click.argument("node")
@click.option(
    "--nodes-info",
    type=PATH_TYPE,
    help="JSON file with the names and addresses of the nodes. Default: the nodes that this"
    " computer knows for the cluster, or else nodes_info.json.",
)
@click.option(
    "--bootstrap-url",
    help="URL from which the node downloads its configuration and updates. Default: the cluster's"
    " release web site, or else the web_site setting, followed by /bootstrap.",
)
@click.option("--cluster-key", "key_file", type=PATH_TYPE, help=CLUSTER_KEY_HELP)
@setting_options("name", *LOADER_CONF_SETTINGS, "setup", "secrets")
@key_option
def user_data_command(
    node: str,
    nodes_info: Path | None,
    bootstrap_url: str | None,
    key_file: Path | None,
    *,
    key: str,
    **options: Any,
) -> None:
    """Print the cloud-init user data that sets up a node.

    Use `user-data` if you create the VMs with your own tools, and pass its output as custom data to
    the VM that is to become NODE. Keep the output secret, because it contains the cluster key. Do
    not put it in Azure's userData field, which every process on the VM can read.

    The node's settings are taken from the options, from the cluster's latest release if this
    computer has one, from cluster.toml, or from the defaults, in that order.
    """
    overrides = {name: value for name, value in options.items() if value not in (None, ())}
    validate_bootstrap_url(bootstrap_url)
    cluster, allowed_signers = open_cluster_for_node(
        load_settings(None, overrides), key_file, nodes_info, bootstrap_url, key
    )
    state = cluster.state or get_state_dir(cluster.settings.name)
    release = cluster.release
    settings = build_plan(load_node_settings(overrides, state, release)).settings
    setup_files = build_version_files(settings, partial(click.echo, err=True))
    validate_cluster_key_file(release, key_file or state.key_file)
    running = RunningCluster(None, release, state.path)
    for message in review_secrets(settings, release, key_file or state.key_file, running):
        click.echo(message, err=True)
    nodes = cluster.find_nodes(nodes_info, bootstrap_url)
    if release:
        with cluster.explain_recorded_nodes():
            require_node(release, node)
    if not nodes_info and (problem := cluster.describe_ignored_nodes_file(nodes)):
        click.echo(f"warning: the node list was not applied. {problem}", err=True)
    bootstrap_url = bootstrap_url or cluster.find_bootstrap_url(nodes)
    signing_key = None
    if not release:
        signing_key = cluster.find_signing_key(key)
        allowed_signers = format_allowed_signers([read_public_key(signing_key)])
    user_data = render_user_data(
        node,
        nodes,
        settings,
        bootstrap_url=bootstrap_url,
        cluster_key=read_key(key_file).hex() if key_file else state.ensure_key(),
        allowed_signers=allowed_signers,
        setup=setup_files,
    )
    is_new_cluster = state.path.parent == get_state_root() and not state.endpoints_file.exists()
    # Without `cluster.state`, the directory has the records of another cluster of the same name.
    if signing_key and is_new_cluster and cluster.state and is_writable(state.path):
        # The first release must agree with the nodes that boot from this document.
        state.write_signing_key_path(signing_key)
        state.write_settings(settings)
        if nodes_info:
            write_json(state.nodes_file, nodes, directory_mode=0o700)
    if key_file is None:
        click.echo(f"The user data contains the cluster key from {state.key_file}.", err=True)
    if setup_files and not embeds_setup_files(user_data):
        click.echo(OMITTED_FILES_NOTICE, err=True)
    # Write bytes, because Windows would translate the line endings of text.
    click.echo(user_data.encode(), nl=False)


def validate_bootstrap_url(url: str | None) -> None:
    """Raise `CommandError` if a node could not download releases from a `--bootstrap-url`."""
    if url and not re.match(r"(?i)https?://[^\s/]", url):
        raise CommandError(
            f"Invalid value {url!r} for --bootstrap-url. Use a URL that begins with https:// or"
            " http://, such as https://releases.example.com/bootstrap."
        )


def load_node_settings(
    options: dict[str, Any], state: StateDir, release: Release | None
) -> Settings:
    """Return a node's settings from the options, the release, cluster.toml and the saved ones."""
    if not release:
        return review_omitted_settings(load_settings(None, options), None, state.path)
    published = {name: release.settings.by_name[name] for name in RELEASE_CLUSTER_SETTINGS}
    settings = load_settings(None, {"name": release.cluster} | published | options)
    # No release carries these settings, but a node needs them.
    saved = state.read_settings() | state.read_endpoints_or_empty()
    missing: dict[str, Any] = {
        name: int(saved[name])
        for name in ("cluster_port", "disk_gib")
        if name not in settings.explicit_names and str(saved.get(name)).isdecimal()
    }
    unverified = guess_unknown_port(settings, missing)
    refuse_omitted_settings(settings, unverified, unverified=unverified)
    return replace(settings, **missing)


def validate_cluster_key_file(release: Release | None, key_file: Path) -> None:
    """Raise `CommandError` if a new node would get another cluster key than the release uses."""
    if not release:
        return
    if depends_on_key(release) and not key_file.exists():
        raise CommandError(f"The cluster key file {key_file} does not exist. {RECOVER_HINT}")
    validate_key_is_current(release, key_file)
