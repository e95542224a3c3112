"""Validation of shared managed disks.

The rules are from user reports and https://learn.microsoft.com/azure/virtual-machines/disks-shared.
"""

from tests.azure.support.fake_azure.model import AzureError

BUSY_STATES = ("Creating", "Updating", "Deleting")
MAX_LUN = 63
ZONE_REDUNDANT_SKUS = ("Premium_ZRS", "StandardSSD_ZRS")


def refuse_if(condition, message, code="InvalidParameter"):
    """Raise an `AzureError` if the condition holds."""
    if condition:
        raise AzureError(409 if code == "OperationNotAllowed" else 400, code, message)


def check_disk(resource_id, body, resources):
    """Check that `maxShares` fits the disk's size, and that an attached disk is not resized."""
    properties = body["properties"]
    size = properties["diskSizeGB"]
    shares = properties.get("maxShares", 1)
    if size <= 512:
        max_shares = 3
    elif size <= 4096:
        max_shares = 5
    else:
        max_shares = 10
    refuse_if(
        shares > max_shares, f"The value '{shares}' of parameter 'maxShares' is out of range."
    )
    before = resources.get(resource_id.lower())
    if before:
        changed = before["properties"]["diskSizeGB"] != size
        message = f"Cannot resize disk {resource_id} while it is attached to running VMs."
        refuse_if(
            changed and find_attached_vms(resource_id, resources), message, "OperationNotAllowed"
        )


def find_attached_vms(disk_id, resources):
    """Return the VMs that have the disk attached as a data disk."""
    return [
        body
        for body in resources.values()
        for one in body["properties"].get("storageProfile", {}).get("dataDisks", [])
        if one.get("managedDisk", {}).get("id", "").lower() == disk_id.lower()
    ]


def check_data_disks(resource_id, body, resources):
    """Check a VM's data disks. LUNs must be unique, and attachments must not be concurrent."""
    attached = body["properties"]["storageProfile"].get("dataDisks", [])
    luns = [one["lun"] for one in attached]
    refuse_if(len({*luns}) < len(luns), "Multiple data disks have the same LUN.")
    refuse_if(any(not 0 <= lun <= MAX_LUN for lun in luns), "dataDisk.lun is out of range.")
    for one in attached:
        if one["createOption"] != "Attach":
            continue
        disk_id = one["managedDisk"]["id"]
        shared = resources.get(disk_id.lower())
        refuse_if(shared is None, f"Disk {disk_id} is not found.", "NotFound")
        shares = shared["properties"].get("maxShares", 1)
        holders = find_attached_vms(disk_id, resources)
        others = [each for each in holders if each["id"].lower() != resource_id.lower()]
        refuse_if(
            len(others) >= shares, f"Disk {disk_id} is attached.", "AttachDiskWhileBeingAttached"
        )
        refuse_if(shares > 1 and one.get("caching", "None") != "None", "Caching of a shared disk.")
        zones = shared["sku"]["name"] not in ZONE_REDUNDANT_SKUS and (body.get("zones") or [])
        refuse_if(zones, f"Disk {disk_id} can't be attached to a VM of another zone.", "BadRequest")
        is_new = others == holders
        busy = any(each["properties"]["provisioningState"] in BUSY_STATES for each in others)
        message = "Resource is being used by another operation."
        refuse_if(is_new and busy, message, "OperationNotAllowed")
        one.setdefault("toBeDetached", False)
        one.setdefault("diskSizeGB", shared["properties"]["diskSizeGB"])
