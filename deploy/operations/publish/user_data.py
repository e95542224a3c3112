"""Decide which cluster the output of `user-data` is for, and whose releases the new node accepts.

`user-data` sees no release web site, and two clusters may have the same name. A node with the wrong
cluster ID rejects every release, whereas a node without one takes the ID of its first release.
"""

from pathlib import Path

import click

from agent.config.cluster_keys import read_key
from deploy import CommandError
from deploy.cluster.nodes_info import have_common_address, read_nodes_info
from deploy.cluster.settings import Settings
from deploy.operations.publish.named_cluster import NamedCluster
from deploy.release.edit import format_key_label, is_allowed_signer
from deploy.release.signing import (
    find_signing_key,
    format_allowed_signers,
    parse_allowed_signers,
    read_public_key,
)
from deploy.release.site_releases import load_cached_release
from deploy.state_dir import StateDir, get_state_dir
from deploy.util.environment import quote_path


def open_cluster_for_node(
    settings: Settings,
    key_file: Path | None,
    nodes_file: Path | None,
    bootstrap_url: str | None,
    key_option: str,
) -> tuple[NamedCluster, str]:
    """Return a new node's cluster and its `allowed_signers`, which are "" for a new cluster."""
    state = find_state_of_key(key_file, get_state_dir(settings.name))
    release = load_cached_release(state.path)
    cluster = NamedCluster(settings, None, state, release)
    if not release:
        return cluster, ""
    if is_cluster_certain(state, settings.name, bootstrap_url):
        return cluster, release.allowed_signers
    keys = parse_allowed_signers(release.allowed_signers)
    if not nodes_file:
        # The cluster's first `user-data` has saved the `web_site` of its nodes.
        if not bootstrap_url and state.read_settings().get("web_site") == settings.web_site:
            return cluster, release.allowed_signers
        return cluster, format_allowed_signers(keys)

    nodes = read_nodes_info(nodes_file)
    own_key = read_untrusted_key(key_option, settings, release.allowed_signers)
    is_different = own_key or nodes.keys() != release.nodes.keys()
    if is_different and not have_common_address(release.nodes, nodes):
        click.echo(
            f"warning: {nodes_file} has none of the addresses that were published for cluster"
            f" {settings.name}, so the user data is for a new cluster. Give each cluster a name of"
            " its own. If the nodes have only moved, first run `publish --to` with --nodes-info"
            f" {quote_path(nodes_file)} --cluster {quote_path(state.path)}.",
            err=True,
        )
        return NamedCluster(settings, None, None, None), ""
    if own_key and key_option:
        label = format_key_label(own_key)
        click.echo(f"Until its first release, the node also trusts your key {label}.", err=True)
        keys.append(own_key)
    elif own_key:  # A key from the settings may be one that `keys remove` has revoked.
        click.echo(
            f"warning: the node will not trust your signing_key, because cluster {settings.name}"
            " does not. If the node is for another cluster of that name, add --key"
            f" {quote_path(find_signing_key(settings.signing_key))}",
            err=True,
        )
    return cluster, format_allowed_signers(keys)


def is_cluster_certain(state: StateDir, name: str, bootstrap_url: str | None) -> bool:
    """Return whether more than the cluster's name ties a state directory to the new node."""
    if state.path.resolve() != get_state_dir(name).path.resolve():
        return True  # `--cluster-key` has chosen the directory.
    web_site = state.read_endpoints_or_empty().get("web_site")
    if not web_site:
        return False
    return not bootstrap_url or bootstrap_url.rstrip("/") == f"{web_site}/bootstrap"


def read_untrusted_key(key_option: str, settings: Settings, signers: str) -> str:
    """Return the public key of `--key` or `signing_key` if `signers` lacks it, or else ""."""
    if not key_option and not settings.signing_key:
        return ""
    try:
        key = find_signing_key(key_option or settings.signing_key)
        return "" if is_allowed_signer(key, signers) else read_public_key(key)
    except (CommandError, OSError) as error:
        if key_option:
            raise
        # A shared file may name another operator's key.
        click.echo(f"warning: the setting signing_key is not used. {error}", err=True)
        return ""


def find_state_of_key(key_file: Path | None, named: StateDir) -> StateDir:
    """Return the directory of the `--cluster-key` file, unless that key is the named cluster's."""
    if not key_file:
        return named
    beside_key = StateDir(key_file.parent)
    if load_cached_release(beside_key.path):
        return beside_key
    named_key = named.read_key()
    if named_key is None:
        return named if load_cached_release(named.path) else beside_key
    if named_key == read_key(key_file).hex():
        return named
    click.echo(
        f"warning: {key_file} differs from {named.key_file}, with which `publish --to` may encrypt"
        " your service. Keep your key as cluster.key in a directory of its own, and give that"
        " directory to `publish` with --cluster.",
        err=True,
    )
    return beside_key
