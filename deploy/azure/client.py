"""Wrap the Azure Resource Manager SDK with pinned API versions, timeouts and readable errors."""

import logging
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple
from uuid import uuid4

import requests
from azure.core.exceptions import AzureError, HttpResponseError, ResourceNotFoundError
from azure.core.pipeline import PipelineRequest, PipelineResponse
from azure.core.pipeline.policies import (
    ContentDecodePolicy,
    HeadersPolicy,
    HTTPPolicy,
    ProxyPolicy,
    RedirectPolicy,
    RequestIdPolicy,
    RetryPolicy,
    SansIOHTTPPolicy,
    SensitiveHeaderCleanupPolicy,
    UserAgentPolicy,
)
from azure.core.polling import LROPoller
from azure.mgmt.core.policies import ARMChallengeAuthenticationPolicy
lazy from azure.mgmt.compute import ComputeManagementClient
lazy from azure.mgmt.compute.models import Disk, VirtualMachine, VirtualMachineUpdate
lazy from azure.mgmt.network import NetworkManagementClient
lazy from azure.mgmt.network.models import (
    LoadBalancer,
    NatGateway,
    NetworkInterface,
    NetworkSecurityGroup,
    PrivateEndpoint,
    PublicIPAddress,
    VirtualNetwork,
)
lazy from azure.mgmt.resource.resources import ResourceManagementClient
lazy from azure.mgmt.storage import StorageManagementClient
lazy from azure.mgmt.storage.models import BlobServiceProperties, StorageAccountCreateParameters

from deploy import PROJECT_NAME, CommandError
from deploy.azure.error_text import format_azure_error, get_error_code
from deploy.azure.hints.error_hints import find_error_hint, is_running_prove
from deploy.azure.policy import Violation, format_exemption_hint, parse_violations
from deploy.azure.resources import (
    API_VERSIONS,
    RESOURCE_TYPES,
    Body,
    Resource,
    ResourceGroupScope,
    get_api_version,
    get_provisioning_state,
)
from deploy.azure.response_check import ResponseCheckPolicy, translate_decode_errors
from deploy.azure.sign_in import BLOB_DATA_ROLE_ID, CachingCredential, iter_credential_sources

POLL_INTERVAL_SECONDS = 1.0
"""The interval for polling a long-running operation, unless Azure sends Retry-After."""

MAX_BACKOFF_SECONDS = 15.0

OPERATION_TIMEOUT_SECONDS = 1800.0
"""The timeout of a long-running operation. Deleting seven nodes takes less than half of it."""

REQUEST_TIMEOUT_SECONDS = 300.0
"""The timeout of one request, including all throttling and retries."""

MAX_RETRIES = 10

NEW_GROUP_SECONDS = 180.0
"""Azure may answer 404 for a new resource group for this long, even after it has shown the group.

See hashicorp/terraform-provider-azurerm issue 18268.
"""

TRANSIENT_ERROR_CODES = frozenset(
    {
        "AnotherOperationInProgress",
        "Canceled",
        "ContainerNotFound",  # The container appears a while after the website is enabled.
        "InvalidBlockList",  # A simultaneous upload of the same blob has discarded our blocks.
        "NicReservedForAnotherVm",  # Azure answers with this 400 error for three minutes.
        "OperationPreempted",
        "ResourceGroupNotFound",  # A new resource group takes time to propagate.
        "RetryableError",
        "StorageAccountIsNotProvisioned",
        "StorageAccountOperationInProgress",
    }
)
"""The codes of errors that clear by themselves, even if no operation is visibly in progress."""

RESOURCE_TYPE_PATTERN = re.compile(
    r".*/providers/(Microsoft\.\w+/(?!register\b|locations/\w+/\w*operation)\w+)", re.IGNORECASE
)
"""Matches the last resource type in a URL, such as the role assignment on a storage account.

It skips the polling URLs of long-running operations, which Azure issues with their own API version.
"""

