"""Ask the nodes which release of the operating system they run."""

from contextlib import suppress

from agent.packages.version_hashes import VersionHashes, compute_version_key_id, hash_version
from agent.util.json_codec import from_json
from deploy import CommandError
from deploy.cluster.operating_systems import OPERATING_SYSTEMS
from deploy.state_dir import StateDir
from deploy.status.reading.fetch import (
    PARSE_ERRORS,
    fetch_from_all_nodes,
    load_cluster_endpoints,
    parse_json_object,
)


def fetch_reported_systems(state: StateDir) -> dict[str, str | None]:
    """Return the operating system of each node that responds, such as "Debian 13", by node name.

    The value is None for a node that does not report its operating system.
    """
    key = state.read_key()
    if key is None:
        return {}
    try:
        endpoints = load_cluster_endpoints(state.path)
    except CommandError:  # This computer does not know the nodes' addresses yet.
        return {}
    return {
        name: parse_reported_system(page.body, bytes.fromhex(key))
        for name, page in fetch_from_all_nodes(endpoints, "status.json").items()
        if page.is_success
    }


def parse_reported_system(status: bytes, key: bytes) -> str | None:
    """Return the operating system that a node's status.json names, or None if it names none.

    The page is public, so it has only an HMAC of the name under the cluster key. That is compared
    with the HMAC of each known system.
    """
    version_hashes = None
    with suppress(*PARSE_ERRORS):  # A node may not report its versions.
        version_hashes = from_json(VersionHashes, parse_json_object(status)["version_hashes"])
    if version_hashes is None or version_hashes.key_id != compute_version_key_id(key):
        return None
    for system in OPERATING_SYSTEMS:
        release = f"{system.distribution} {system.version}"
        if version_hashes.os_release == hash_version(key, release):
            return str(system)
    return "another release"
