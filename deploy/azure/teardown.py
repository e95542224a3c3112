"""Check that `azure down` deletes only what `azure up` created, and what Azure added to that."""

from collections.abc import Iterable

from deploy import CommandError
from deploy.azure.client import AzureClient
from deploy.azure.inventory import has_owner_tag
from deploy.azure.managed_disk import is_shared_disk
from deploy.azure.resources import PRIVATE_ENDPOINT_NICS, RESOURCE_TYPES, Body

MANAGED_TYPES = frozenset(
    resource_type.lower() for kind, resource_type in RESOURCE_TYPES.items() if kind != "disk"
)
STORAGE_ACCOUNT_TYPE = RESOURCE_TYPES["storage account"].lower()
VM_TYPE = RESOURCE_TYPES["virtual machine"].lower()


def list_deletable_resources(client: AzureClient) -> list[Body] | None:
    """Return the resources in the cluster's resource group, or None if the group does not exist.

    Raise `CommandError` if the group or anything in it does not belong to the cluster.
    """
    with client.translate_errors("Azure"):
        group = client.get_group()
        if group is None:
            return None
        resources = client.list_group_resources()
        has_vms = any(body["type"].lower() == VM_TYPE for body in resources)
        vms = client.list_resources("virtual machine") if has_vms else {}
    group_name = group["name"]
    if not has_owner_tag(group):
        raise CommandError(
            f"Nothing was deleted, because resource group {group_name} was not created by `azure"
            " up`. Check the cluster's name and subscription."
        )
    cluster_vms = [vm for vm in vms.values() if has_owner_tag(vm)]
    accounts = [body["name"] for body in resources if body["type"].lower() == STORAGE_ACCOUNT_TYPE]
    for body in resources:
        if not is_cluster_resource(body, cluster_vms) and not is_defender_topic(body, accounts):
            raise CommandError(
                f"Nothing was deleted, because resource group {group_name} contains {body['name']}"
                f" ({body['type']}), which `azure up` did not create. Move or delete that resource"
                " first."
            )
    return resources


def validate_no_new_resources(confirmed: list[Body], current: list[Body]) -> None:
    """Raise `CommandError` if a resource appeared after the operator saw the list to be deleted."""
    confirmed_ids = {body["id"].lower() for body in confirmed}
    for body in current:
        if body["id"].lower() not in confirmed_ids:
            raise CommandError(
                f"Nothing was deleted, because {body['name']} ({body['type']}) was added to the"
                " resource group while `azure down` was waiting for confirmation. Run"
                " `$ azure down` again to review the resources."
            )


def is_cluster_resource(body: Body, cluster_vms: Iterable[Body]) -> bool:
    """Return whether this tool created a resource, or it is a cluster VM's OS disk or extension.

    The owner tag alone is not proof, because a data disk that a user adds to a VM inherits it.
    """
    if body["type"].lower() in MANAGED_TYPES or is_shared_disk(body):
        return has_owner_tag(body) or body["name"] in PRIVATE_ENDPOINT_NICS.values()
    resource_id = body["id"].lower()
    for vm in cluster_vms:
        if resource_id == get_os_disk_id(vm):
            return True
        if resource_id.startswith(f"{vm['id'].lower()}/extensions/"):
            return True
    return False


def is_defender_topic(body: Body, account_names: Iterable[str]) -> bool:
    """Return whether a resource is the Event Grid topic that Defender adds to a storage account.

    See PSRule.Rules.Azure issue 2206.
    """
    is_topic = body["type"].lower() == "microsoft.eventgrid/systemtopics"
    return is_topic and any(str(body["name"]).startswith(f"{name}-") for name in account_names)


def get_os_disk_id(vm: Body) -> str:
    """Return the ID of a VM's OS disk in lowercase, because Azure reports it in varying case."""
    disk = vm["properties"].get("storageProfile", {}).get("osDisk", {})
    return str(disk.get("managedDisk", {}).get("id", "")).lower()
