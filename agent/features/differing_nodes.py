"""Warns if a peer has another OS release than the active node, or other versions of the service.

Such a peer may be unable to read the data, or may convert it so that the other nodes cannot.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping
from typing import Any

from agent.features.periodic_check import PeriodicCheck
from agent.packages.version_hashes import VersionHashes, read_version_hashes
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.runtime.peer_client import format_node_url
from agent.util.http_client import create_session, http_request
from agent.util.http_types import RequestError
from agent.util.json_codec import from_json
from agent.util.node_warning import NodeWarning

MAX_PEER_STATUS_BYTES = 1 << 18
OS_DIFFERS_REMEDY = (
    "keep the nodes with the newer release drained until you have followed docs/upgrade-os.md"
)
PACKAGES_DIFFER_REMEDY = (
    "release any of these packages that you hold with apt-mark, and run `active-passive patch`"
)


def fetch_version_hashes(base_url: str) -> VersionHashes | None:
    """Return the hashed software versions from a peer's status.json.

    The result is None if the peer is down, or if its agent is too old to publish them.
    """
    errors = (RequestError, ValueError, TypeError, KeyError, RecursionError)
    with contextlib.suppress(*errors), create_session() as session:
        url = f"{base_url}/status.json"
        response = http_request(session, url, max_body_bytes=MAX_PEER_STATUS_BYTES)
        status = json.loads(response.body)
        hashes: VersionHashes = from_json(VersionHashes, status["version_hashes"])
        return hashes
    return None


def list_differing_packages(own: VersionHashes, peer: VersionHashes) -> list[str]:
    """Return the packages whose versions differ, unless an update may still be on its way."""
    if own.has_recent_update or peer.has_recent_update:
        return []
    # A package that only one node has belongs to another version of the service.
    shared_names = own.packages.keys() & peer.packages.keys()
    return sorted(name for name in shared_names if own.packages[name] != peer.packages[name])


def find_software_differences(
    node_name: str, own: VersionHashes, peers: Mapping[str, VersionHashes]
) -> Iterator[NodeWarning]:
    """Yield a warning if peers run another OS release, and one if their package versions differ."""
    peers_with_other_os = []
    packages_by_peer = {}
    for name, peer in peers.items():
        if peer.key_id != own.key_id:
            continue  # During a key rotation, hashes made with different keys are not comparable.
        if peer.os_release != own.os_release:
            peers_with_other_os.append(name)
        elif packages := list_differing_packages(own, peer):
            packages_by_peer[name] = packages
    if peers_with_other_os:
        message = (
            f"the release of the operating system differs between {node_name} and"
            f" {', '.join(peers_with_other_os)}"
        )
        yield NodeWarning("os_differs", message, OS_DIFFERS_REMEDY)
    if packages_by_peer:
        package_names = sorted(set().union(*packages_by_peer.values()))
        message = (
            f"the version of {', '.join(package_names)} differs between {node_name} and"
            f" {', '.join(packages_by_peer)}"
        )
        yield NodeWarning("packages_differ", message, PACKAGES_DIFFER_REMEDY)


class DifferingNodesFeature(PeriodicCheck):
    """Publishes hashes of this node's software versions, which the active node compares."""

    def start_run(self) -> None:
        """Hash the versions with the newest cluster key."""
        super().start_run()
        self.version_hashes = read_version_hashes(self.paths, self.node.context.keys[-1])

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Start the comparison if it is due, and return the hashes for status.json."""
        super().after_cycle(result)
        return {"version_hashes": self.version_hashes}

    def find_warnings(self) -> Iterator[NodeWarning]:
        """On the active node, yield warnings about peers that have other software versions."""
        if self.node.role != RolePhase.SERVING:
            return
        peers = {}
        for name in self.node.context.peers:
            base_url = format_node_url(self.node.addresses[name], self.settings.cluster_port)
            if hashes := fetch_version_hashes(base_url):
                peers[name] = hashes
        yield from find_software_differences(
            self.node.context.node_name, self.version_hashes, peers
        )
