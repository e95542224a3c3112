"""Find the nodes, the site's URL and the signing key for `user-data`, `publish --to` and `join`.

An option comes first, then the records of the cluster that the operator has named, then the files
beside the settings. These commands hand out the cluster key, so they never fall back to the lab or
to the only known cluster.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import click

from agent import ConfigError
from agent.config.release import Release
from deploy import CommandError
from deploy.cluster.nodes_info import NodesInfo, read_nodes_info
from deploy.cluster.settings import SETTINGS_FILE, Settings
from deploy.operations.change.signing_key import resolve_signing_key
from deploy.release.edit import (
    redact_subscription_ids,
    validate_same_members,
)
from deploy.state_dir import StateDir, get_state_dir
from deploy.util.checkout import DEFAULT_NODES_FILE, SAMPLE_BOOTSTRAP_URL, SAMPLE_NETWORK
from deploy.util.environment import quote_path
from deploy.util.files import expand_user_path, is_writable

NODES_FILE_NAME = "nodes_info.json"


@dataclass(frozen=True)
class NamedCluster:
    """The operator's settings for a cluster, and what this computer knows about that cluster."""

    settings: Settings
    config: Path | None  # This is the `--config` file.
    state: StateDir | None
    release: Release | None

    def find_nodes(
        self,
        nodes_file: Path | None,
        bootstrap_url: str | None = None,
        *,
        is_published: bool = False,
    ) -> NodesInfo:
        """Return the cluster's nodes, given the options `--nodes-info` and `--bootstrap-url`.

        Raise `CommandError` if only the sample's nodes are known, and the operator has a web site,
        or has a project of their own whose release `is_published`.
        """
        if nodes_file:
            nodes = read_nodes_info(nodes_file)
            self.validate_node_names(nodes)
            return nodes
        if recorded_nodes := self.read_recorded_nodes():
            return recorded_nodes
        if local_file := self.find_local_nodes_file():
            return read_nodes_info(local_file)
        nodes = read_nodes_info(DEFAULT_NODES_FILE)
        if not has_lab_addresses(nodes):  # The operator has edited the sample.
            return nodes
        url = bootstrap_url or self.find_own_bootstrap_url()
        if url and url != SAMPLE_BOOTSTRAP_URL:
            raise CommandError(
                f"The nodes that download their releases from {url} are unknown. List their names"
                f" and addresses in {NODES_FILE_NAME}, or give another file with --nodes-info. See"
                " docs/pipeline.md."
            )
        is_in_checkout = Path.cwd() == DEFAULT_NODES_FILE.parent
        has_settings_file = (self.config or SETTINGS_FILE).exists()
        if is_published and has_settings_file:
            raise CommandError(
                "Nothing was published, because the nodes are unknown. List their names and"
                f" addresses in {NODES_FILE_NAME}, as docs/pipeline.md shows. For the addresses of"
                f" the local lab, add --nodes-info {quote_path(DEFAULT_NODES_FILE)}."
            )
        if has_settings_file or not is_in_checkout:
            click.echo(
                f"warning: you have no {NODES_FILE_NAME} in {Path.cwd()}, so the nodes get the"
                " addresses of the local lab, which do not work on your own VMs. See"
                " docs/pipeline.md.",
                err=True,
            )
        return nodes

    def validate_node_names(self, nodes: NodesInfo) -> None:
        """Raise `CommandError` if the cluster's release has other node names than `nodes`."""
        if self.release:
            with self.explain_recorded_nodes():
                validate_same_members(list(self.release.nodes), list(nodes))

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

    def describe_ignored_nodes_file(self, nodes: NodesInfo) -> str:
        """Return that a node list which no option has named differs from the `nodes`, or ""."""
        file = self.find_local_nodes_file()
        if not file:
            return ""
        with suppress(CommandError, ConfigError):
            # Another checkout of this project has a copy of the sample.
            unedited = map(redact_subscription_ids, (nodes, read_nodes_info(DEFAULT_NODES_FILE)))
            if redact_subscription_ids(read_nodes_info(file)) in unedited:
                return ""
        addresses = ", ".join(f"{name} at {entry['public_ip']}" for name, entry in nodes.items())
        return (
            f"{file} differs from the cluster's nodes: {addresses}. To apply the file, add"
            f" --nodes-info {quote_path(file)}. If it is outdated or for another cluster, move"
            " it away."
        )

    def validate_nodes_file_is_applied(self, nodes: NodesInfo) -> None:
        """Raise `CommandError` if a release with these `nodes` would ignore an edited node list."""
        if problem := self.describe_ignored_nodes_file(nodes):
            raise CommandError(f"Nothing was published. {problem}")

    def find_bootstrap_url(self, nodes: NodesInfo) -> str:
        """Return the URL from which the `nodes` download releases, or raise `CommandError`."""
        if url := self.find_own_bootstrap_url():
            return url
        if has_lab_addresses(nodes):
            return SAMPLE_BOOTSTRAP_URL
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
        """Return the SSH key that signs releases, and warn if the settings name another one."""
        state_dir = self.state.path if self.state else None
        signers = self.release.allowed_signers if self.release else ""
        named = get_state_dir(self.settings.name).path
        is_named = "name" in self.settings.explicit_names
        if not state_dir and signers and is_named and is_writable(named):
            state_dir = named  # Its saved key is safe to try, because the release must list it.
        configured = self.settings.signing_key
        key = resolve_signing_key(key_option, state_dir, configured, signers)
        if configured and not key_option and expand_user_path(configured) != key:
            click.echo(
                f"warning: the cluster does not trust the signing_key {configured} of"
                f" {self.config or SETTINGS_FILE}, so {key} is used. To change keys, use `keys"
                " add`, or --key if no node exists yet.",
                err=True,
            )
        return key

    @contextmanager
    def explain_recorded_nodes(self) -> Iterator[None]:
        """Add to an error about node names that a trial may have left the known names behind."""
        try:
            yield
        except CommandError as error:
            if not self.state or self.state.endpoints_file.exists():
                raise
            raise CommandError(
                f"{error} If {self.state.path} is only left from a trial, and no VM uses its key,"
                " move that directory and the trial's `--to` directory away."
            ) from error


def has_lab_addresses(nodes: NodesInfo) -> bool:
    """Return whether all nodes are in the lab's network, as those of the sample node list are."""
    prefix = SAMPLE_NETWORK.removesuffix("0/24")
    return all(entry["public_ip"].startswith(prefix) for entry in nodes.values())
