"""Checks that Azure creates, reports and deletes the cluster's resources as expected."""

import time

import requests

from deploy.azure.client import NEW_GROUP_SECONDS
from deploy.azure.reconcile import ROLE_WAIT, Action
from deploy.operations.azure.workflows import delete_temporary_cluster
from deploy.prove.report import CheckSkippedError, Finding, NotMeasuredError
from deploy.prove.temporary_cluster import TemporaryCluster
from deploy.state_dir import CACHED_RELEASE_FILE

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
    role_seconds = cluster.step_seconds.get(ROLE_WAIT, 0.0)
    seconds = cluster.created_at - started_at - role_seconds
    observed = f"after {seconds:.0f} s"
    if role_seconds:
        observed += f", plus {role_seconds:.0f} s of waiting for the storage role"
    return Finding(observed, seconds <= CREATION_LIMIT_SECONDS, cluster.step_seconds)


def check_first_upload(cluster: TemporaryCluster) -> Finding:
    """Check that the new storage account accepted the first release within the time limit.

    The web site may have become ready at any time during the wait for the storage role.
    """
    steps = cluster.step_seconds
    role_seconds = steps.get(ROLE_WAIT, 0.0)
    seconds = steps["release"]
    is_in_time = seconds <= FIRST_UPLOAD_LIMIT_SECONDS
    if not role_seconds:
        return Finding(f"after {seconds:.0f} s", is_in_time)
    if is_in_time:
        return Finding(f"within {seconds:.0f} s, with the wait for the storage role", is_in_time)
    if seconds - role_seconds > FIRST_UPLOAD_LIMIT_SECONDS:
        return Finding(f"after at least {seconds - role_seconds:.0f} s", is_in_time)
    raise NotMeasuredError(f"the wait of {role_seconds:.0f} s for the storage role hid the delay")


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
    observed = f"HTTP status {codes[0]}, then {codes[1]}, each within {seconds:.1f} s"
    if first.ok and first.content != (cluster.state.path / CACHED_RELEASE_FILE).read_bytes():
        observed += "; the file is not the current release"
        is_expected = False
    raw = {"codes": codes, "headers": sorted(first.headers), "seconds": round(seconds, 2)}
    return Finding(observed, is_expected, raw)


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
        name: [change.action, *change.details]
        for name, change in changes.items()
        if change.action != Action.LEAVE or change.details
    }
    observed = "nothing"
    if differences:
        observed = f"Azure's state differs from the request for {', '.join(differences)}"
    return Finding(observed, not differences, differences)


def check_cluster_deletion(cluster: TemporaryCluster) -> Finding:
    """Delete the test cluster and its local state, and check that only foreign data remains."""
    if not cluster.may_exist:
        with cluster.state.lock():
            cluster.state.remove()
        raise CheckSkippedError("the resource group was not created, so there is nothing to delete")
    cloud = cluster.cloud
    started_at = time.monotonic()
    cloud.expect_group(NEW_GROUP_SECONDS)
    with cluster.state.lock():
        kept = delete_temporary_cluster(cloud, cluster.console, disk=True, yes=True)
        cluster.state.remove()
    if not kept and cloud.get_group() is not None:
        return Finding("the resource group still exists", is_expected=False)
    cluster.may_exist = False
    if kept:
        types = ", ".join(sorted({body["type"] for body in kept}))
        return Finding(f"yes, but the group stays for foreign resources: {types}", is_expected=True)
    return Finding(f"after {time.monotonic() - started_at:.0f} s", is_expected=True)