POLICY_ASSIGNMENTS_TYPE = "Microsoft.Authorization/policyAssignments"
SUBSCRIPTIONS_TYPE = "Microsoft.Resources/subscriptions"


class ResourceOperations(NamedTuple):
    """The SDK functions that list and write one kind of resource."""

    list_all: Callable[..., Iterable[Any]]
    begin_put: Callable[..., LROPoller[Any]]
    model: Callable[[Body], Any]  # The SDK's model class omits read-only fields from a request.


class VmSize(NamedTuple):
    """The availability, quota usage and capabilities of an Azure VM size."""

    zones: frozenset[str]
    family: str
    cores: int
    memory_gib: float
    architecture: str
    hyperv_generations: frozenset[str]  # The possible values are V1 and V2.
    disk_controllers: frozenset[str]  # The possible values are SCSI and NVME.
    has_trusted_launch: bool
    has_premium_disks: bool
    has_local_disk: bool
    is_confidential: bool  # Such a size needs a special image and the security type ConfidentialVM.

    def is_smaller_than(self, other: VmSize) -> bool:
        """Return whether this VM size has fewer cores or less memory than the other."""
        return self.cores < other.cores or self.memory_gib < other.memory_gib


class BoundedRetryPolicy(RetryPolicy[Any, Any]):
    """A retry policy that gives up when Retry-After is longer than the request timeout."""

    def is_retry(self, settings: dict[str, Any], response: PipelineResponse[Any, Any]) -> bool:
        """Return whether to retry the request, which is never if Retry-After is too long."""
        if (self.get_retry_after(response) or 0) > REQUEST_TIMEOUT_SECONDS:
            return False
        return super().is_retry(settings, response)


class ExpectedGroupPolicy(HTTPPolicy[Any, Any]):
    """A policy that repeats a request while Azure denies a resource group that must exist."""

    def __init__(self, is_group_expected: Callable[[], bool]) -> None:
        super().__init__()
        self._is_group_expected = is_group_expected

    def send(self, request: PipelineRequest[Any]) -> PipelineResponse[Any, Any]:
        """Send the request until Azure finds the group, or the group is no longer expected."""
        delays = iter_backoff_delays()
        while True:
            response = self.next.send(request)
            if response.http_response.status_code != 404 or not self._is_group_expected():
                return response
            response.http_response.read()
            error = HttpResponseError(response=response.http_response)
            if get_error_code(error) != "ResourceGroupNotFound":
                return response
            time.sleep(next(delays))


class ApiVersionPolicy(SansIOHTTPPolicy[Any, Any]):
    """A policy that pins API versions, because most SDK clients ignore `api_version`."""

    def on_request(self, request: PipelineRequest[Any]) -> None:
        """Replace the API version in the URL with the one pinned for its resource type."""
        http_request = request.http_request
        match = RESOURCE_TYPE_PATTERN.search(http_request.url)
        if match:
            parameter = f"api-version={get_api_version(match[1])}"
            http_request.url = re.sub(r"api-version=[\w-]+", parameter, http_request.url)


@dataclass(frozen=True)
class AzureTarget:
    """A subscription, and the endpoints of the Azure cloud that it belongs to."""

    subscription: str
    arm_endpoint: str = "https://management.azure.com"
    authority: str | None = None  # This is the sign-in endpoint. None selects the SDK's default.

    def create_credential(self) -> CachingCredential:
        """Return a credential that uses the first available sign-in method, such as `az login`."""
        return CachingCredential(iter_credential_sources(self.subscription, self.authority))


