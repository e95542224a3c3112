"""The `agent` and `user-data` commands, which print the files that a node is installed from."""

from pathlib import Path
from typing import Any

import click

from agent.config.keys import read_key
from deploy.cli.options import PATH_TYPE, key_option, setting_options
from deploy.cloud_init import find_omitted_setup_files, render_user_data
from deploy.cluster.nodes_info import read_nodes_info
from deploy.cluster.plan import build_plan
from deploy.cluster.settings import LOADER_CONF_SETTINGS, load_settings
from deploy.lab import BOOTSTRAP_URL
from deploy.operations.apply_release import resolve_signing_key
from deploy.release.application import build_application_files
from deploy.release.edit import RELEASE_CLUSTER_SETTINGS, build_agent, validate_key_is_current
from deploy.release.publish import load_cached_release
from deploy.release.published_secrets import review_secrets
from deploy.release.signing import format_allowed_signers, read_public_key
from deploy.state_dir import get_state_dir
from deploy.util.checkout import DEFAULT_NODES_FILE

CLUSTER_KEY_HELP = (
    "File with the cluster key, the secret that the nodes share. Default: cluster.key in the"
    " cluster's state directory, created if missing. To set up a node for an existing cluster, keep"
    " that cluster's release.json next to the key file. The node then gets the cluster's name,"
    " settings and trusted SSH keys from release.json. Without that file, the node trusts only your"
    " own SSH key."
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
    default=DEFAULT_NODES_FILE,
    help="JSON file with the names and addresses of the nodes.",
)
@click.option(
    "--bootstrap-url",
    default=BOOTSTRAP_URL,
    show_default=True,
    help="URL from which the node downloads its configuration and updates.",
)
@click.option("--cluster-key", "key_file", type=PATH_TYPE, help=CLUSTER_KEY_HELP)
@setting_options("name", *LOADER_CONF_SETTINGS, "setup", "secrets")
@key_option
def user_data_command(
    node: str,
    nodes_info: Path,
    bootstrap_url: str,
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
    state = get_state_dir(load_settings(None, overrides).name)
    key_dir = key_file.parent if key_file else state.path
    release = load_cached_release(key_dir)
    if release:
        published = {name: release.settings.by_name[name] for name in RELEASE_CLUSTER_SETTINGS}
        overrides = {"name": release.cluster} | published | overrides
    settings = build_plan(load_settings(None, overrides)).settings
    setup_files = build_application_files(settings)
    for message in review_secrets(settings, release, key_file or state.key_file):
        click.echo(message, err=True)
    if release:
        validate_key_is_current(release, key_file or state.key_file)
        allowed_signers = release.allowed_signers
    else:
        public_key = read_public_key(resolve_signing_key(key, key_dir))
        allowed_signers = format_allowed_signers([public_key])
    user_data = render_user_data(
        node,
        read_nodes_info(nodes_info),
        settings,
        bootstrap_url=bootstrap_url,
        cluster_key=read_key(key_file).hex() if key_file else state.ensure_key(),
        allowed_signers=allowed_signers,
        setup=setup_files,
    )
    if key_file is None:
        click.echo(f"The user data contains the cluster key from {state.key_file}.", err=True)
    if omitted_paths := find_omitted_setup_files([user_data], setup_files):
        base_url = bootstrap_url.rstrip("/")
        urls = [base_url + path.removeprefix("bootstrap") for path in omitted_paths]
        click.echo(
            "The setup files are too large to include in the user data. Make them available for"
            f" the node to download at {', '.join(urls)}.",
            err=True,
        )
    # Write bytes, because Windows would translate the line endings of text.
    click.echo(user_data.encode(), nl=False)
