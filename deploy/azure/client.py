"""The one place that talks to Azure: one client a service, waits that end, errors in its words."""

import logging
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple, TypeVar
from uuid import uuid4

import requests
from azure.core.exceptions import AzureError, HttpResponseError, ResourceNotFoundError
from azure.core.pipeline import PipelineRequest, PipelineResponse
from azure.core.pipeline.policies import (
    ContentDecodePolicy,
    HeadersPolicy,
    ProxyPolicy,
    RedirectPolicy,
    RequestIdPolicy,
    RetryPolicy,
    SansIOHTTPPolicy,
    SensitiveHeaderCleanupPolicy,
    UserAgentPolicy,
)
from azure.core.polling import LROPoller
from azure.mgmt.compute import ComputeManagementClient
from azure.mgmt.compute.models import Disk, VirtualMachine
from azure.mgmt.core.policies import ARMChallengeAuthenticationPolicy
from azure.mgmt.network import NetworkManagementClient
from azure.mgmt.network.models import (
    LoadBalancer,
    NatGateway,
    NetworkInterface,
    NetworkSecurityGroup,
    PrivateEndpoint,
    PublicIPAddress,
    VirtualNetwork,
)
from azure.mgmt.resource.resources import ResourceManagementClient
from azure.mgmt.storage import StorageManagementClient
from azure.mgmt.storage.models import BlobServiceProperties, StorageAccountCreateParameters

from deploy import PROJECT_NAME, CommandError
from deploy.azure.credentials import BLOB_DATA_ROLE_ID, CachingCredential, iter_credential_sources
from deploy.azure.error_hints import find_error_hint
from deploy.azure.error_text import format_azure_error, get_error_code
from deploy.azure.resources import (
    API_VERSIONS,
    Body,
    Resource,
    ResourceGroupScope,
    get_api_version,
    get_provisioning_state,
)
from deploy.azure.response_check import ResponseCheckPolicy, translate_decode_errors

ClientT = TypeVar("ClientT")

POLL_INTERVAL_SECONDS = 1.0
"""Between two looks at an operation, where Azure's Retry-After does not say."""

OPERATION_TIMEOUT_SECONDS = 1800.0
"""Longest wait for one operation; a group of seven nodes is deleted within half of it."""

REQUEST_TIMEOUT_SECONDS = 300.0
"""Longest wait for one request, with everything that throttling and retries add to it."""

MAX_RETRIES = 10

TRANSIENT_ERROR_CODES = frozenset(
    {
        "AnotherOperationInProgress",
        "Canceled",
        "ContainerNotFound",  # a web site's comes a while after its switch
        "NicReservedForAnotherVm",  # a 400, for three minutes
        "OperationPreempted",
        "ResourceGroupNotFound",  # a new one is not known everywhere at once
        "RetryableError",
        "StorageAccountIsNotProvisioned",
        "StorageAccountOperationInProgress",
    }
)
"""Codes that Azure takes back by itself, even where nothing is to be seen of what keeps it busy."""

RESOURCE_TYPE_PATTERN = re.compile(
    r".*/providers/(Microsoft\.\w+/(?!register\b|locations/\w+/\w*operation)\w+)", re.IGNORECASE
)
"""The type that a request is about, the last one in its address, as a role for a storage account.

Not in addresses of operations under way: Azure gives them out, each with its version.
"""

POLICY_ASSIGNMENTS_TYPE = "Microsoft.Authorization/policyAssignments"
SUBSCRIPTIONS_TYPE = "Microsoft.Resources/subscriptions"


class ResourceOperations(NamedTuple):
    """What the SDK calls the two things we do to every kind of resource, and its body."""

    list_all: Callable[..., Iterable[Any]]
    begin_put: Callable[..., LROPoller[Any]]
    model: Callable[[Body], Any]  # leaves out what Azure alone writes


