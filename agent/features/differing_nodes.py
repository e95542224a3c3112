"""Warns if a peer has another OS release than the active node, or other versions of the service.

Such a peer may be unable to read the data, or may convert it so that the other nodes cannot.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping
from typing import Any

from agent.features.periodic_check import PeriodicCheck
from agent.packages.fingerprints import Fingerprints, read_fingerprints
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.runtime.peer_client import format_node_url
from agent.util.http_client import create_session, http_request
from agent.util.http_types import RequestError
from agent.util.json_codec import from_json, to_json
from agent.util.node_warning import NodeWarning

MAX_PEER_STATUS_BYTES = 1 << 18
OS_DIFFERS_REMEDY = (
    "keep the nodes with the newer release drained until you have followed docs/upgrade-os.md"
)
PACKAGES_DIFFER_REMEDY = (
    "release any of these packages that you hold with apt-mark, and run `active-passive patch`"
)


def fetch_fingerprints(base_url: str) -> Fingerprints | None:
    """Return a peer's fingerprints, or None if it is down or its agent publishes none."""
    errors = (RequestError, ValueError, TypeError, KeyError, RecursionError)
    with contextlib.suppress(*errors), create_session() as session:
        url = f"{base_url}/status.json"
        response = http_request(session, url, max_body_bytes=MAX_PEER_STATUS_BYTES)
        fingerprints: Fingerprints = from_json(
            Fingerprints, json.loads(response.body)["fingerprints"]
        )
        return fingerprints
    return None


def list_differing_packages(own: Fingerprints, peer: Fingerprints) -> list[str]:
    """Return the packages whose versions differ, unless an update may still be on its way."""
    if own.has_recent_update or peer.has_recent_update:
        return []
    # A package that only one node has belongs to another version of the application.
    shared_names = own.packages.keys() & peer.packages.keys()
    return sorted(name for name in shared_names if own.packages[name] != peer.packages[name])


def compare_fingerprints(
    node_name: str, own: Fingerprints, peers: Mapping[str, Fingerprints]
) -> Iterator[NodeWarning]:
    """Yield a warning for the peers with another OS release, and one for other packages."""
    other_release = []
    other_packages = {}
    for name, peer in peers.items():
        if peer.key != own.key:
            continue  # The cluster key is being rotated.
        if peer.os_release != own.os_release:
            other_release.append(name)
        elif packages := list_differing_packages(own, peer):
            other_packages[name] = packages
    if other_release:
        message = (
            f"the release of the operating system differs between {node_name} and"
            f" {', '.join(other_release)}"
        )
        yield NodeWarning("os_differs", message, OS_DIFFERS_REMEDY)
    if other_packages:
        package_names = sorted(set().union(*other_packages.values()))
        message = (
            f"the version of {', '.join(package_names)} differs between {node_name} and"
            f" {', '.join(other_packages)}"
        )
        yield NodeWarning("packages_differ", message, PACKAGES_DIFFER_REMEDY)


class DifferingNodesFeature(PeriodicCheck):
    """Publishes this node's fingerprints. The active node compares them with those of its peers."""

    def start_run(self) -> None:
        """Compute the fingerprints with the newest cluster key."""
        super().start_run()
        self.fingerprints = read_fingerprints(self.paths, self.node.context.keys[-1])

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Start the comparison if it is due, and return the fingerprints for status.json."""
        super().after_cycle(result)
        return {"fingerprints": to_json(self.fingerprints)}

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield how the peers differ from this node, if it is the active node."""
        if self.node.role != RolePhase.SERVING:
            return
        peers = {}
        for name in self.node.context.peers:
            base_url = format_node_url(self.node.addresses[name], self.settings.cluster_port)
            if fingerprints := fetch_fingerprints(base_url):
                peers[name] = fingerprints
        yield from compare_fingerprints(self.node.context.node_name, self.fingerprints, peers)
