"""Describe the optional shared data disk, which only the active node mounts.

The disk is zone-redundant and attached to every VM. Its limits are documented at
https://learn.microsoft.com/azure/virtual-machines/disks-shared.
"""

from collections.abc import Mapping
from dataclasses import replace

from agent.config.identity import SHARED_DISK_NAME
from deploy import CommandError
from deploy.azure.diff import merge_objects
from deploy.azure.resources import (
    RESOURCE_TYPES,
    Body,
    Resource,
    ResourceGroupScope,
    build_resource_body,
)
from deploy.cluster.azure_limits import validate_shared_disk_size
from deploy.cluster.plan import Plan


def add_shared_disk(
    resources: list[Resource], plan: Plan, scope: ResourceGroupScope, existing: Mapping[str, Body]
) -> list[Resource]:
    """Return the resources plus the shared disk, attached to each VM, if a disk is configured."""
    if not plan.settings.disk_gib:
        return resources
    result = [build_shared_disk(plan)]
    for resource in resources:
        if resource.kind == "virtual machine":
            result.append(add_disk_attachment(resource, scope, existing.get(resource.key, {})))
        else:
            result.append(resource)
    return result


def build_shared_disk(plan: Plan) -> Resource:
    """Describe the shared data disk, or raise `CommandError` if not all nodes could share it.

    An existing disk is never updated, because Azure can resize it only while no node is running.
    """
    validate_shared_disk_size(plan)
    body = build_resource_body(
        plan, {"diskSizeGB": plan.settings.disk_gib, "maxShares": len(plan.nodes)}
    )
    body["sku"] = {"name": "Premium_ZRS"}
    return Resource(
        "disk",
        SHARED_DISK_NAME,
        body,
        create_only_body={"properties": {"creationData": {"createOption": "Empty"}}},
        in_place_body={},
    )


def add_disk_attachment(vm: Resource, scope: ResourceGroupScope, existing_vm: Body) -> Resource:
    """Return a copy of the desired VM with the shared disk attached."""
    attachment = {
        "name": SHARED_DISK_NAME,
        "lun": choose_shared_disk_lun(existing_vm),
        "createOption": "Attach",
        "caching": "None",
        "deleteOption": "Detach",
        "managedDisk": {"id": scope.format_resource_id("disk", SHARED_DISK_NAME)},
    }
    addition = {"properties": {"storageProfile": {"dataDisks": [attachment]}}}
    return replace(
        vm,
        body=merge_objects(addition, vm.body),
        in_place_body=merge_objects(addition, vm.updatable_body),
    )


def choose_shared_disk_lun(vm: Body) -> int:
    """Return the LUN at which a VM has the shared disk attached, or else its first free LUN."""
    disks_by_lun = get_data_disks_by_lun(vm)
    for lun, name in disks_by_lun.items():
        if name == SHARED_DISK_NAME:
            return lun
    free_lun = 0
    while free_lun in disks_by_lun:
        free_lun += 1
    return free_lun


def get_data_disks_by_lun(vm: Body) -> dict[int, str]:
    """Return the lowercase names of a VM's data disks, keyed by LUN."""
    disks = vm.get("properties", {}).get("storageProfile", {}).get("dataDisks") or []
    return {disk["lun"]: str(disk.get("name")).lower() for disk in disks}


def validate_disk_for_new_nodes(plan: Plan, existing: Mapping[str, Body]) -> None:
    """Raise `CommandError` if a new VM would lack the shared disk that existing VMs have.

    The service would not find its data on such a node.
    """
    new_nodes = [node for node in plan.nodes if f"virtual machine {node.name}" not in existing]
    if not new_nodes or plan.settings.disk_gib:
        return
    for node in plan.nodes:
        vm = existing.get(f"virtual machine {node.name}")
        if vm is None:
            continue
        for disk in vm["properties"]["storageProfile"].get("dataDisks") or []:
            if str(disk.get("name")).lower() == SHARED_DISK_NAME:
                raise CommandError(
                    f"{new_nodes[0].name} would be created without the shared disk"
                    f" {SHARED_DISK_NAME!r}, which {node.name} has. To attach the disk, run"
                    f" `$ azure up --disk-gib {disk['diskSizeGB']}`."
                )


def is_shared_disk(body: Body) -> bool:
    """Return whether an Azure resource is the cluster's shared data disk."""
    id_suffix = f"{RESOURCE_TYPES['disk']}/{SHARED_DISK_NAME}"
    return str(body["id"]).lower().endswith(id_suffix.lower())


def validate_no_shared_disk(group: str, resources: list[Body]) -> None:
    """Raise `CommandError` if the resources to delete include the disk with the service's data."""
    if any(map(is_shared_disk, resources)):
        raise CommandError(
            f"Nothing was deleted, because resource group {group} contains the disk"
            f" {SHARED_DISK_NAME!r} with your service's data. If you need the data, take a"
            " snapshot into another resource group. To delete the cluster and the disk, run"
            " `$ azure down --disk`."
        )