class VmSize(NamedTuple):
    """A size of machines: where there is one, what it takes from the limits, and what it can."""

    zones: frozenset[str]
    family: str
    cores: int
    memory_gib: float
    architecture: str
    hyperv_generations: frozenset[str]  # of images: V1, V2
    disk_controllers: frozenset[str]  # of disks: SCSI, NVME
    has_trusted_launch: bool
    has_premium_disks: bool

    def is_smaller_than(self, other: "VmSize") -> bool:
        """Whether it has fewer cores than another one, or less memory."""
        return self.cores < other.cores or self.memory_gib < other.memory_gib


class BoundedRetryPolicy(RetryPolicy[Any, Any]):
    """The SDK's retries, except that a Retry-After beyond our patience is an answer, not a wait."""

    def is_retry(self, settings: dict[str, Any], response: PipelineResponse[Any, Any]) -> bool:
        """Whether to try again."""
        if (self.get_retry_after(response) or 0) > REQUEST_TIMEOUT_SECONDS:
            return False
        return super().is_retry(settings, response)


class ApiVersionPolicy(SansIOHTTPPolicy[Any, Any]):
    """Asks each provider in our version: most clients ignore an `api_version`."""

    def on_request(self, request: PipelineRequest[Any]) -> None:
        """Put the version into the address."""
        asked = request.http_request
        if kind := RESOURCE_TYPE_PATTERN.search(asked.url):
            version = f"api-version={get_api_version(kind[1])}"
            asked.url = re.sub(r"api-version=[\w-]+", version, asked.url)


@dataclass(frozen=True)
class AzureTarget:
    """Which Azure, and whose subscription."""

    subscription: str
    arm_endpoint: str = "https://management.azure.com"
    authority: str | None = None

    def create_credential(self) -> CachingCredential:
        """Whoever is signed in here: by the environment, `az login`, ..."""
        return CachingCredential(iter_credential_sources(self.subscription, self.authority))


