"""Find the state directory, nodes, site and signing key for `user-data`, `publish --to` and `join`.

An option comes first, then the records of the cluster that the operator has named, then the files
beside the settings. These commands hand out the cluster key, so they never fall back to the lab or
to the only known cluster.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import click

from agent import ConfigError
from agent.config.keys import read_key
from agent.config.release import MAX_RELEASE_BYTES, Release
from deploy import CommandError
from deploy.cluster.nodes_info import NodesInfo, read_nodes_info
from deploy.cluster.settings import SETTINGS_FILE, Settings
from deploy.lab import BOOTSTRAP_URL, LAB_STATE_DIR, PUBLIC_NETWORK
from deploy.operations.apply_release import find_configured_signing_key
from deploy.release.edit import (
    deserialize_release,
    is_allowed_signer,
    is_same_cluster,
    redact_subscription_ids,
    validate_same_members,
)
from deploy.release.publish import CURRENT_RELEASE_PATH, DirectorySite, load_cached_release
from deploy.release.signing import (
    find_signing_key,
    format_allowed_signers,
    parse_allowed_signers,
    read_public_key,
)
from deploy.state_dir import StateDir, get_state_dir
from deploy.util.checkout import DEFAULT_NODES_FILE
from deploy.util.environment import quote_path
from deploy.util.files import expand_user_path

NODES_FILE_NAME = "nodes_info.json"


@dataclass(frozen=True)
class NamedCluster:
    """The operator's settings for a cluster, and what this computer knows about that cluster."""

    settings: Settings
    config: Path | None  # This is the `--config` file.
    state: StateDir | None
    release: Release | None

    def find_nodes(self, nodes_file: Path | None, bootstrap_url: str | None = None) -> NodesInfo:
        """Return the cluster's nodes, given the options `--nodes-info` and `--bootstrap-url`.

        Raise `CommandError` if the operator has a web site, but only the sample's nodes are known.
        """
        if nodes_file:
            nodes = read_nodes_info(nodes_file)
            if self.release:
                validate_same_members(list(self.release.nodes), list(nodes))
            return nodes
        if recorded_nodes := self.read_recorded_nodes():
            return recorded_nodes
        if local_file := self.find_local_nodes_file():
            return read_nodes_info(local_file)
        nodes = read_nodes_info(DEFAULT_NODES_FILE)
        if not has_lab_addresses(nodes):  # The operator has edited the sample.
            return nodes
        url = bootstrap_url or self.find_own_bootstrap_url()
        if url and url != BOOTSTRAP_URL:
            raise CommandError(
                f"The nodes that download their releases from {url} are unknown. List their names"
                f" and addresses in {NODES_FILE_NAME}, or give another file with --nodes-info. See"
                " docs/pipeline.md."
            )
        is_in_checkout = Path.cwd() == DEFAULT_NODES_FILE.parent
        if (self.config or SETTINGS_FILE).exists() or not is_in_checkout:
            click.echo(
                f"warning: you have no {NODES_FILE_NAME} in {Path.cwd()}, so the nodes get the"
                " addresses of the local lab, which do not work on your own VMs. See"
                " docs/pipeline.md.",
                err=True,
            )
        return nodes

    def read_recorded_nodes(self) -> NodesInfo | None:
        """Return the published nodes, or else those that `user-data` was given, or None."""
        saved = None
        if self.state and self.state.nodes_file.exists():
            saved = read_nodes_info(self.state.nodes_file)
        if not self.release:
            return saved
        if saved and redact_subscription_ids(saved) == self.release.nodes:
            # `recover` reads the subscription from a node, because releases leave it out.
            return {name: saved[name] for name in self.release.nodes}
        return self.release.nodes

    def find_local_nodes_file(self) -> Path | None:
        """Return the operator's node list beside the settings file or in the current directory."""
        for directory in ((self.config or SETTINGS_FILE).parent, Path()):
            file = directory / NODES_FILE_NAME
            if file.is_file() and file.resolve() != DEFAULT_NODES_FILE:
                return file
        return None

    def describe_ignored_nodes_file(self, nodes: NodesInfo) -> Iterator[str]:
        """Yield a warning if a node list that no option has named differs from the `nodes` used."""
        file = self.find_local_nodes_file()
        if not file:
            return
        with suppress(CommandError, ConfigError):  # An unused file must not stop the command.
            if redact_subscription_ids(read_nodes_info(file)) == redact_subscription_ids(nodes):
                return
        addresses = ", ".join(f"{name} at {entry['public_ip']}" for name, entry in nodes.items())
        yield (
            f"warning: {file} was not applied, and the cluster keeps its nodes: {addresses}. To"
            f" apply the file, add --nodes-info {quote_path(file)}."
        )

    def find_bootstrap_url(self, nodes: NodesInfo) -> str:
        """Return the URL from which the `nodes` download releases, or raise `CommandError`."""
        if url := self.find_own_bootstrap_url():
            return url
        if has_lab_addresses(nodes):
            return BOOTSTRAP_URL
        raise CommandError(
            f"The release web site of cluster {self.settings.name} is unknown. Set web_site in"
            f" {SETTINGS_FILE} to the URL of your web server, such as https://releases.example.com,"
            " or use --bootstrap-url."
        )

    def find_own_bootstrap_url(self) -> str | None:
        """Return the URL for releases from the cluster's records or its settings, or None."""
        endpoints = self.state.read_endpoints_or_empty() if self.state else {}
        web_site = endpoints.get("web_site") or self.settings.web_site
        return f"{web_site}/bootstrap" if "://" in web_site else None

    def find_signing_key(self, key_option: str) -> Path:
        """Return the SSH key that signs releases. Without `--key`, a trusted key is preferred."""
        state_path = self.state.path if self.state else None
        if key_option:
            return find_signing_key(key_option)
        recorded_key = self.state.read_signing_key_path() if self.state else None
        signers = self.release.allowed_signers if self.release else ""
        if not signers and recorded_key:
            # Nodes that booted from earlier user data trust only that key.
            signers = format_allowed_signers([read_public_key(recorded_key)])

        finders = [partial(find_configured_signing_key, "", state_path)]
        if self.settings.signing_key:
            finders.insert(0, partial(find_signing_key, self.settings.signing_key))
        if not signers:
            return finders[0]()
        if recorded_key:
            finders.append(partial(find_signing_key, str(recorded_key)))
        finders.append(partial(find_signing_key, "", state_path))
        for find_key in finders:
            with suppress(CommandError):
                key = find_key()
                if is_allowed_signer(key, signers):
                    self.warn_about_ignored_key(key)
                    return key
        return finders[0]()

    def warn_about_ignored_key(self, key: Path) -> None:
        """Print a warning if the key to be used is not the one that the settings name."""
        configured = self.settings.signing_key
        if configured and expand_user_path(configured) != key:
            click.echo(
                f"warning: the cluster does not trust the signing_key {configured} of"
                f" {self.config or SETTINGS_FILE}, so {key} is used. To change keys, use `keys"
                " add`, or --key if no node exists yet.",
                err=True,
            )