class AzureClient:
    """A client for one resource group and for the subscription that contains it."""

    def __init__(self, target: AzureTarget, group: str) -> None:
        # Errors are reported by the command, so the SDK must not print them too.
        logging.getLogger("azure").addHandler(logging.NullHandler())
        self.target = target
        self.scope = ResourceGroupScope(target.subscription, group)
        # These callbacks fill in the cluster-specific fields of `error_hints.HINT_TABLE`.
        self.hint_providers: dict[str, Callable[[str], str]] = {}
        # This callback gets the violated policies and the name of the refused step.
        self.suggest_policy_fix: Callable[[list[Violation], str], str] = (
            lambda violations, _step_name: format_exemption_hint(self.scope, violations)
        )
        # This is true once this client has sent a PUT for the group, unless Azure refused it.
        self.may_have_created_group = False
        self._group_expected_until = 0.0
        self.credential = target.create_credential()
        self.token_scope = f"{target.arm_endpoint.rstrip('/')}/.default"

    # Importing the SDK's clients takes a second, and `publish` needs none of them.

    @cached_property
    def resource_client(self) -> ResourceManagementClient:
        """The SDK's client for resource groups and deployments."""
        version = API_VERSIONS["Microsoft.Resources"]
        return self.create_sdk_client(ResourceManagementClient, api_version=version)

    @cached_property
    def compute(self) -> ComputeManagementClient:
        """The SDK's client for VMs and disks."""
        return self.create_sdk_client(ComputeManagementClient)

    @cached_property
    def storage(self) -> StorageManagementClient:
        """The SDK's client for storage accounts."""
        return self.create_sdk_client(StorageManagementClient)

    @cached_property
    def network(self) -> NetworkManagementClient:
        """The SDK's client for networks."""
        return self.create_sdk_client(NetworkManagementClient)

    @cached_property
    def operations(self) -> dict[str, ResourceOperations]:
        """The SDK functions that list and write each kind of resource."""
        bind = bind_standard_operations
        network = self.network
        disks = self.compute.disks
        accounts = self.storage.storage_accounts
        return {
            "network": bind(network.virtual_networks, VirtualNetwork),
            "firewall": bind(network.network_security_groups, NetworkSecurityGroup),
            "public address": bind(network.public_ip_addresses, PublicIPAddress),
            "load balancer": bind(network.load_balancers, LoadBalancer),
            "network interface": bind(network.network_interfaces, NetworkInterface),
            "virtual machine": bind(self.compute.virtual_machines, VirtualMachine),
            "NAT gateway": bind(network.nat_gateways, NatGateway),
            "private endpoint": bind(network.private_endpoints, PrivateEndpoint),
            "disk": ResourceOperations(
                disks.list_by_resource_group, disks.begin_create_or_update, Disk
            ),
            "storage account": ResourceOperations(
                accounts.list_by_resource_group,
                accounts.begin_create,
                StorageAccountCreateParameters,
            ),
        }

    def create_sdk_client[ClientT](
        self, client_class: Callable[..., ClientT], **options: str
    ) -> ClientT:
        """Create an Azure SDK client with this project's timeouts and HTTP pipeline.

        Clients cannot share policy objects, because the SDK links each policy to the next.
        """
        return client_class(
            self.credential,
            self.target.subscription,
            base_url=self.target.arm_endpoint.rstrip("/"),
            credential_scopes=[self.token_scope],
            polling_interval=POLL_INTERVAL_SECONDS,
            connection_timeout=10,
            read_timeout=60,
            policies=build_pipeline_policies(
                self.credential, self.token_scope, self.is_group_expected
            ),
            **options,
        )

    def format_error_with_hint(self, error: Exception, step_name: str = "") -> str:
        """Return Azure's error message, and on further lines a suggested fix if one is known."""
        message = format_azure_error(error)
        violations = parse_violations(error)
        if violations:
            return f"{message}\n{self.suggest_policy_fix(violations, step_name)}"
        hint_fields: dict[str, str | Callable[[str], str]] = {
            "subscription": self.target.subscription,
            "id": self.credential.get_claim("oid") or "YOUR-ID",
            "whose": self.credential.description,
            "tenant": lambda _message: self.discover_tenant_id(),
            **self.hint_providers,
        }
        if not is_running_prove():
            hint_fields["group"] = self.scope.group_id
        hint = find_error_hint(f"{step_name}: {message}", hint_fields)
        return f"{message}\n{hint}".rstrip()

    def discover_tenant_id(self) -> str:
        """Return the subscription's tenant ID, or the placeholder "TENANT" if it is not found.

        Azure names the tenant in its challenge to a request without a token.
        """
        url = f"{self.target.arm_endpoint.rstrip('/')}/subscriptions/{self.target.subscription}"
        query = {"api-version": get_api_version(SUBSCRIPTIONS_TYPE)}
        with suppress(requests.RequestException):
            response = requests.get(url, query, timeout=10)
            challenge = response.headers.get("WWW-Authenticate", "")
            match = re.search(r'_uri="https://[^/]+/([\w-]+)', challenge)
            if match:
                return match[1]
        return "TENANT"

    @contextmanager
    def translate_errors(self, step_name: str) -> Iterator[None]:
        """Convert Azure, network and decoding errors into a `CommandError` that names the step."""
        try:
            with translate_decode_errors(self.target.arm_endpoint):
                yield
        except (AzureError, OSError) as error:
            message = format_azure_error(error)
            # Building a hint may query Azure, which may fail too.
            with suppress(AzureError):
                message = self.format_error_with_hint(error, step_name)
            raise CommandError(f"{step_name}: {message}") from error

    # The resource group

    def get_group(self) -> Body | None:
        """Fetch the resource group, or return None if it does not exist."""
        return get_or_none(lambda: self.resource_client.resource_groups.get(self.scope.group))

    def expect_group(self, seconds: float) -> None:
        """Repeat, for this long, each request to which Azure answers that the group is missing."""
        self._group_expected_until = time.monotonic() + seconds

    def is_group_expected(self) -> bool:
        """Return whether a 404 for the resource group is probably only a delay within Azure."""
        return time.monotonic() < self._group_expected_until

    def put_group(self, body: Body) -> None:
        """Create the resource group, or update its tags."""
        self.may_have_created_group = True
        try:
            group = self.resource_client.resource_groups.create_or_update(self.scope.group, body)
        except HttpResponseError as error:
            is_refused = 400 <= (error.status_code or 0) < 500
            self.may_have_created_group = not is_refused
            raise
        require_id(group.as_dict())
        self.expect_group(NEW_GROUP_SECONDS)

    def delete_group(self) -> None:
        """Delete the resource group with everything in it, and wait until it is gone."""
        if self.is_group_expected():
            self.expect_group(NEW_GROUP_SECONDS)  # Earlier requests may have used up the time.
        try:
            wait_for_operation(self.resource_client.resource_groups.begin_delete(self.scope.group))
        except HttpResponseError:
            # A request that is repeated after a lost connection may fail because the first worked.
            group = self.get_group()
            if group and get_provisioning_state(group) != "Deleting":
                raise
            self.expect_group(0)
            wait_until(lambda: self.get_group() is None, f"deletion of {self.scope.group}")
        self.expect_group(0)

    def list_group_resources(self) -> list[Body]:
        """List the ID, name, type and tags of every resource in the group, whoever created it."""
        resources = self.resource_client.resources.list_by_resource_group(self.scope.group)
        return collect_bodies(resources)

    def may_hold_machines_or_disks(self) -> bool:
        """Return whether the resource group has a VM or a disk, or Azure does not tell."""
        types = {RESOURCE_TYPES[kind].lower() for kind in ("virtual machine", "disk")}
        try:
            return any(body["type"].lower() in types for body in self.list_group_resources())
        except AzureError as error:
            return get_error_code(error) != "ResourceGroupNotFound"

    def has_policy_exemptions(self) -> bool:
        """Return whether the resource group has policy exemptions that the operator may read."""
        path = f"{self.scope.group_id}/providers/Microsoft.Authorization/policyExemptions"
        try:
            exemptions = self.get_resource_by_id(path).get("value", [])
        except HttpResponseError:
            return False
        # The list includes exemptions that the group inherits from its subscription.
        return any(body["id"].lower().startswith(path.lower()) for body in exemptions)

    # Resources

    def list_resources(self, kind: str) -> dict[str, Body]:
        """Fetch all resources of one kind in the resource group, keyed by name."""
        try:
            bodies = collect_bodies(self.operations[kind].list_all(self.scope.group))
        except HttpResponseError as error:
            # A subscription has no resources of a provider that it has never used. Storage reports
            # that case as SubscriptionNotFound (Azure/azure-cli issue 29267).
            unused_provider_codes = ("MissingSubscriptionRegistration", "SubscriptionNotFound")
            if get_error_code(error) not in unused_provider_codes:
                raise
            return {}
        return {body["name"]: body for body in bodies}

    def get_vm(self, name: str) -> Body | None:
        """Fetch a VM with its instance view, which listings omit, or return None if missing."""
        vms = self.compute.virtual_machines
        return get_or_none(lambda: vms.get(self.scope.group, name, expand="instanceView"))

    def begin_put_resource(self, resource: Resource, body: Body) -> LROPoller[Any]:
        """Start creating or updating a resource, and return the poller of the operation.

        The body may come from a GET response. The SDK model removes the read-only parts that Azure
        would reject, such as a VM's extensions.
        """
        operations = self.operations[resource.kind]
        return operations.begin_put(self.scope.group, resource.name, operations.model(body))

    def wait_for_resource(self, operation: LROPoller[Any]) -> Body:
        """Wait for a create or update operation to finish, and return the resulting resource."""
        return require_id(wait_for_operation(operation))

    def begin_delete_resource(self, kind: str, name: str) -> LROPoller[None]:
        """Start deleting a resource, and return the poller. A missing resource is no error."""
        return self.resource_client.resources.begin_delete_by_id(
            self.scope.format_resource_id(kind, name).removeprefix("/"),
            api_version=get_api_version(RESOURCE_TYPES[kind]),
        )

    def patch_vm(self, name: str, body: Body) -> None:
        """Update only the given fields of a VM, and wait until Azure has applied them."""
        vms = self.compute.virtual_machines
        # The SDK does not repeat a PATCH whose response was lost, unless it is told that it may.
        operation = vms.begin_update(
            self.scope.group,
            name,
            VirtualMachineUpdate(body),
            retry_on_methods=frozenset({"GET", "PATCH"}),
        )
        wait_for_operation(operation)

    def get_virtual_network(self, group: str, name: str) -> Body | None:
        """Fetch a virtual network from any resource group, or return None if it does not exist."""
        return get_or_none(lambda: self.network.virtual_networks.get(group, name))

    def set_vm_power(self, name: str, *, is_on: bool) -> None:
        """Start a VM, or power it off without a graceful shutdown."""
        vms = self.compute.virtual_machines
        group = self.scope.group
        if is_on:
            retry_transient_errors(lambda: wait_for_operation(vms.begin_start(group, name)))
        else:
            wait_for_operation(vms.begin_power_off(group, name, skip_shutdown=True))

    # The static website

    def get_blob_service(self, account: str) -> Body:
        """Fetch a storage account's blob service properties, which configure its static website."""
        service = self.storage.blob_services.get_service_properties(self.scope.group, account)
        return require_id(service.as_dict())

    def put_blob_service(self, account: str, body: Body) -> None:
        """Update a storage account's blob service properties, retrying transient errors."""
        put = self.storage.blob_services.set_service_properties
        retry_transient_errors(lambda: put(self.scope.group, account, BlobServiceProperties(body)))

    def assign_blob_data_role(self, account: str) -> None:
        """Grant the signed-in identity Storage Blob Data Contributor on a storage account.

        Azure takes several minutes to apply the role.
        """
        provider = "providers/Microsoft.Authorization"
        subscription_path = f"/subscriptions/{self.target.subscription}"
        role_id = f"{subscription_path}/{provider}/roleDefinitions/{BLOB_DATA_ROLE_ID}"
        properties = {"roleDefinitionId": role_id, "principalId": self.credential.get_claim("oid")}
        account_id = self.scope.format_resource_id("storage account", account)
        assignment_id = f"{account_id}/{provider}/roleAssignments/{uuid4()}"
        try:
            self.resource_client.resources.begin_create_or_update_by_id(
                assignment_id.removeprefix("/"),
                {"properties": properties},
                api_version=API_VERSIONS["Microsoft.Authorization/roleAssignments"],
                polling=False,
            )
        except HttpResponseError as error:
            # The role may have been assigned a moment ago, without having taken effect yet.
            if get_error_code(error) != "RoleAssignmentExists":
                raise

    # VM images

    def get_image_properties(self, image: str, region: str) -> Body:
        """Fetch the properties of a VM image, given as a resource ID or a marketplace URN.

        Return an empty dict if the operator may not read the image, or if the ID is not that of a
        gallery image. Raise `CommandError` if the image does not exist.
        """
        not_found = CommandError(
            f"The image {image} does not exist in {region}. Correct the image setting, or choose a"
            " region that has the image."
        )
        try:
            if image.startswith("/"):
                if "/galleries/" not in image.lower():
                    return {}
                definition_id = image.partition("/versions/")[0]
                return dict(self.get_resource_by_id(definition_id).get("properties", {}))
            publisher, offer, sku, version = image.split(":")
            images = self.compute.virtual_machine_images
            if version == "latest":
                newest = list(
                    images.list(region, publisher, offer, sku, top=1, orderby="name desc")
                )
                if not newest:
                    raise not_found
                version = newest[0].name
            body = images.get(region, publisher, offer, sku, version).as_dict()
            return dict(body.get("properties", {}))
        except ResourceNotFoundError as error:
            raise not_found from error
        except HttpResponseError as error:
            if get_error_code(error) != "AuthorizationFailed":
                raise
            return {}

    def has_accepted_terms(self, plan: Body) -> bool:
        """Return whether the subscription has accepted the terms of a marketplace image's plan."""
        agreement_id = (
            f"/subscriptions/{self.target.subscription}/providers/Microsoft.MarketplaceOrdering"
            f"/offerTypes/virtualmachine/publishers/{plan['publisher']}/offers/{plan['product']}"
            f"/plans/{plan['name']}/agreements/current"
        )
        return bool(self.get_resource_by_id(agreement_id)["properties"].get("accepted"))

    def get_resource_by_id(
        self, resource_id: str, resource_type: str = "Microsoft.Resources"
    ) -> Body:
        """Fetch any resource by its ID, for providers whose SDK package is not installed."""
        resource = self.resource_client.resources.get_by_id(
            resource_id.lstrip("/"), api_version=get_api_version(resource_type)
        )
        return resource.as_dict()

    # The subscription

    @cached_property
    def subscription_label(self) -> str:
        """Return the subscription's ID, followed by its name if the operator may read that."""
        subscription = self.target.subscription
        with suppress(AzureError, KeyError):
            body = self.get_resource_by_id(f"/subscriptions/{subscription}", SUBSCRIPTIONS_TYPE)
            return f"{subscription} ({body['displayName']})"
        return subscription

    def list_allowed_regions(self) -> list[str]:
        """Return the regions to which an Azure Policy restricts the subscription.

        Trial and student subscriptions have such a policy. The list is empty if there is none, or
        if the operator may not read policies.
        """
        path = f"/subscriptions/{self.target.subscription}/providers/{POLICY_ASSIGNMENTS_TYPE}"
        try:
            assignments = self.get_resource_by_id(path).get("value", [])
        except HttpResponseError:
            return []
        for assignment in assignments:
            parameters = assignment["properties"].get("parameters") or {}
            regions: list[str] | None = parameters.get("listOfAllowedLocations", {}).get("value")
            if regions:
                return regions
        return []

    def is_provider_registered(self, namespace: str) -> bool:
        """Return whether a resource provider is registered for the subscription."""
        return self.resource_client.providers.get(namespace).registration_state == "Registered"

    def register_provider(self, namespace: str) -> None:
        """Start registering a resource provider for the subscription.

        The SDK's automatic registration does not work for long-running operations.
        """
        self.resource_client.providers.register(namespace, retry_on_methods=frozenset({"POST"}))

    def wait_for_provider(self, namespace: str, started_at: float) -> bool:
        """Wait for a registration that began at a monotonic time, and return whether it ended."""
        while not self.is_provider_registered(namespace):
            if time.monotonic() - started_at > OPERATION_TIMEOUT_SECONDS:
                return False
            time.sleep(POLL_INTERVAL_SECONDS)
        return True

    def list_vm_sizes(self, region: str) -> dict[str, VmSize]:
        """Fetch a region's VM sizes by name, with the subscription's zone restrictions applied."""
        skus = collect_bodies(self.compute.resource_skus.list(filter=f"location eq '{region}'"))
        return {
            sku["name"]: parse_vm_size(sku)
            for sku in skus
            if sku["resourceType"] == "virtualMachines"
        }

    def get_remaining_quotas(self, region: str) -> dict[str, int]:
        """Fetch the unused amount of each compute and network quota, keyed by lowercase name.

        Unlimited quotas, for which Azure reports a negative limit, are omitted.
        """
        usages = [*self.compute.usage.list(region), *self.network.usages.list(region)]
        remaining = {}
        for usage in collect_bodies(usages):
            if usage["limit"] >= 0:
                name = str(usage["name"].get("value", "")).lower()
                remaining[name] = usage["limit"] - usage["currentValue"]
        return remaining