class AzureClient:
    """What a command may do to one resource group."""

    def __init__(self, place: AzureTarget, group: str) -> None:
        logging.getLogger("azure").addHandler(logging.NullHandler())  # errors are told once, by us
        self.target, self.scope = place, ResourceGroupScope(place.subscription, group)
        self.hint_providers: dict[
            str, Callable[[str], str]
        ] = {}  # of a cluster, as remedies name them
        self.credential = place.create_credential()
        self.token_scope = f"{place.arm_endpoint.rstrip('/')}/.default"
        version = API_VERSIONS["Microsoft.Resources"]
        self.resource_client = self.create_sdk_client(ResourceManagementClient, api_version=version)
        self.compute = self.create_sdk_client(ComputeManagementClient)
        self.storage = self.create_sdk_client(StorageManagementClient)
        self.network = network = self.create_sdk_client(NetworkManagementClient)
        accounts = self.storage.storage_accounts
        self.operations = {
            "network": bind_standard_operations(network.virtual_networks, VirtualNetwork),
            "firewall": bind_standard_operations(
                network.network_security_groups, NetworkSecurityGroup
            ),
            "public address": bind_standard_operations(
                network.public_ip_addresses, PublicIPAddress
            ),
            "load balancer": bind_standard_operations(network.load_balancers, LoadBalancer),
            "network interface": bind_standard_operations(
                network.network_interfaces, NetworkInterface
            ),
            "virtual machine": bind_standard_operations(
                self.compute.virtual_machines, VirtualMachine
            ),
            "NAT gateway": bind_standard_operations(network.nat_gateways, NatGateway),
            "private endpoint": bind_standard_operations(
                network.private_endpoints, PrivateEndpoint
            ),
            "disk": ResourceOperations(
                self.compute.disks.list_by_resource_group,
                self.compute.disks.begin_create_or_update,
                Disk,
            ),
            "storage account": ResourceOperations(
                accounts.list_by_resource_group,
                accounts.begin_create,
                StorageAccountCreateParameters,
            ),
        }

    def create_sdk_client(self, kind: Callable[..., ClientT], **more: str) -> ClientT:
        """A client of one service; each has policies of its own, because they are chained."""
        return kind(
            self.credential,
            self.target.subscription,
            base_url=self.target.arm_endpoint.rstrip("/"),
            credential_scopes=[self.token_scope],
            polling_interval=POLL_INTERVAL_SECONDS,
            connection_timeout=10,
            read_timeout=60,
            policies=build_pipeline_policies(self.credential, self.token_scope),
            **more,
        )

    def format_error_with_hint(self, error: Exception, what: str = "") -> str:
        """Azure's words about something and, on a line of its own, what to do."""
        said = format_azure_error(error)
        own = f"/subscriptions/{self.target.subscription}"
        known: dict[str, str | Callable[[str], str]] = {
            **{"subscription": own, "group": f"{own}/resourceGroups/{self.scope.group}"},
            **{
                "id": self.credential.get_claim("oid") or "YOUR-ID",
                "whose": self.credential.description,
            },
            **{"tenant": self.discover_tenant_id, **self.hint_providers},
        }
        return f"{said}\n{find_error_hint(f'{what}: {said}', known)}".rstrip()

    def discover_tenant_id(self, _: str) -> str:
        """Whose the subscription is: the resource manager tells that to who shows no token."""
        own = f"{self.target.arm_endpoint.rstrip('/')}/subscriptions/{self.target.subscription}"
        with suppress(requests.RequestException):
            answer = requests.get(
                own, {"api-version": get_api_version(SUBSCRIPTIONS_TYPE)}, timeout=10
            )
            challenge = answer.headers.get("WWW-Authenticate", "")
            if found := re.search(r'_uri="https://[^/]+/([\w-]+)', challenge):
                return found[1]
        return "TENANT"

    @contextmanager
    def translate_errors(self, what: str) -> Iterator[None]:
        """Turn what Azure or the network refuses into a `Refusal` that says what was tried.

        Also an answer that is none of Azure's.
        """
        try:
            with translate_decode_errors(self.target.arm_endpoint):
                yield
        except (AzureError, OSError) as error:
            raise CommandError(f"{what}: {self.format_error_with_hint(error, what)}") from error

    # ------------------------------------------------------------ the group

    def get_group(self) -> Body | None:
        """The resource group, or None."""
        return get_or_none(lambda: self.resource_client.resource_groups.get(self.scope.group))

    def put_group(self, body: Body) -> None:
        """Create the resource group, or change its tags."""
        require_id(
            self.resource_client.resource_groups.create_or_update(self.scope.group, body).as_dict()
        )

    def delete_group(self) -> None:
        """Delete the resource group with everything in it."""
        try:
            wait_for_operation(self.resource_client.resource_groups.begin_delete(self.scope.group))
        except HttpResponseError:  # asked again after a cut, Azure may say that it is gone
            group = self.get_group()
            if group and get_provisioning_state(group) != "Deleting":
                raise
            wait_until(lambda: self.get_group() is None, f"deletion of {self.scope.group}")

    def list_group_resources(self) -> list[Body]:
        """Id, name, type and tags of every resource in the group, whoever made it."""
        return collect_bodies(
            self.resource_client.resources.list_by_resource_group(self.scope.group)
        )

    # ------------------------------------------------------------ resources

    def list_resources(self, kind: str) -> dict[str, Body]:
        """The group's resources of a kind, by name."""
        try:
            every = collect_bodies(self.operations[kind].list_all(self.scope.group))
        except HttpResponseError as error:
            # Storage knows no subscription that does not use it (Azure/azure-cli issue 29267).
            if get_error_code(error) not in (
                "MissingSubscriptionRegistration",
                "SubscriptionNotFound",
            ):
                raise
            return {}  # nobody in this subscription has any
        return {body["name"]: body for body in every}

    def get_vm(self, name: str) -> Body | None:
        """A machine with its instance view, which lists leave out."""
        get = self.compute.virtual_machines.get
        return get_or_none(lambda: get(self.scope.group, name, expand="instanceView"))

    def begin_put_resource(self, resource: Resource, body: Body) -> LROPoller[Any]:
        """Begin to create the resource or to change it; `made` waits for the end.

        `body` may be what Azure has answered: it refuses some of that, as a VM's extensions.
        """
        verbs = self.operations[resource.kind]
        return verbs.begin_put(self.scope.group, resource.name, verbs.model(body))

    def wait_for_resource(self, operation: LROPoller[Any]) -> Body:
        """What Azure has made of a resource."""
        return require_id(wait_for_operation(operation))

    def get_virtual_network(self, group: str, name: str) -> Body | None:
        """A network of another resource group, which is nobody's here to change; or None."""
        return get_or_none(lambda: self.network.virtual_networks.get(group, name))

    def set_vm_power(self, name: str, *, is_on: bool) -> None:
        """Start a machine, or cut its power: nothing on it ends in order."""
        machines, where = self.compute.virtual_machines, (self.scope.group, name)
        if is_on:
            retry_transient_errors(lambda: wait_for_operation(machines.begin_start(*where)))
        else:
            wait_for_operation(machines.begin_power_off(*where, skip_shutdown=True))

    # ------------------------------------------------------------ the web site

    def get_blob_service(self, account: str) -> Body:
        """The blob service of an account, with its static web site."""
        answer = self.storage.blob_services.get_service_properties(self.scope.group, account)
        return require_id(answer.as_dict())

    def put_blob_service(self, account: str, body: Body) -> None:
        """Change the blob service of an account."""
        put = self.storage.blob_services.set_service_properties
        retry_transient_errors(lambda: put(self.scope.group, account, BlobServiceProperties(body)))

    def assign_blob_data_role(self, account: str) -> None:
        """Give whoever is signed in the role on the account's files. It counts after minutes."""
        authorization = "providers/Microsoft.Authorization"
        every = f"/subscriptions/{self.target.subscription}/{authorization}/roleDefinitions"
        role, who = f"{every}/{BLOB_DATA_ROLE_ID}", self.credential.get_claim("oid")
        body = {"properties": {"roleDefinitionId": role, "principalId": who}}
        own = f"{self.scope.format_resource_id('storage account', account)}/{authorization}/roleAssignments"
        put = self.resource_client.resources.begin_create_or_update_by_id
        version = API_VERSIONS["Microsoft.Authorization/roleAssignments"]
        try:
            put(f"{own[1:]}/{uuid4()}", body, api_version=version, polling=False)
        except HttpResponseError as error:
            if get_error_code(error) != "RoleAssignmentExists":  # given a moment ago
                raise

    # ------------------------------------------------------------ images

    def get_image_properties(self, image: str, region: str) -> Body:
        """What Azure tells of an image; nothing where the operator may not ask."""
        no_image = CommandError(f"image = {image}: there is no such image in {region}.")
        try:
            if image.startswith("/"):
                definition = image.partition("/versions/")[0]
                is_gallerys = "/galleries/" in image.lower()
                known = self.get_resource_by_id(definition) if is_gallerys else {}
                return dict(known.get("properties", {}))
            publisher, offer, sku, version = image.split(":")
            images, where = self.compute.virtual_machine_images, (region, publisher, offer, sku)
            if version == "latest":
                newest = [*images.list(*where, top=1, orderby="name desc")]
                if not newest:
                    raise no_image
                version = newest[0].name
            return dict(images.get(*where, version).as_dict().get("properties", {}))
        except ResourceNotFoundError as error:
            raise no_image from error
        except HttpResponseError as error:
            if get_error_code(error) != "AuthorizationFailed":
                raise
            return {}

    def has_accepted_terms(self, plan: Body) -> bool:
        """Whether the subscription has accepted the terms of a plan."""
        own = (
            f"/subscriptions/{self.target.subscription}/providers/Microsoft.MarketplaceOrdering"
            f"/offerTypes/virtualmachine/publishers/{plan['publisher']}/offers/{plan['product']}"
            f"/plans/{plan['name']}/agreements/current"
        )
        return bool(self.get_resource_by_id(own)["properties"].get("accepted"))

    def get_resource_by_id(self, own: str, kind: str = "Microsoft.Resources") -> Body:
        """A resource of a provider that the installed packages do not know."""
        get = self.resource_client.resources.get_by_id
        return get(own.lstrip("/"), api_version=get_api_version(kind)).as_dict()

    # ------------------------------------------------------------ the subscription

    @cached_property
    def subscription_label(self) -> str:
        """The subscription's id and, if the operator may ask for it, its name."""
        own = self.target.subscription
        with suppress(AzureError, KeyError):
            return f"{own} ({self.get_resource_by_id(f'/subscriptions/{own}', SUBSCRIPTIONS_TYPE)['displayName']})"
        return own

    def list_allowed_regions(self) -> list[str]:
        """The regions to which a policy limits the subscription, as those of trials and students.

        Empty without such a policy, and where the operator may not ask.
        """
        where = f"/subscriptions/{self.target.subscription}/providers/{POLICY_ASSIGNMENTS_TYPE}"
        try:
            policies = self.get_resource_by_id(where).get("value", [])
        except HttpResponseError:
            return []
        given = (policy["properties"].get("parameters") or {} for policy in policies)
        lists = (each.get("listOfAllowedLocations", {}).get("value") for each in given)
        return next(filter(None, lists), [])

    def is_provider_registered(self, namespace: str) -> bool:
        """Whether the subscription may use a resource provider."""
        return self.resource_client.providers.get(namespace).registration_state == "Registered"

    def register_provider(self, namespace: str) -> None:
        """Begin to let the subscription use a resource provider.

        The SDK's own registration does not work for operations that take long.
        """
        self.resource_client.providers.register(namespace, retry_on_methods=frozenset({"POST"}))

    def wait_for_provider(self, namespace: str) -> None:
        """Wait until the subscription may use it."""
        wait_until(lambda: self.is_provider_registered(namespace), f"registration of {namespace}")

    def list_vm_sizes(self, region: str) -> dict[str, VmSize]:
        """The VM sizes of the region, as this subscription may use them, by their names."""
        skus = self.compute.resource_skus.list(filter=f"location eq '{region}'")
        machines = (
            body for body in collect_bodies(skus) if body["resourceType"] == "virtualMachines"
        )
        return {body["name"]: parse_vm_size(body) for body in machines}

    def get_remaining_quotas(self, region: str) -> dict[str, int]:
        """How much more of each thing the subscription may have in the region, by Azure's names.

        What has no limit, which Azure tells as a negative one, is left out.
        """
        usages = [*self.compute.usage.list(region), *self.network.usages.list(region)]
        return {
            str(body["name"].get("value", "")).lower(): body["limit"] - body["currentValue"]
            for body in collect_bodies(usages)
            if body["limit"] >= 0
        }


