"""Find out which version of the service a cluster serves, and read that version from the site.

After a failed or unfinished rollout, the version that serves is not the one in the latest release.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

from agent.config.release import PublishedVersion, Release
from deploy import CommandError
from deploy.release.edit import deserialize_release
from deploy.release.site_releases import (
    MAX_SCANNED_GENERATIONS,
    ReleaseSite,
    fetch_numbered_releases,
)
from deploy.release.version_changes import Version, download_file
from deploy.state_dir import StateDir
from deploy.status.judging.cluster_view import fetch_cluster_view
from deploy.status.judging.version_state import has_version_failed
from deploy.status.reading.fetch import load_cluster_endpoints
from deploy.status.reading.node_view import NodeView
from deploy.status.reading.port_probe import omit_port_test


@dataclass(frozen=True)
class RunningCluster:
    """A cluster before its next release. Each fact is fetched when it is first needed, and once."""

    site: ReleaseSite | None  # This is None if the site cannot be read.
    release: Release | None  # The latest release, or None for a new cluster.
    folder: Path | None  # This is the cluster's state directory.

    @cached_property
    def nodes(self) -> Sequence[NodeView]:
        """The status of the nodes, or nothing if their addresses are unknown."""
        return fetch_known_nodes(self.folder)

    @property
    def active_node(self) -> str | None:
        """The node that serves or is starting the service, as far as the nodes' status tells."""
        return next((node.node for node in self.nodes if node.is_elected), None)

    @cached_property
    def proven_version(self) -> str | None:
        """The last version that has passed its trial, or None if no node reports one."""
        current = [n for n in self.nodes if n.application and not n.has_outdated_version]
        # An active node that is trying a new version reports none. A node that is drained, or
        # whose agent hangs, may have missed a version without saying so.
        current.sort(key=lambda node: (not node.is_elected, node.is_stale or bool(node.drained)))
        return current[0].application if current else None

    @property
    def has_latest_version_failed(self) -> bool:
        """Whether a node reports that the rollout of the latest version has failed."""
        latest = self.release.application if self.release else None
        return any(has_version_failed(node, latest) for node in self.nodes)

    @cached_property
    def serving_entry(self) -> PublishedVersion | None:
        """The release entry of the proven version, or the latest one if that cannot be found."""
        latest = self.release.application if self.release else None
        if not self.proven_version or (latest and latest.version == self.proven_version):
            return latest
        for release in self.read_earlier_releases():
            if release.application and release.application.version == self.proven_version:
                return release.application
        return latest

    @cached_property
    def serving_version(self) -> Version:
        """The files of `serving_entry`. There are none if the cluster has no version."""
        return self.open_version(self.serving_entry)

    def open_version(self, application: PublishedVersion | None) -> Version:
        """Return the files of a published version, which are downloaded when they are read."""
        key_file = StateDir(self.folder or Path()).key_file
        if self.site is None:
            return Version(application, key_file, lambda _name: None)
        return Version(
            application, key_file, partial(download_file, self.site, application, key_file)
        )

    def read_earlier_releases(self) -> Iterator[Release]:
        """Yield the recent releases that one of today's operators has signed, newest first."""
        if not (self.site and self.release):
            return
        latest = self.release
        for number in range(latest.generation - 1, 0, -1)[:MAX_SCANNED_GENERATIONS]:
            for found in fetch_numbered_releases(self.site, range(number, number + 1)):
                if found.is_signed_by(latest.allowed_signers):
                    yield deserialize_release(found.data, found.source)


def fetch_known_nodes(state_dir: Path | None) -> Sequence[NodeView]:
    """Return the status of the nodes, or nothing if this computer does not know their addresses."""
    if state_dir is None:
        return ()
    try:
        cluster = load_cluster_endpoints(state_dir)
    except CommandError:
        return ()
    return fetch_cluster_view(omit_port_test(cluster)).nodes