def select_signers_for_nodes(release: Release, nodes: NodesInfo) -> str:
    """Return the release's `allowed_signers`, without the cluster's ID if the nodes are others.

    Two clusters may have the same name, and a node rejects the releases of any other ID.
    """
    if have_common_address(release.nodes, nodes):
        return release.allowed_signers
    click.echo(
        f"warning: no node has an address of the latest release of cluster {release.cluster}, but"
        " the user data has that cluster's settings and signing keys. Give each cluster a state"
        " directory of its own.",
        err=True,
    )
    return format_allowed_signers(parse_allowed_signers(release.allowed_signers))


def have_common_address(nodes: NodesInfo, others: NodesInfo) -> bool:
    """Return whether two node lists share an address, and so describe the same cluster."""
    addresses = {entry["public_ip"] for entry in nodes.values()}
    return any(entry["public_ip"] in addresses for entry in others.values())


def has_lab_addresses(nodes: NodesInfo) -> bool:
    """Return whether all nodes are in the lab's network, as those of the sample node list are."""
    prefix = PUBLIC_NETWORK.removesuffix("0/24")
    return all(entry["public_ip"].startswith(prefix) for entry in nodes.values())


def open_cluster_for_user_data(
    settings: Settings, key_file: Path | None, nodes_file: Path | None, key_option: str
) -> NamedCluster:
    """Return the cluster that the `--cluster-key` file belongs to, or else the named one.

    The result has no state directory if `publish --to` has used the name for another cluster, as
    when staging and production share a settings file.
    """
    state = get_state_dir(settings.name)
    if key_file and not is_key_of_named_cluster(key_file, state):
        state = StateDir(key_file.parent)
        return NamedCluster(settings, None, state, load_cached_release(state.path))
    release = load_cached_release(state.path)
    if not release or not nodes_file or state.endpoints_file.exists():
        return NamedCluster(settings, None, state, release)
    if could_be_same_cluster(release, read_nodes_info(nodes_file), settings, key_option):
        return NamedCluster(settings, None, state, release)
    click.echo(
        f"warning: {nodes_file} has none of the addresses that were published for cluster"
        f" {settings.name}, so the user data is for a new cluster. Give each cluster a name of its"
        " own. If the nodes have only moved, first run `publish --to` with --nodes-info"
        f" {quote_path(nodes_file)} --cluster {quote_path(state.path)}.",
        err=True,
    )
    return NamedCluster(settings, None, None, None)