def parse_vm_size(sku: Body) -> VmSize:
    """A VM size; a capability that is not told counts as none."""
    capabilities = {entry["name"]: entry["value"] for entry in sku.get("capabilities", [])}
    return VmSize(
        zones=frozenset(parse_allowed_zones(sku)),
        family=str(sku.get("family", "")).lower(),
        cores=int(capabilities.get("vCPUsAvailable") or capabilities.get("vCPUs") or "0"),
        memory_gib=float(capabilities.get("MemoryGB", "0")),
        architecture=capabilities.get("CpuArchitectureType", "x64"),
        hyperv_generations=parse_capability_list(capabilities.get("HyperVGenerations", "V1")),
        disk_controllers=parse_capability_list(capabilities.get("DiskControllerTypes", "SCSI")),
        has_trusted_launch="V2" in capabilities.get("HyperVGenerations", "")
        and capabilities.get("TrustedLaunchDisabled") != "True",
        has_premium_disks=capabilities.get("PremiumIO") == "True",
    )


def parse_capability_list(text: str) -> frozenset[str]:
    """The members of a list as Azure writes it into one text: `SCSI, NVMe`."""
    return frozenset(word.strip().upper() for word in text.split(","))


def build_pipeline_policies(identity: CachingCredential, scope: str) -> list[Any]:
    """What every request passes, from the outside in.

    The SDK's own list has a policy more, which registers a provider that is missing: also for who
    only looks.
    """
    return [
        RequestIdPolicy(),
        HeadersPolicy(),
        UserAgentPolicy(PROJECT_NAME),
        ApiVersionPolicy(),
        ProxyPolicy(),
        ContentDecodePolicy(),
        ResponseCheckPolicy(),
        RedirectPolicy(),
        BoundedRetryPolicy(
            retry_total=MAX_RETRIES, retry_status=MAX_RETRIES, timeout=REQUEST_TIMEOUT_SECONDS
        ),
        ARMChallengeAuthenticationPolicy(identity, scope),
        SensitiveHeaderCleanupPolicy(),
    ]


