"""Checks that Azure creates, reports and deletes the cluster's resources as expected."""

import time

import requests

from deploy.azure.reconcile import ROLE_WAIT, SETUP_STEP
from deploy.operations.azure import delete_cluster
from deploy.prove.report import Finding
from deploy.prove.temporary_cluster import TemporaryCluster

CREATION_LIMIT_SECONDS = 900
FIRST_UPLOAD_LIMIT_SECONDS = 150
"""This is half the time for which `azure up` retries the first upload."""

RELEASE_FETCH_LIMIT_SECONDS = 2.0
"""The time that the agent has for its periodic check for a new release."""


def check_cluster_creation(cluster: TemporaryCluster) -> Finding:
    """Create the test cluster, and check that this finishes within the time limit."""
    started_at = time.monotonic()
    cluster.reconcile()
    cluster.created_at = time.monotonic()
    seconds = cluster.created_at - started_at - cluster.step_seconds.get(ROLE_WAIT, 0.0)
    return Finding(
        f"after {seconds:.0f} s", seconds <= CREATION_LIMIT_SECONDS, cluster.step_seconds
    )


def check_first_upload(cluster: TemporaryCluster) -> Finding:
    """Check that the new storage account accepted the first release within the time limit."""
    steps = cluster.step_seconds
    seconds = steps[SETUP_STEP] + steps["release"] - steps.get(ROLE_WAIT, 0.0)
    return Finding(f"after {seconds:.0f} s", seconds <= FIRST_UPLOAD_LIMIT_SECONDS)


def check_release_fetch(cluster: TemporaryCluster) -> Finding:
    """Check that an anonymous download of the release returns 200, and a conditional one 304."""
    url = f"{cluster.state.read_azure_endpoints()['web_site']}/bootstrap/release.json"
    timeout = 5 * RELEASE_FETCH_LIMIT_SECONDS
    first = requests.get(url, timeout=timeout)
    etag = first.headers.get("ETag", "")
    second = requests.get(url, headers={"If-None-Match": etag}, timeout=timeout)
    codes = [first.status_code, second.status_code]
    seconds = max(first.elapsed, second.elapsed).total_seconds()
    is_expected = codes == [200, 304] and seconds <= RELEASE_FETCH_LIMIT_SECONDS
    raw = {"codes": codes, "headers": sorted(first.headers), "seconds": round(seconds, 2)}
    return Finding(
        f"HTTP status {codes[0]}, then {codes[1]}, each within {seconds:.1f} s", is_expected, raw
    )


def check_zone_placement(cluster: TemporaryCluster) -> Finding:
    """Check that each of the three VMs is in a different availability zone."""
    vms = cluster.cloud.list_resources("virtual machine")
    zones = {name: ", ".join(body.get("zones") or ["none"]) for name, body in vms.items()}
    observed = "; ".join(f"{name}: zone {zone}" for name, zone in sorted(zones.items()))
    return Finding(observed, sorted(zones.values()) == ["1", "2", "3"], zones)


def check_up_is_idempotent(cluster: TemporaryCluster) -> Finding:
    """Check that a second `azure up` would change nothing."""
    _, changes = cluster.compute_changes()
    differences = {
        name: [change.action, *change.details] for name, change in changes.items() if change.details
    }
    observed = "nothing"
    if differences:
        observed = f"Azure reports other settings than were requested for {', '.join(differences)}"
    return Finding(observed, not differences, differences)


def check_cluster_deletion(cluster: TemporaryCluster) -> Finding:
    """Delete the test cluster and its local state, and check that only foreign data remains."""
    cloud = cluster.cloud
    started_at = time.monotonic()
    kept = delete_cluster(
        cluster.target, cluster.settings.name, cluster.console, disk=True, yes=True
    )
    if kept:
        types = ", ".join(sorted({body["type"] for body in kept}))
        return Finding(f"yes, but the group stays for foreign resources: {types}", is_expected=True)
    is_gone = cloud.get_group() is None
    if is_gone:
        # `azure down` keeps the state if Azure has refused to create the group.
        with cluster.state.lock():
            cluster.state.remove()
    observed = (
        f"after {time.monotonic() - started_at:.0f} s"
        if is_gone
        else "the resource group still exists"
    )
    return Finding(observed, is_gone)
