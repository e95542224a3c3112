"""What Azure refuses about disks that several machines share.

https://learn.microsoft.com/azure/virtual-machines/disks-shared, and what users report.
"""

from tests.azure.support.fake_azure.model import Refused

IN_FLUX = ("Creating", "Updating", "Deleting")
MOST_LUN = 63
IN_ALL_ZONES = ("Premium_ZRS", "StandardSSD_ZRS")


def refuse(condition, message, code="InvalidParameter"):
    """Refuse if it is so."""
    if condition:
        raise Refused(409 if code == "OperationNotAllowed" else 400, code, message)


def disk(own, body, resources):
    """The larger a disk, the more machines may share it; its size only grows, while none runs."""
    properties = body["properties"]
    size, shares = properties["diskSizeGB"], properties.get("maxShares", 1)
    most = 3 if size <= 512 else 5 if size <= 4096 else 10
    refuse(shares > most, f"The value '{shares}' of parameter 'maxShares' is out of range.")
    before = resources.get(own.lower())
    if before:
        changed = before["properties"]["diskSizeGB"] != size
        message = f"Cannot resize disk {own} while it is attached to running VMs."
        refuse(changed and machines(own, resources), message, "OperationNotAllowed")


def machines(disk_id, resources):
    """Those that have a disk attached as a data disk."""
    return [
        body
        for body in resources.values()
        for one in body["properties"].get("storageProfile", {}).get("dataDisks", [])
        if one.get("managedDisk", {}).get("id", "").lower() == disk_id.lower()
    ]


def check_data_disks(own, body, resources):
    """Each disk has its LUN; a shared one is attached to one machine at a time."""
    attached = body["properties"]["storageProfile"].get("dataDisks", [])
    luns = [one["lun"] for one in attached]
    refuse(len({*luns}) < len(luns), "Multiple data disks have the same LUN.")
    refuse(any(not 0 <= lun <= MOST_LUN for lun in luns), "dataDisk.lun is out of range.")
    for one in attached:
        if one["createOption"] != "Attach":
            continue
        disk_id = one["managedDisk"]["id"]
        shared = resources.get(disk_id.lower())
        refuse(shared is None, f"Disk {disk_id} is not found.", "NotFound")
        shares = shared["properties"].get("maxShares", 1)
        holders = machines(disk_id, resources)
        others = [each for each in holders if each["id"].lower() != own.lower()]
        refuse(
            len(others) >= shares, f"Disk {disk_id} is attached.", "AttachDiskWhileBeingAttached"
        )
        refuse(shares > 1 and one.get("caching", "None") != "None", "Caching of a shared disk.")
        zones = shared["sku"]["name"] not in IN_ALL_ZONES and (body.get("zones") or [])
        refuse(zones, f"Disk {disk_id} can't be attached to a VM of another zone.", "BadRequest")
        is_new = others == holders
        busy = any(each["properties"]["provisioningState"] in IN_FLUX for each in others)
        message = "Resource is being used by another operation."
        refuse(is_new and busy, message, "OperationNotAllowed")
        one.setdefault("toBeDetached", False)
        one.setdefault("diskSizeGB", shared["properties"]["diskSizeGB"])