def bind_standard_operations(operations: Any, model: Callable[[Body], Any]) -> ResourceOperations:
    """The usual names: `list`, `begin_create_or_update`."""
    return ResourceOperations(operations.list, operations.begin_create_or_update, model)


def parse_allowed_zones(sku: Body) -> set[str]:
    """A size's zones without those that are restricted for this subscription."""
    zones = {zone for place in sku.get("locationInfo", []) for zone in place.get("zones", [])}
    for restriction in sku.get("restrictions", []):
        if restriction.get("type") == "Location":
            return set()
        zones -= set(restriction.get("restrictionInfo", {}).get("zones", []))
    return zones


def get_or_none(get: Callable[[], Any]) -> Body | None:
    """What a GET answers, or None where there is nothing."""
    try:
        body: Body = get().as_dict()
    except ResourceNotFoundError:
        return None
    return require_id(body)


def require_id(body: Body) -> Body:
    """The same, whole: raises `KeyError` if it lacks the id that all of Azure has."""
    return {"id": body["id"], **body}


def collect_bodies(models: Iterable[Any]) -> list[Body]:
    """The members of a list, all pages of it, in Azure's own names."""
    return [model.as_dict() for model in models]


def wait_for_operation(poller: LROPoller[Any]) -> Body:
    """Wait for an operation; raises `TimeoutError` beyond OPERATION_SECONDS."""
    deadline = time.monotonic() + OPERATION_TIMEOUT_SECONDS
    while not poller.done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"Azure still works on it after {OPERATION_TIMEOUT_SECONDS:g} s.")
        poller.wait(0.2)  # the system may give Ctrl-C to another thread
    result = poller.result()
    return result.as_dict() if result is not None else {}