def parse_vm_size(sku: Body) -> VmSize:
    """Convert an Azure resource SKU into a `VmSize`, treating unlisted features as absent."""
    capabilities = {entry["name"]: entry["value"] for entry in sku.get("capabilities", [])}
    supports_generation_2 = "V2" in capabilities.get("HyperVGenerations", "")
    is_trusted_launch_disabled = capabilities.get("TrustedLaunchDisabled") == "True"
    # Sizes with a local NVMe disk report a resource volume of 0.
    local_disk_keys = ("MaxResourceVolumeMB", "NvmeDiskSizeInMiB")
    return VmSize(
        zones=frozenset(parse_allowed_zones(sku)),
        family=str(sku.get("family", "")).lower(),
        # A constrained size has fewer `vCPUsAvailable`, but its price and quota follow `vCPUs`.
        cores=int(capabilities.get("vCPUs") or 0),
        memory_gib=float(capabilities.get("MemoryGB", "0")),
        architecture=capabilities.get("CpuArchitectureType", "x64"),
        hyperv_generations=parse_capability_list(capabilities.get("HyperVGenerations", "V1")),
        disk_controllers=parse_capability_list(capabilities.get("DiskControllerTypes", "SCSI")),
        has_trusted_launch=supports_generation_2 and not is_trusted_launch_disabled,
        has_premium_disks=capabilities.get("PremiumIO") == "True",
        has_local_disk=any(capabilities.get(key, "0") != "0" for key in local_disk_keys),
        is_confidential="ConfidentialComputingType" in capabilities,
    )


