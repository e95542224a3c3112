"""Ask the nodes which release of the operating system they run."""

from contextlib import suppress

from agent.packages.fingerprints import Fingerprints, compute_fingerprint
from agent.util.json_codec import from_json
from deploy import CommandError
from deploy.cluster.operating_systems import OPERATING_SYSTEMS
from deploy.state_dir import StateDir
from deploy.status.fetch import (
    PARSE_ERRORS,
    fetch_from_all_nodes,
    load_cluster_endpoints,
    parse_json_object,
)


def fetch_reported_systems(state: StateDir) -> dict[str, str | None]:
    """Return a name such as "Debian 13" for each node that responds, or None if it does not say."""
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
    """Return the release in a status.json, or None if it has none that this cluster key reveals."""
    fingerprints = None
    with suppress(*PARSE_ERRORS):  # Agents up to 0.10.0 report no fingerprints.
        fingerprints = from_json(Fingerprints, parse_json_object(status)["fingerprints"])
    if fingerprints is None or fingerprints.key != compute_fingerprint(key, ""):
        return None
    for system in OPERATING_SYSTEMS:
        release = f"{system.distribution} {system.version}"
        if fingerprints.os_release == compute_fingerprint(key, release):
            return str(system)
    return "another release"
