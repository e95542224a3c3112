"""Delete the resource group of `azure prove`, or else everything that the command created in it.

Its VMs cost money and hold nothing of value, so a foreign resource must not keep them running.
"""

import re
import time
from contextlib import suppress
from functools import partial

from azure.core.exceptions import HttpResponseError

from agent.config.identity import SHARED_DISK_NAME
from deploy.azure.client import (
    NEW_GROUP_SECONDS,
    AzureClient,
    retry_transient_errors,
    wait_for_operation,
)
from deploy.azure.inventory import has_owner_tag
from deploy.azure.resources import (
    LOAD_BALANCER_IP_NAME,
    LOAD_BALANCER_NAME,
    NETWORK_NAME,
    RESOURCE_TYPES,
    Body,
    Resource,
)
from deploy.state_dir import StateDir

TEMPORARY_GROUP_PREFIX = "prove-"
TEMPORARY_GROUP_TAG = "temporary-cluster"
"""`azure prove` sets this tag to the name of its resource group."""

OWN_NAME_PATTERNS = {
    "virtual machine": "node[123]",
    "disk": SHARED_DISK_NAME,
    "storage account": "cluster[0-9a-f]{16}",
    "network interface": "node[123]-nic",
    "load balancer": LOAD_BALANCER_NAME,
    "network": NETWORK_NAME,
    "firewall": "node[123]-nsg",
    "public address": f"node[123]PublicIp|{LOAD_BALANCER_IP_NAME}",
}
"""The names of the test cluster's resources by kind, in an order in which Azure can delete them."""

OS_DISK_PATTERN = re.compile(r"node[123]_(OsDisk_1|disk1)_[0-9a-f]{32}", re.IGNORECASE)
"""Azure names an OS disk in one of these ways, and may list it for 15 minutes after its deletion.

See Azure/azure-rest-api-specs issues 18993 and 21221.
"""

DATALESS_TYPES = frozenset(
    {
        "microsoft.alertsmanagement/actionrules",
        "microsoft.compute/virtualmachines/extensions",
        "microsoft.devtestlab/schedules",
        "microsoft.eventgrid/systemtopics",
        "microsoft.insights/actiongroups",
        "microsoft.insights/activitylogalerts",
        "microsoft.insights/datacollectionrules",
        "microsoft.insights/metricalerts",
        "microsoft.insights/scheduledqueryrules",
        "microsoft.network/networksecuritygroups",
        "microsoft.network/routetables",
    }
)
"""Policies add resources of these types, which are mere settings. Any other type may hold data."""


def estimate_hidden_seconds(name: str, state_dir: StateDir) -> int:
    """Return for how long Azure may still deny a group that `azure prove` has just requested."""
    if not name.startswith(TEMPORARY_GROUP_PREFIX) or not state_dir.key_file.exists():
        return 0
    # The cluster key is generated right before the request for the group.
    age_seconds = max(0.0, time.time() - state_dir.key_file.stat().st_mtime)
    return max(0, round(NEW_GROUP_SECONDS - age_seconds))


def is_temporary_group(client: AzureClient) -> bool:
    """Return whether the client's resource group exists and was created by `azure prove`."""
    name = client.scope.group
    if not name.startswith(TEMPORARY_GROUP_PREFIX):
        return False
    with client.translate_errors("Azure"):
        group = client.get_group() or {}
    return has_owner_tag(group) and group["tags"].get(TEMPORARY_GROUP_TAG) == name


def list_temporary_resources(client: AzureClient) -> list[Body]:
    """Fetch the resources in the group, including disks and storage accounts that are brand new.

    The group's own list can lag by minutes (Azure/AKS issue 1964).
    """
    bodies = client.list_group_resources()
    for kind in ("disk", "storage account"):
        bodies += client.list_resources(kind).values()
    return list({body["id"].lower(): body for body in bodies}.values())


def is_own_resource(body: Body) -> bool:
    """Return whether `azure prove` created a resource.

    The owner tag alone is not proof, because a policy can copy a group's tags to all its resources.
    """
    for kind, pattern in OWN_NAME_PATTERNS.items():
        if body["type"].lower() != RESOURCE_TYPES[kind].lower():
            continue
        if kind == "disk" and OS_DISK_PATTERN.fullmatch(body["name"]):
            return True
        # Azure may return a name in another case than it was created with.
        return has_owner_tag(body) and bool(re.fullmatch(pattern, body["name"], re.IGNORECASE))
    return False


def may_hold_foreign_data(body: Body) -> bool:
    """Return whether a resource in the group of `azure prove` must be kept."""
    return not is_own_resource(body) and body["type"].lower() not in DATALESS_TYPES


def delete_temporary_resources(client: AzureClient, *, keep_group: bool) -> None:
    """Delete the whole resource group, or with `keep_group` only the test cluster's resources."""
    for vm in list_own_resources(client, "virtual machine"):
        protect_foreign_disks(client, vm)
    if keep_group:
        delete_own_resources(client)
        return
    try:
        client.delete_group()
    except HttpResponseError:
        # A lock on any one resource makes Azure refuse the whole group.
        with suppress(HttpResponseError):
            delete_own_resources(client)
        raise


def list_own_resources(client: AzureClient, kind: str) -> list[Body]:
    """Fetch the test cluster's resources of one kind. The group's own list may lack new ones."""
    return [body for body in client.list_resources(kind).values() if is_own_resource(body)]


def protect_foreign_disks(client: AzureClient, vm: Body) -> None:
    """Keep Azure from deleting, together with a VM, a data disk that someone else has attached."""
    disks = vm["properties"].get("storageProfile", {}).get("dataDisks") or []
    if all(disk.get("deleteOption") != "Delete" for disk in disks):
        return
    for disk in disks:
        disk["deleteOption"] = "Detach"
    resource = Resource("virtual machine", vm["name"], vm)
    client.wait_for_resource(client.begin_put_resource(resource, vm))


def delete_own_resources(client: AzureClient) -> None:
    """Delete as many of the test cluster's resources as possible, then raise the first error."""
    errors = []
    for kind in OWN_NAME_PATTERNS:
        names = [body["name"] for body in list_own_resources(client, kind)]
        for name in delete_in_parallel(client, kind, names):
            try:
                retry_transient_errors(partial(delete_resource, client, kind, name))
            except HttpResponseError as error:
                errors.append(error)
    if errors:
        raise errors[0]


def delete_in_parallel(client: AzureClient, kind: str, names: list[str]) -> list[str]:
    """Try once to delete resources of one kind, and return the names of those that remain."""
    operations = {}
    for name in names:
        with suppress(HttpResponseError):
            operations[name] = client.begin_delete_resource(kind, name)
    remaining = list(names)
    for name, operation in operations.items():
        with suppress(HttpResponseError):
            wait_for_operation(operation)
            remaining.remove(name)
    return remaining


def delete_resource(client: AzureClient, kind: str, name: str) -> None:
    """Delete one resource, and wait until it is gone."""
    wait_for_operation(client.begin_delete_resource(kind, name))
