"""What `azure down` may delete: what `azure up` made, and what Azure put beside it."""

from collections.abc import Iterable

from deploy import CommandError
from deploy.azure.client import AzureClient
from deploy.azure.disk import is_shared_disk
from deploy.azure.inventory import has_owner_tag
from deploy.azure.resources import PRIVATE_ENDPOINT_NICS, RESOURCE_TYPES, Body

MANAGED_TYPES = frozenset(kind.lower() for name, kind in RESOURCE_TYPES.items() if name != "disk")
STORAGE_ACCOUNT_TYPE, VM_TYPE = (
    RESOURCE_TYPES[kind].lower() for kind in ("storage account", "virtual machine")
)


def list_deletable_resources(cloud: AzureClient) -> list[Body] | None:
    """What the group holds, None without one; raises `Refusal` where something is not ours."""
    with cloud.translate_errors("Azure"):
        group = cloud.get_group()
        if group is None:
            return None
        inside = cloud.list_group_resources()
        has_machines = any(body["type"].lower() == VM_TYPE for body in inside)
        machines = [*cloud.list_resources("virtual machine").values()] if has_machines else []
    name = group["name"]
    if not has_owner_tag(group):
        raise CommandError(
            f"resource group {name} was not made by `azure up`: nothing was deleted."
        )
    ours = [machine for machine in machines if has_owner_tag(machine)]
    accounts = tuple(
        f"{body['name']}-" for body in inside if body["type"].lower() == STORAGE_ACCOUNT_TYPE
    )
    foreign = [
        b for b in inside if not is_cluster_resource(b, ours) and not is_defender_topic(b, accounts)
    ]
    if foreign:
        kind = foreign[0]["type"]
        raise CommandError(
            f"resource group {name} holds {foreign[0]['name']} ({kind}), which `azure up` did not"
            " make: move or delete it first; nothing was deleted."
        )
    return inside


def validate_no_new_resources(shown: list[Body], now: list[Body]) -> None:
    """Refuse what came after the operator was shown what would go."""
    before = {body["id"].lower() for body in shown}
    more = [body for body in now if body["id"].lower() not in before]
    if more:
        raise CommandError(
            f"{more[0]['name']} ({more[0]['type']}) came while you were asked: nothing was"
            " deleted; run `azure down` again to see all of it."
        )


def is_cluster_resource(body: Body, machines: Iterable[Body]) -> bool:
    """Of a kind that we make and with our tag, or our machine's system disk or extension.

    The tag alone says little: what is made with a machine, like a new data disk, inherits it.
    """
    if body["type"].lower() in MANAGED_TYPES or is_shared_disk(body):
        return has_owner_tag(body) or body["name"] in PRIVATE_ENDPOINT_NICS.values()
    own = body["id"].lower()
    return any(
        own == get_os_disk_id(machine) or own.startswith(f"{machine['id'].lower()}/extensions/")
        for machine in machines
    )


def is_defender_topic(body: Body, accounts: tuple[str, ...]) -> bool:
    """Whether Defender for Storage put it beside one of the accounts (PSRule.Rules.Azure #2206)."""
    is_topic = body["type"].lower() == "microsoft.eventgrid/systemtopics"
    return is_topic and str(body["name"]).startswith(accounts)


def get_os_disk_id(machine: Body) -> str:
    """The id of the disk that a machine boots from; Azure gives one disk's in two letter cases."""
    disk = machine["properties"].get("storageProfile", {}).get("osDisk", {})
    return str(disk.get("managedDisk", {}).get("id", "")).lower()
