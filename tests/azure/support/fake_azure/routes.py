"""The requests that the fake accepts, with methods and URLs taken from the installed SDK."""

import functools
import importlib
import inspect
import re
from dataclasses import dataclass
from urllib.parse import parse_qs, urlsplit

NETWORK = "azure.mgmt.network"
COMPUTE = "azure.mgmt.compute"
STORAGE = "azure.mgmt.storage"
RESOURCES = "azure.mgmt.resource.resources"


@dataclass(frozen=True)
class Route:
    """One operation of Azure's REST API."""

    method: str
    path: re.Pattern[str]
    api_version: str  # The version that every region supports.
    newest: str  # The version of the installed SDK.
    handler: str
    model: tuple[str, str] | None  # The package and name of the body's model.


GLOBAL_API_VERSIONS = {
    "Microsoft.Compute": "2025-04-01",
    "Microsoft.Compute/disks": "2025-01-02",
    "Microsoft.Compute/skus": "2021-07-01",
    "Microsoft.Network": "2025-03-01",
    "Microsoft.Storage": "2025-08-01",
}
"""API versions available in all regions. Newer ones lag (Azure/azure-sdk-for-python issue 24961).
"""

OPERATIONS = [
    # The SDK package, its request builder, the method of `FakeAzure`, and the body's model.
    *(
        (NETWORK, f"{group}_{verb}", handler, model if handler == "put" else None)
        for group, model in (
            ("virtual_networks", "VirtualNetwork"),
            ("network_security_groups", "NetworkSecurityGroup"),
            ("public_ip_addresses", "PublicIPAddress"),
            ("load_balancers", "LoadBalancer"),
            ("network_interfaces", "NetworkInterface"),
            ("nat_gateways", "NatGateway"),
            ("private_endpoints", "PrivateEndpoint"),
        )
        for verb, handler in (
            ("create_or_update", "put"),
            ("get", "get"),
            ("delete", "delete"),
            ("list", "list_of_type"),
        )
    ),
    (COMPUTE, "virtual_machines_create_or_update", "put", "VirtualMachine"),
    (COMPUTE, "virtual_machines_update", "patch_vm", "VirtualMachineUpdate"),
    (COMPUTE, "virtual_machines_get", "get", None),
    (COMPUTE, "virtual_machines_list", "list_of_type", None),
    (COMPUTE, "virtual_machines_delete", "delete", None),
    (COMPUTE, "virtual_machines_power_off", "power_off", None),
    (COMPUTE, "virtual_machines_start", "power_on", None),
    (COMPUTE, "virtual_machines_restart", "restart", None),
    (COMPUTE, "disks_create_or_update", "put", "Disk"),
    (COMPUTE, "disks_get", "get", None),  # The SDK sends this after creating a disk.
    (COMPUTE, "disks_delete", "delete", None),
    (COMPUTE, "disks_list_by_resource_group", "list_of_type", None),
    (COMPUTE, "resource_skus_list", "list_sizes", None),
    (COMPUTE, "usage_list", "list_compute_usages", None),
    (COMPUTE, "virtual_machine_images_list", "list_image_versions", None),
    (COMPUTE, "virtual_machine_images_get", "get_image", None),
    (NETWORK, "usages_list", "list_network_usages", None),
    (STORAGE, "storage_accounts_create", "put", "StorageAccountCreateParameters"),
    (STORAGE, "storage_accounts_delete", "delete", None),
    (STORAGE, "storage_accounts_get_properties", "get", None),
    (STORAGE, "storage_accounts_list_by_resource_group", "list_of_type", None),
    (STORAGE, "blob_services_get_service_properties", "get_web_site", None),
    (STORAGE, "blob_services_set_service_properties", "put_web_site", "BlobServiceProperties"),
    (RESOURCES, "resource_groups_get", "get_group", None),
    (RESOURCES, "resource_groups_create_or_update", "put_group", "ResourceGroup"),
    (RESOURCES, "resource_groups_delete", "delete_group", None),
    (RESOURCES, "resources_list_by_resource_group", "list_group_resources", None),
    (RESOURCES, "providers_get", "get_provider", None),
    (RESOURCES, "providers_register", "register", None),
]


@functools.cache
def get_routes():
    """Return the route of every entry in `OPERATIONS`."""
    return [build_route(*operation) for operation in OPERATIONS]


def build_route(package, operation, handler, model):
    """Have the SDK build a request with placeholder arguments, and turn its URL into a pattern."""
    operations = importlib.import_module(f"{package}.operations._operations")
    build = getattr(operations, f"build_{operation}_request")
    names = [
        name
        for name, parameter in inspect.signature(build).parameters.items()
        if parameter.kind is not parameter.VAR_KEYWORD and parameter.default is parameter.empty
    ]
    request = build(**{name: f"zz{name}zz" for name in names})
    url = urlsplit(request.url)
    pattern = re.sub(r"zz(\w+?)zz", r"(?P<\1>[^/]+)", re.escape(url.path).replace(r"\_", "_"))
    newest = parse_qs(url.query)["api-version"][0]
    kind = "/".join(url.path.partition("/providers/")[2].split("/")[:2])
    global_version = (
        GLOBAL_API_VERSIONS.get(kind) or GLOBAL_API_VERSIONS.get(kind.partition("/")[0]) or newest
    )
    body = (package, model) if model else None
    return Route(
        request.method, re.compile(f"(?i)^{pattern}$"), global_version, newest, handler, body
    )
