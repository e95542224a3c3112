"""Keep `azure up` from creating an empty shared disk in place of one that held the data."""

from agent.config.identity import SHARED_DISK_NAME
from deploy import CommandError
from deploy.azure.inventory import AzureCluster
from deploy.azure.managed_disk import get_data_disks_by_lun

ADDED_DISK_TAG = "shared-disk"
"""Marks the resource group of a cluster that got its disk later.

The state directories of the other operators still say that such a cluster has no disk.
"""


def is_disk_missing(cluster: AzureCluster) -> bool:
    """Return whether the settings ask for a shared disk that does not exist."""
    return bool(cluster.settings.disk_gib) and f"disk {SHARED_DISK_NAME}" not in cluster.existing


def is_established(cluster: AzureCluster) -> bool:
    """Return whether the cluster's creation has got beyond the step that creates the disk."""
    has_vms = any(key.startswith("virtual machine ") for key in cluster.existing)
    return has_vms or "subscription" in cluster.state_dir.read_endpoints_or_empty()


def has_never_had_disk(cluster: AzureCluster) -> bool:
    """Return whether this computer deployed the cluster without a disk, and Azure agrees."""
    if cluster.state_dir.read_settings().get("disk_gib") != 0:
        return False
    if cluster.group is None:
        return True
    vms = [body for key, body in cluster.existing.items() if key.startswith("virtual machine ")]
    is_attached = any(SHARED_DISK_NAME in get_data_disks_by_lun(vm).values() for vm in vms)
    return bool(vms) and not is_attached and ADDED_DISK_TAG not in (cluster.group.get("tags") or {})


def validate_disk_is_not_lost(cluster: AzureCluster) -> None:
    """Raise `CommandError` if a new disk might take the place of one with the service's data."""
    if not is_disk_missing(cluster) or not is_established(cluster) or has_never_had_disk(cluster):
        return
    message = (
        f"The shared disk {SHARED_DISK_NAME!r} of cluster {cluster.settings.name} does not exist,"
        " and your service would start on a new disk without its data."
    )
    if cluster.group:
        message += (
            " To get the data back, create the disk from a snapshot, and try again. See"
            " docs/backups.md#if-the-shared-disk-is-lost."
        )
    raise CommandError(
        f"{message} If you want an empty disk, or the cluster has never had a disk, run"
        " `$ azure up --new-disk`."
    )


def record_added_disk(cluster: AzureCluster) -> None:
    """Note in the resource group's tags that the cluster has a shared disk."""
    if group := cluster.client.get_group():
        tags = {**(group.get("tags") or {}), ADDED_DISK_TAG: SHARED_DISK_NAME}
        cluster.client.put_group({"location": group["location"], "tags": tags})