def retry_transient_errors(
    put: Callable[[], object],
    codes: Collection[str] = TRANSIENT_ERROR_CODES,
    timeout_seconds: float = REQUEST_TIMEOUT_SECONDS,
) -> None:
    """Repeat what Azure refuses with these codes: they pass, as while it works on something."""
    deadline = time.monotonic() + timeout_seconds
    for pause in iter_backoff_delays():
        try:
            put()
        except HttpResponseError as error:
            if get_error_code(error) not in codes or time.monotonic() > deadline:
                raise
        else:
            return
        time.sleep(pause)


def iter_backoff_delays() -> Iterator[float]:
    """Between one try and the next: longer and longer, to a limit."""
    pause = POLL_INTERVAL_SECONDS
    while True:
        yield pause
        pause = min(2 * pause, 15.0)


def is_transient_error(error: HttpResponseError) -> bool:
    """Whether an error may be about what Azure does just now, perhaps for us.

    Not where an operation of ours was begun and failed: then the code must say so.
    """
    request = getattr(error.response, "request", None)
    refused = getattr(request, "method", "") == "PUT" and error.status_code in (409, 429)
    return refused or get_error_code(error) in {*TRANSIENT_ERROR_CODES, "Conflict"}


def wait_until(condition: Callable[[], bool], what: str) -> None:
    """Ask until it is so; raises `TimeoutError` beyond OPERATION_SECONDS."""
    deadline = time.monotonic() + OPERATION_TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what}: not done after {OPERATION_TIMEOUT_SECONDS:g} s.")
        time.sleep(POLL_INTERVAL_SECONDS)