def could_be_same_cluster(
    release: Release, nodes: NodesInfo, settings: Settings, key_option: str
) -> bool:
    """Return whether nodes and a signing key fit a release, whose nodes may all have moved."""
    if have_common_address(release.nodes, nodes):
        return True
    if nodes.keys() != release.nodes.keys():
        return False
    if key_option:
        return is_allowed_signer(find_signing_key(key_option), release.allowed_signers)
    if not settings.signing_key:
        return True
    try:
        return is_allowed_signer(find_signing_key(settings.signing_key), release.allowed_signers)
    except (CommandError, OSError) as error:  # A shared file may name another operator's key.
        click.echo(
            f"warning: the signing_key {settings.signing_key} is not used. If this is a new"
            f" cluster, correct the following problem, and run `user-data` again.\n{error}",
            err=True,
        )
        return True


def is_key_of_named_cluster(key_file: Path, named: StateDir) -> bool:
    """Return whether a key file belongs to the named cluster, and warn if that has another key."""
    if load_cached_release(key_file.parent):
        return False
    named_key = named.read_key()
    if named_key is None:
        return load_cached_release(named.path) is not None
    if named_key == read_key(key_file).hex():
        return True
    click.echo(
        f"warning: {key_file} differs from {named.key_file}, with which `publish --to` encrypts"
        " your service. Keep your key as cluster.key in a directory of its own, and give that"
        " directory to `publish` with --cluster.",
        err=True,
    )
    return False


def open_cluster_for_site(
    settings: Settings, config: Path | None, state_dir: Path | None, site: DirectorySite
) -> NamedCluster:
    """Return the cluster to publish to `site`: the one in `state_dir`, or else the named one.

    The result has no state directory if no cluster is named, if `site` belongs to another one, or
    if this user cannot write to it. Its release may come from `site`, and is then not verified yet.
    """
    file = site.read(CURRENT_RELEASE_PATH, MAX_RELEASE_BYTES)
    served = None
    if file:
        served = deserialize_release(file.data, f"{site.location}/{CURRENT_RELEASE_PATH}")
    if state_dir:
        release = load_cached_release(state_dir) or served
        return NamedCluster(settings, config, StateDir(state_dir), release)

    if "name" not in settings.explicit_names or (served and served.cluster != settings.name):
        return NamedCluster(settings, config, None, served)
    state = get_state_dir(settings.name)
    if not is_writable(state):
        click.echo(
            f"warning: {state.path} is not writable, so that state directory is not used. To name"
            " another one, add --cluster DIRECTORY.",
            err=True,
        )
        return NamedCluster(settings, config, None, served)
    cached = load_cached_release(state.path)
    if cached and served and not is_same_cluster(cached, served):
        click.echo(
            f"warning: {site.location} and {state.path} belong to different clusters that are both"
            f" named {settings.name}, so that state directory is not used.",
            err=True,
        )
        return NamedCluster(settings, config, None, served)
    if cached and not served and site.path.resolve() != state.site_dir.resolve():
        # The next release would be missing from the real site, which every command then refuses.
        current_site = state.read_endpoints_or_empty().get("storage") or state.site_dir
        raise CommandError(
            f"Cluster {settings.name} publishes its releases to {current_site}, and"
            f" {site.location} has none. To write the cluster's next release to {site.location}"
            f" anyway, add --cluster {quote_path(state.path)}. For a new cluster, choose"
            f" another name in {config or SETTINGS_FILE}."
        )
    return NamedCluster(settings, config, state, cached or served)


def is_writable(state: StateDir) -> bool:
    """Return whether files can be created in a state directory, which need not exist yet."""
    path = state.path.absolute()
    nearest = next(candidate for candidate in (path, *path.parents) if os.path.lexists(candidate))
    try:
        with tempfile.TemporaryFile(dir=nearest):
            return True
    except OSError:
        return False


def record_publication(state: StateDir, site: DirectorySite, key: Path) -> None:
    """Make later commands publish to `site` with `key`, unless the cluster's site is fixed."""
    is_fixed = state.path == LAB_STATE_DIR or state.read_endpoints_or_empty().get("storage")
    if is_fixed:
        return
    previous_dir = state.site_dir
    state.write_site_dir(site.path)
    state.write_signing_key_path(key)
    has_moved = previous_dir.resolve() != site.path.resolve()
    if has_moved and (previous_dir / CURRENT_RELEASE_PATH).exists():
        click.echo(
            f"warning: later commands now write releases to {site.location} instead of"
            f" {previous_dir}. If your web server still serves {previous_dir}, copy the new files"
            f" there, and run `active-passive publish --to {quote_path(previous_dir)} --cluster"
            f" {quote_path(state.path)}`.",
            err=True,
        )