def parse_capability_list(text: str) -> frozenset[str]:
    """Split a comma-separated list, such as `SCSI, NVMe`, into a set of uppercase names."""
    return frozenset(name.strip().upper() for name in text.split(","))


def build_pipeline_policies(
    credential: CachingCredential, token_scope: str, is_group_expected: Callable[[], bool]
) -> list[Any]:
    """Return the HTTP pipeline policies for an Azure SDK client, outermost first.

    The SDK's policy for registering resource providers is left out, because it would change the
    subscription even during read-only commands.
    """
    return [
        RequestIdPolicy(),
        HeadersPolicy(),
        UserAgentPolicy(PROJECT_NAME),
        ApiVersionPolicy(),
        ProxyPolicy(),
        ContentDecodePolicy(),
        ResponseCheckPolicy(),
        ExpectedGroupPolicy(is_group_expected),
        RedirectPolicy(),
        BoundedRetryPolicy(
            retry_total=MAX_RETRIES, retry_status=MAX_RETRIES, timeout=REQUEST_TIMEOUT_SECONDS
        ),
        ARMChallengeAuthenticationPolicy(credential, token_scope),
        SensitiveHeaderCleanupPolicy(),
    ]


def bind_standard_operations(operations: Any, model: Callable[[Body], Any]) -> ResourceOperations:
    """Bundle an SDK operations group's `list` and `begin_create_or_update` with its model class."""
    return ResourceOperations(operations.list, operations.begin_create_or_update, model)


