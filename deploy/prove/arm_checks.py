"""What Azure's resource manager is asked, and what it made."""

import time

import requests

from deploy.operations.azure import delete_cluster
from deploy.prove.report import Finding
from deploy.prove.temporary_cluster import TemporaryCluster

CREATION_LIMIT_SECONDS = 900
FIRST_UPLOAD_LIMIT_SECONDS = 150
"""`azure up` waits for twice as long."""

RELEASE_FETCH_LIMIT_SECONDS = 2.0
"""A node asks for its release in each run, and has no more time."""


def check_cluster_creation(cluster: TemporaryCluster) -> Finding:
    """Create it."""
    began = time.monotonic()
    cluster.reconcile()
    cluster.created_at = time.monotonic()
    seconds = cluster.created_at - began
    return Finding(
        f"after {seconds:.0f} s", seconds <= CREATION_LIMIT_SECONDS, cluster.step_seconds
    )


def check_first_upload(cluster: TemporaryCluster) -> Finding:
    """Look how long the first upload had to wait for the web site."""
    seconds = cluster.step_seconds["release"]
    return Finding(f"after {seconds:.0f} s", seconds <= FIRST_UPLOAD_LIMIT_SECONDS)


def check_release_fetch(cluster: TemporaryCluster) -> Finding:
    """Ask for the release as a node does: without a sign-in, then with the ETag that came."""
    url = f"{cluster.state.read_azure_endpoints()['web_site']}/bootstrap/release.json"
    first = requests.get(url, timeout=5 * RELEASE_FETCH_LIMIT_SECONDS)
    tag = first.headers.get("ETag", "")
    again = requests.get(
        url, headers={"If-None-Match": tag}, timeout=5 * RELEASE_FETCH_LIMIT_SECONDS
    )
    codes = [answer.status_code for answer in (first, again)]
    seconds = max(answer.elapsed.total_seconds() for answer in (first, again))
    is_expected = codes == [200, 304] and seconds <= RELEASE_FETCH_LIMIT_SECONDS
    raw = {"codes": codes, "headers": sorted(first.headers), "seconds": round(seconds, 2)}
    return Finding(f"{codes[0]}, then {codes[1]}, within {seconds:.1f} s", is_expected, raw)


def check_zone_placement(cluster: TemporaryCluster) -> Finding:
    """Look where the machines are."""
    machines = cluster.cloud.list_resources("virtual machine")
    found = {name: ", ".join(body.get("zones") or ["none"]) for name, body in machines.items()}
    came = "; ".join(f"{name}: {zone}" for name, zone in sorted(found.items()))
    return Finding(came, sorted(found.values()) == ["1", "2", "3"], found)


def check_up_is_idempotent(cluster: TemporaryCluster) -> Finding:
    """Compare what Azure tells with what it was sent."""
    _, planned = cluster.compute_changes()
    lines = {name: [each.action, *each.details] for name, each in planned.items() if each.details}
    what = (
        f"{', '.join(lines)}: Azure tells something else than it was sent" if lines else "nothing"
    )
    return Finding(what, not lines, lines)


def check_cluster_deletion(cluster: TemporaryCluster) -> Finding:
    """Delete the resource group and the state folder."""
    cloud, began = cluster.cloud, time.monotonic()
    delete_cluster(cluster.target, cluster.settings.name, cluster.console, disk=True, yes=True)
    is_gone = cloud.get_group() is None
    came = f"after {time.monotonic() - began:.0f} s" if is_gone else "the group is still there"
    return Finding(came, is_gone)