def parse_allowed_zones(sku: Body) -> set[str]:
    """Return the zones that offer a VM size, except those restricted for the subscription."""
    zones = set()
    for location in sku.get("locationInfo", []):
        zones.update(location.get("zones", []))
    for restriction in sku.get("restrictions", []):
        if restriction.get("type") == "Location":
            return set()
        zones -= set(restriction.get("restrictionInfo", {}).get("zones", []))
    return zones


def get_or_none(fetch: Callable[[], Any]) -> Body | None:
    """Call an SDK getter and return the resource as a dict, or None if it does not exist."""
    try:
        body: Body = fetch().as_dict()
    except ResourceNotFoundError:
        return None
    return require_id(body)


def require_id(body: Body) -> Body:
    """Return a copy of a response body, or raise `KeyError` if it lacks a resource ID.

    Every Azure resource has an ID, so a response without one did not come from Azure.
    """
    return {"id": body["id"], **body}


def collect_bodies(models: Iterable[Any]) -> list[Body]:
    """Read all pages of an SDK listing, and return the items as dicts with REST field names."""
    return [model.as_dict() for model in models]


def wait_for_operation(poller: LROPoller[Any]) -> Body:
    """Wait for a long-running Azure operation, and return its result or an empty dict.

    Raise `TimeoutError` after `OPERATION_TIMEOUT_SECONDS`.
    """
    deadline = time.monotonic() + OPERATION_TIMEOUT_SECONDS
    while not poller.done():
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"The Azure operation did not finish within {OPERATION_TIMEOUT_SECONDS:g} s, and"
                " may still be running."
            )
        # Short waits keep Ctrl-C responsive even if the signal is delivered to another thread.
        poller.wait(0.2)
    result = poller.result()
    return result.as_dict() if result is not None else {}


def retry_transient_errors(
    send_request: Callable[[], object],
    codes: Collection[str] = TRANSIENT_ERROR_CODES,
    timeout_seconds: float = REQUEST_TIMEOUT_SECONDS,
) -> None:
    """Call `send_request`, and retry the given Azure error codes with backoff until the timeout."""
    deadline = time.monotonic() + timeout_seconds
    for delay in iter_backoff_delays():
        try:
            send_request()
        except HttpResponseError as error:
            if get_error_code(error) not in codes or time.monotonic() > deadline:
                raise
        else:
            return
        time.sleep(delay)


def iter_backoff_delays() -> Iterator[float]:
    """Yield retry delays in seconds forever, doubling them up to a maximum."""
    delay = POLL_INTERVAL_SECONDS
    while True:
        yield delay
        delay = min(2 * delay, MAX_BACKOFF_SECONDS)


def is_transient_error(error: HttpResponseError) -> bool:
    """Return whether an Azure error may be caused by an operation that is still in progress.

    A PUT that is rejected with 409 or 429 always counts. An operation that was accepted and failed
    later counts only if its error code is a transient one.
    """
    request = getattr(error.response, "request", None)
    if getattr(request, "method", "") == "PUT" and error.status_code in (409, 429):
        return True
    return get_error_code(error) in {*TRANSIENT_ERROR_CODES, "Conflict"}


def wait_until(condition: Callable[[], bool], description: str) -> None:
    """Poll until the condition is true, or raise `TimeoutError` after the operation timeout."""
    deadline = time.monotonic() + OPERATION_TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"The {description} did not finish within {OPERATION_TIMEOUT_SECONDS:g} s."
            )
        time.sleep(POLL_INTERVAL_SECONDS)
