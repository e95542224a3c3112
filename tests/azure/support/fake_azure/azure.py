"""The fake's state, and what each operation does to it."""

import base64
import copy
import functools
import hashlib
import math
import re
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import Any

import yaml

from tests.azure.support.fake_azure.authorization import PROVIDER as AUTHORIZATION
from tests.azure.support.fake_azure.authorization import answer_authorization, deny, violation
from tests.azure.support.fake_azure.az import Az
from tests.azure.support.fake_azure.blobs import Account
from tests.azure.support.fake_azure.deployments import PATH as DEPLOYMENT
from tests.azure.support.fake_azure.deployments import deploy
from tests.azure.support.fake_azure.model import (
    Answer,
    Body,
    Fault,
    Log,
    Operation,
    Refused,
    Request,
    is_poll,
)
from tests.azure.support.fake_azure.routes import routes
from tests.azure.support.fake_azure.rules import (
    IMAGES,
    NAMES,
    RULES,
    plan_of,
    references,
    refuse,
    retryable,
)
from tests.azure.support.fake_azure.schemas import Reader
from tests.azure.support.fake_azure.shapes import WHEN, completed, guid, shown
from tests.azure.support.fake_azure.sizes import SIZES

SUBSCRIPTION = "11111111-2222-3333-4444-555555555555"
TENANT = "66666666-7777-8888-9999-000000000000"
REGIONS = ("westeurope", "northeurope", "swedencentral", "norwayeast", "francecentral")
NAMESPACES = ("Microsoft.Network", "Microsoft.Compute", "Microsoft.Storage")
SDKS_OWN_VERSION = "2016-02-01"  # of the requests by which the SDK registers a provider unasked
VOLATILE = frozenset({"etag"})
IN_FLUX = ("Creating", "Updating", "Deleting")
BEGUN = {"Retry-After": "1"}
"""Of the answer that begins an operation, in whole seconds; nobody waits for these."""
GOES_ON = {"Retry-After": "0.05"}
"""Of an answer about an operation that has not ended."""
GATEWAY = {"X-Ms-Failure-Cause": "gateway"}

LOCATION = "providers/{}/locations/westeurope"
STATUS, RESULT = "Azure-AsyncOperation", "Location"
PLACES = {
    ("Microsoft.Network", STATUS): f"{LOCATION}/operations/{{}}?",
    ("Microsoft.Network", RESULT): f"{LOCATION}/operationResults/{{}}?",
    ("Microsoft.Compute", STATUS): f"{LOCATION}/operations/{{}}?p=1&",
    ("Microsoft.Compute", RESULT): f"{LOCATION}/operations/{{}}?p=1&monitor=true&",
    ("Microsoft.Storage", RESULT): f"{LOCATION}/asyncoperations/{{}}?monitor=true&",
    ("Microsoft.Resources", RESULT): "operationresults/{1}?",
}
"""Where to ask how an operation goes, by who works on it and by style."""

IMAGE = "Microsoft.Compute/locations/publishers/artifacttypes/offers/skus/versions"
AGREEMENT = re.compile(
    rf"(?i)^/subscriptions/{SUBSCRIPTION}/providers/Microsoft\.MarketplaceOrdering/offerTypes"
    r"/virtualmachine/publishers/([^/]+)/offers/([^/]+)/plans/([^/]+)/agreements/current$"
)

ACTIONS = {
    "put": "{type}/write",
    "get": "{type}/read",
    "list_of_type": "{type}/read",
    "delete": "{type}/delete",
    "power_off": "{type}/powerOff/action",
    "power_on": "{type}/start/action",
    "restart": "{type}/restart/action",
    "get_web_site": "Microsoft.Storage/storageAccounts/blobServices/read",
    "put_web_site": "Microsoft.Storage/storageAccounts/blobServices/write",
    "sizes": "Microsoft.Compute/skus/read",
    "image_versions": f"{IMAGE}/read",
    "image": f"{IMAGE}/read",
    "cores_used": "Microsoft.Compute/locations/usages/read",
    "addresses_used": "Microsoft.Network/locations/usages/read",
    "get_group": "Microsoft.Resources/subscriptions/resourceGroups/read",
    "put_group": "Microsoft.Resources/subscriptions/resourceGroups/write",
    "delete_group": "Microsoft.Resources/subscriptions/resourceGroups/delete",
    "everything": "Microsoft.Resources/subscriptions/resourceGroups/resources/read",
    "get_provider": "Microsoft.Resources/subscriptions/providers/read",
    "register": "{namespace}/register/action",
}
"""What a role must allow, https://learn.microsoft.com/azure/role-based-access-control/resource-provider-operations."""


@dataclass
class FakeAzure:
    """One subscription. Everything public is for tests to set and to look at."""

    url: str = ""
    operation_seconds: float = 0.0
    web_site_seconds: float = 0.0  # from the web site's switch until its container is there
    allowed: tuple[str, ...] = ("*",)
    denied: tuple[str, ...] = ()  # of these: NotActions
    closed_groups: tuple[str, ...] = ()  # resource groups in which the operator has no role
    allowed_on_data: tuple[str, ...] = ("*",)  # no Actions of a role include it, "*" neither
    actions_used: set[str] = field(default_factory=set)
    data_actions_used: set[str] = field(default_factory=set)
    role_seconds: float = 0.0  # until a role counts that was given
    role_at: float = math.inf  # when the operator's role on data counts, on the monotonic clock
    tags_demanded: tuple[str, ...] = ()  # by a policy that denies what lacks them
    forbidden: str = ""  # by a policy: "public addresses on interfaces", or all "public addresses"
    storage_closed: bool = False  # by a policy that denies accounts which the Internet reaches
    encryption_demanded: bool = False  # by a policy: at the host of each machine
    company_regions: tuple[str, ...] = ()  # by a policy of a company; else all
    company_sizes: tuple[str, ...] = ()  # likewise, of machines
    exempt: set[str] = field(default_factory=set)  # policies that somebody lifted
    offer: str = "PayAsYouGo_2014-09-01"  # how the subscription is paid
    is_disabled: bool = False  # as a free trial that has ended
    subscription: str = SUBSCRIPTION
    az: Az = field(default_factory=Az)
    accepted: set[tuple[str, ...]] = field(default_factory=set)  # plans: publisher, product, name
    is_new_region: bool = False  # which has the newest versions of everything
    closed_regions: tuple[str, ...] = ("westeurope",)  # to all who have nothing there
    allowed_regions: tuple[str, ...] = ()  # by the policy for trials and students; else all
    restricted_sizes: tuple[str, ...] = ("Standard_B1ms",)  # as for new subscriptions
    inside: bool = True  # whether the operator is in the nodes' network
    own_address: bytes = b"192.0.2.77"  # what a service that tells one's address answers
    claims: str = ""  # what a token must hold for a change: JSON, like that of MFA
    full: set[tuple[str, str]] = field(default_factory=set)  # sizes and zones without capacity
    limits: dict[str, int] = field(
        default_factory=lambda: {
            **{"cores": 20, "standardBasv2Family": 20, "standardDSv5Family": 20},
            **{"PublicIPAddresses": 20, "StaticPublicIPAddresses": 20},
            "StandardSkuPublicIpAddresses": 20,
        }
    )
    tenant: str = TENANT  # whose tokens the subscription takes
    home: str = TENANT  # that `az login` without a tenant leads to
    faults: list[Fault] = field(default_factory=list)
    kill: Callable[[], None] = lambda: None
    gate: Callable[[Request], object] = lambda _: None  # each request passes it, several at once
    log: Log = field(default_factory=Log)
    providers: dict[str, str] = field(
        default_factory=lambda: dict.fromkeys(NAMESPACES, "Registered")
    )
    groups: dict[str, Body] = field(default_factory=dict)
    resources: dict[str, Body] = field(default_factory=dict)
    accounts: dict[str, Account] = field(default_factory=dict)
    deleted_accounts: set[str] = field(default_factory=set)  # their names, for about an hour
    operations: dict[str, Operation] = field(default_factory=dict)
    power: dict[str, str] = field(default_factory=dict)  # machines: "on", "shut down" or "cut"
    unplaced: set[str] = field(default_factory=set)  # machines that never got a host
    lock: Any = field(default_factory=threading.RLock)

    # ------------------------------------------------------------ for tests

    def snapshot(self):
        """Everything there is, without what differs from one creation to the next.

        A client that was killed may have asked for something that is still under way.
        """
        self.settle()
        with self.lock:
            everything = {"groups": self.groups, "resources": self.resources}
            files = {account.name: account.containers for account in self.accounts.values()}
            return {**strip(copy.deepcopy(everything)), "files": copy.deepcopy(files)}

    def settle(self):
        """Wait until all operations have ended."""
        deadline = time.monotonic() + 60
        while any(not operation.ended for operation in [*self.operations.values()]):
            assert time.monotonic() < deadline, "an operation takes longer than a test may"
            with self.lock:
                self.advance()

    def body_of(self, kind, name):
        """A resource by the end of its id."""
        end = f"/{kind}/{name}".lower()
        return next(body for key, body in self.resources.items() if key.endswith(end))

    def custom_data(self, name):
        """The document that a machine was made with."""
        profile = self.body_of("virtualMachines", name)["properties"]["osProfile"]
        return base64.b64decode(profile["customData"]).decode()

    def files_of(self, name):
        """The files in that document, by their paths."""
        files = yaml.safe_load(self.custom_data(name))["write_files"]
        return {file["path"]: file for file in files}

    def rules_of(self, node):
        """The rules of a node's firewall, by their names."""
        rules = self.body_of("networkSecurityGroups", f"{node}-nsg")["properties"]["securityRules"]
        return {rule["name"]: rule["properties"] for rule in rules}

    @property
    def web_files(self):
        """What the web site of the only account serves."""
        (account,) = self.accounts.values()
        return account.containers["$web"]

    def lose(self, name):
        """Somebody deletes a machine."""
        del self.resources[self.body_of("virtualMachines", name)["id"].lower()]

    # ------------------------------------------------------------ dispatch

    def answer(self, request):
        """Answer a request to the resource manager, with all that Azure checks first."""
        with self.lock:
            self.advance()
            if is_poll(request.path):
                return self.poll(request)
            if match := AGREEMENT.match(request.path):
                self.need("Microsoft.MarketplaceOrdering/agreements/read", request.path)
                accepted = {"properties": {"accepted": match.groups() in self.accepted}}
                return Answer(200, {"id": request.path, **accepted})
            message = f"The subscription '{SUBSCRIPTION}' is disabled and marked as read only."
            is_off = self.is_disabled and request.method != "GET"
            refuse(is_off, "ReadOnlyDisabledSubscription", message, 409)
            if f"/{AUTHORIZATION}/" in request.path:
                return answer_authorization(self, request)
            if "/galleries/" in request.path:  # each version of the API tells the plan
                self.need("Microsoft.Compute/galleries/images/read", request.path)
                return Answer(200, self.existing(request.path))
            if request.method == "PUT" and (match := DEPLOYMENT.match(request.path)):
                self.need("Microsoft.Resources/deployments/write", request.path)
                return deploy(self, replace(request, names=match.groupdict()))
            route, request = self.route_of(request)
            read = Reader(*route.model, request.body) if route.model else None
            self.check_allowed(route, request, read.body if read else {})
            self.check_registered(request)
            if read:
                refuse(read.wrong, "InvalidRequestContent", f"wrong: {', '.join(read.wrong)}")
            handler = getattr(self, route.handler)
            return handler(request, read.body) if read else handler(request)

    def about(self, request):
        """The subscription itself, https://learn.microsoft.com/rest/api/resources/subscriptions/get."""
        wrong = request.query["api-version"] != "2022-12-01"
        refuse(wrong, "InvalidApiVersionParameter", request.query["api-version"])
        self.need("Microsoft.Resources/subscriptions/read", request.path)
        body = {"id": request.path, "displayName": "Free Trial", "tenantId": self.tenant}
        return Answer(200, body | {"subscriptionPolicies": {"quotaId": self.offer}})

    def route_of(self, request):
        """The operation that a request means."""
        known = [(r, r.path.match(request.path)) for r in routes() if r.method == request.method]
        for route, match in known:
            if match is None:
                continue
            version = request.query.get("api-version")
            of_provider = route.handler in ("get_provider", "register")
            known = {route.api_version, *([route.newest] if self.is_new_region else [])}
            refuse(
                version not in known and not (of_provider and version == SDKS_OWN_VERSION),
                "InvalidApiVersionParameter",
                f"The api-version '{version}' is invalid; supported is '{route.api_version}'.",
            )
            names = match.groupdict()
            refuse(
                names["subscription_id"] != SUBSCRIPTION,
                "SubscriptionNotFound",
                f"The subscription '{names['subscription_id']}' could not be found.",
                404,
            )
            return route, Request(**{**vars(request), "names": names})
        raise Refused(404, "InvalidResourceType", f"{request.method} {request.path}")

    def check_allowed(self, route, request, body):
        """What a role must allow for a request, and for what its body joins."""
        namespace = request.names.get("resource_provider_namespace", "")
        kind = "/".join(request.path.split("/providers/")[-1].split("/")[:2])
        own = ACTIONS[route.handler].format(type=kind, namespace=namespace)
        self.need(own, request.path)
        if route.handler != "put":
            return
        for key, named in references(body.get("properties", {})):
            if key not in ("managedDisk", "imageReference") and not named.lower().startswith(
                request.path.lower()
            ):
                parts = named.split("/providers/")[-1].split("/")
                self.need_to_join("/".join([parts[0], *parts[1::2], "join/action"]), named, own)
        if kind.lower().endswith("/virtualmachines"):
            self.need("Microsoft.Compute/disks/write", request.path)

    def check_registered(self, request):
        """A provider answers nobody whose subscription is not registered, not to look either."""
        namespace = request.path.partition("/providers/")[2].split("/")[0]
        if "resource_provider_namespace" in request.names or not namespace:
            return
        unknown = namespace == "Microsoft.Storage" and self.providers[namespace] != "Registered"
        message = f"Subscription {SUBSCRIPTION} was not found."  # Azure/azure-cli issue 29267
        refuse(unknown and request.method == "GET", "SubscriptionNotFound", message, 404)
        refuse(
            self.providers.get(namespace) != "Registered",
            "MissingSubscriptionRegistration",
            f"The subscription is not registered to use namespace '{namespace}'. See"
            " https://aka.ms/rps-not-found for how to register subscriptions.",
            409,
        )

    def may(self, action, scope):
        """Whether the operator's role allows an action there."""
        self.actions_used.add(action)
        if any(f"/resourcegroups/{name}/" in scope.lower() for name in self.closed_groups):
            return False
        if any(fnmatchcase(action.lower(), pattern.lower()) for pattern in self.denied):
            return False
        return any(fnmatchcase(action.lower(), pattern.lower()) for pattern in self.allowed)

    def need_to_join(self, action, scope, own):
        """Refuse to join what the role does not allow; as in cloud-provider-azure issue 1999."""
        refuse(
            not self.may(action, scope),
            "LinkedAuthorizationFailed",
            f"The client has permission to perform action '{own}'; however, it does not have"
            f" permission to perform action '{action}' on the linked scope(s) '{scope}' or the"
            " linked scope(s) are invalid.",
            403,
        )

    def need(self, action, scope):
        """Refuse what the role does not allow."""
        refuse(
            not self.may(action, scope),
            "AuthorizationFailed",
            f"The client does not have authorization to perform action '{action}' over scope"
            f" '{scope}' or the scope is invalid.",
            403,
        )

    def missed_tags(self, body):
        """The tags that a policy demands of groups and resources, some with their values."""
        for name, _, value in (tag.partition("=") for tag in self.tags_demanded):
            found = (body.get("tags") or {}).get(name)
            if found is None or value not in ("", found):
                rule = ("NotEquals", value) if value else ("Exists", "false")
                yield violation(self, f"require-{name}", (f"tags[{name}]", found, *rule))

    def violations(self, full_type, body):
        """What the Internet must not reach, or is not encrypted (Azure/Enterprise-Scale).

        Also regions and sizes that a company does not use.
        """
        yield from self.missed_tags(body)
        about, text = body["properties"], str(body["properties"])
        region, kind = body["location"], full_type.partition("/")[2]
        size = about.get("hardwareProfile", {}).get("vmSize")
        of_type = ("type", full_type, "Equals", full_type)
        if self.company_regions and region not in self.company_regions:
            lists = ("location", region, "NotIn", [*self.company_regions])
            yield violation(self, "regions", lists, ("location", region, "NotEquals", "global"))
        if size and self.company_sizes and size not in self.company_sizes:
            lists = (f"{full_type}/sku.name", size, "In", [*self.company_sizes])
            yield violation(self, "sizes", of_type, lists)
        is_reached = self.storage_closed and about.get("publicNetworkAccess") != "Disabled"
        is_open = self.encryption_demanded and "'encryptionAtHost': True" not in text
        has_address = self.forbidden and "'publicIPAddress'" in text
        for its, denied, part in (
            ("publicIPAddresses", self.forbidden == "public addresses", "/sku.name"),
            ("networkInterfaces", has_address, "/ipconfigurations[*].publicIpAddress.id"),
            ("storageAccounts", is_reached, "/publicNetworkAccess"),
            ("virtualMachines", is_open, "/securityProfile.encryptionAtHost"),
        ):
            if kind == its and denied:
                field = (full_type + part, None, "NotEquals", "Other")
                yield violation(self, f"no-{kind}", of_type, field)

    def check_subscription(self, name, body):
        """Refuse a region to newcomers, or to a trial (microsoft/vscode-apimanagement issue 464).

        A group may be anywhere.
        """
        region = body["location"]
        has_any = any(region == other["location"] for other in self.resources.values())
        for condition, why in {
            region in self.closed_regions and not has_any: "The selected region is currently not"
            " accepting new customers: https://aka.ms/locationineligible.",
            bool(self.allowed_regions) and region not in self.allowed_regions: "This policy"
            " maintains a set of best available regions where your subscription can deploy"
            " resources.",
        }.items():
            message = f"Resource '{name}' was disallowed by Azure: {why}"
            refuse(condition, "RequestDisallowedByAzure", message, 403)

    def may_on_data(self, action):
        """Whether the operator's role allows an action on the files of storage."""
        self.data_actions_used.add(action)
        if time.monotonic() >= self.role_at:
            return True
        return any(fnmatchcase(action.lower(), one.lower()) for one in self.allowed_on_data)

    # ------------------------------------------------------------ operations that take long

    def advance(self):
        """End the operations whose time has come."""
        for operation in self.operations.values():
            if not operation.ended and operation.done_at <= time.monotonic():
                operation.ended = True
                operation.end()

    def end_operations(self):
        """End at once what goes on, and what begins from now on."""
        self.operation_seconds = 0.0
        for operation in [*self.operations.values()]:
            operation.done_at = 0.0

    def begin(self, request, namespace, end):
        """Start an operation; a fault may have decided that it fails."""
        operation = Operation(
            name=secrets.token_hex(8),
            done_at=time.monotonic() + self.operation_seconds,
            end=end,
            target=request.path,
            namespace=namespace,
            api_version=request.query["api-version"],
        )
        self.operations[operation.name] = operation
        fault = self.take_fault(request, ("fails", "preempted"))
        if fault:
            operation.failure = {"code": fault.code, "message": fault.message, **fault.more}
            operation.preempted = fault.what == "preempted"
        return operation

    def take_fault(self, request, kinds):
        """The first fault of some kinds that is meant for a request; it is used up."""
        with self.lock:
            for fault in self.faults:
                if fault.times > 0 and fault.what in kinds and fault.where(request):
                    fault.times -= 1
                    return fault
        return None

    def links(self, operation, *styles):
        """Where to ask how an operation goes."""
        query = f"api-version={operation.api_version}"
        who = operation.namespace
        places = {s: PLACES[who, s].format(who, operation.name) + query for s in styles}
        return {s: f"{self.url}/subscriptions/{SUBSCRIPTION}/{at}" for s, at in places.items()}

    def poll(self, request):
        """How an operation goes."""
        operation = self.operations[request.path.rsplit("/", 1)[-1]]
        if operation.namespace in ("Microsoft.Network", "Microsoft.Compute"):
            self.need(f"{operation.namespace}/locations/operations/read", request.path)
        if operation.namespace == "Microsoft.Resources":
            self.need("Microsoft.Resources/subscriptions/operationresults/read", request.path)
        if operation.namespace == "Microsoft.Storage":
            self.need("Microsoft.Storage/operations/read", request.path)
        if "/operations/" in request.path and "monitor" not in request.query:
            return self.status_of(operation)
        return self.result_of(operation)

    def status_of(self, operation):
        """A status within 200; Azure's machines tell times, too."""
        failure = operation.failure or {}
        ends = "Succeeded" if not failure else "Failed"
        ends = "Canceled" if failure.get("code") == "Canceled" else ends
        body = {"status": ends if operation.ended else "InProgress"}
        if operation.namespace == "Microsoft.Compute":
            body |= {"name": operation.name, "startTime": WHEN}
            body |= {"endTime": WHEN} if operation.ended else {}
        if operation.ended and ends == "Failed":
            body["error"] = failure
        return Answer(200, body, {} if operation.ended else GOES_ON)

    def result_of(self, operation):
        """202 without a body until it has ended; then what became of it."""
        if not operation.ended:
            return Answer(202, None, self.links(operation, RESULT) | GOES_ON)
        if operation.failure:
            return Answer(409, {"error": operation.failure})
        body = self.resources.get(operation.target.lower())
        return Answer(200, self.shown(body) if body else None)

    def shown(self, body):
        """A resource as Azure answers it."""
        return shown(body, self.resources)

    # ------------------------------------------------------------ resource groups

    def get_group(self, request):
        """A group, or 404."""
        return Answer(200, self.group_of(request))

    def group_of(self, request):
        """The group that a request names."""
        name = request.names["resource_group_name"]
        group = self.groups.get(name.lower())
        if group is None:
            message = f"Resource group '{name}' could not be found."
            raise Refused(404, "ResourceGroupNotFound", message, headers=GATEWAY)
        return group

    def put_group(self, request, body):
        """Create a group, or set its tags."""
        name = request.names["resource_group_name"]
        check_region(body)
        deny(self, name, self.missed_tags(body))
        before = self.groups.get(name.lower())
        moved = before is not None and before["location"] != body["location"]
        refuse(moved, "InvalidResourceGroupLocation", name, 409)
        self.groups[name.lower()] = {
            "id": f"/subscriptions/{SUBSCRIPTION}/resourceGroups/{name}",
            "name": name,
            "type": "Microsoft.Resources/resourceGroups",
            "location": body["location"],
            "tags": body.get("tags", {}),
            "properties": {"provisioningState": "Succeeded"},
        }
        return Answer(200 if before else 201, self.groups[name.lower()])

    def delete_group(self, request):
        """Delete a group with everything in it; asked again meanwhile, say the same."""
        group = self.group_of(request)
        for running in self.operations.values():
            if not running.ended and running.target == request.path:
                return Answer(202, None, self.links(running, RESULT) | BEGUN)
        group["properties"]["provisioningState"] = "Deleting"
        prefix = group["id"].lower() + "/"

        def end():
            if operation.failure:
                group["properties"]["provisioningState"] = "Succeeded"
                return
            self.groups.pop(group["name"].lower())
            for key in [key for key in self.resources if key.startswith(prefix)]:
                self.forget_account(self.resources.pop(key)["name"])

        operation = self.begin(request, "Microsoft.Resources", end)
        return Answer(202, None, self.links(operation, RESULT) | BEGUN)

    def everything(self, request):
        """What a group holds, without properties."""
        prefix = self.group_of(request)["id"].lower() + "/"
        keys = ("id", "name", "type", "location", "tags", "managedBy")
        return Answer(
            200,
            {
                "value": [
                    {key: body[key] for key in keys if key in body}
                    for place, body in self.resources.items()
                    if place.startswith(prefix)
                ]
            },
        )

    # ------------------------------------------------------------ providers and sizes

    def get_provider(self, request):
        """Whether a provider is registered; one that is registering is so the next time."""
        name = request.names["resource_provider_namespace"]
        body = {"namespace": name, "registrationState": self.providers[name]}
        if body["registrationState"] == "Registering":
            self.providers[name] = "Registered"
        return Answer(200, body)

    def register(self, request):
        """Begin to register a provider."""
        name = request.names["resource_provider_namespace"]
        self.providers[name] = "Registering"
        return Answer(200, {"namespace": name, "registrationState": "Registering"})

    def sizes(self, request):
        """VM sizes of a region, on two pages."""
        region = request.query["$filter"].split("'")[1]
        restricted = self.restricted_sizes
        skus = [
            size.sku(name, region, is_restricted=name in restricted) for name, size in SIZES.items()
        ]
        skus.append({"resourceType": "disks", "name": "Standard_LRS", "locations": [region]})
        if "page" in request.query:
            return Answer(200, {"value": skus[2:]})
        query = f"api-version={request.query['api-version']}&$filter=location eq '{region}'&page=2"
        return Answer(200, {"value": skus[:2], "nextLink": f"{self.url}{request.path}?{query}"})

    def image_versions(self, request):
        """The newest version of a marketplace image; a list without pages."""
        self.image(request)
        every = [{"id": request.path, "name": "1.0.7", "location": "westeurope"}]
        return Answer(200, [] if request.names["skus"] == "withdrawn" else every)

    def image(self, request):
        """A marketplace image, with its plan where it is sold."""
        names = tuple(request.names[key].lower() for key in ("publisher_name", "offer", "skus"))
        refuse(names not in IMAGES, "NotFound", f"Artifact: VMImage was not found: {names}.", 404)
        plan = plan_of(names)
        more = {"plan": plan} if plan else {}
        return Answer(200, {"name": "1.0.7", "properties": IMAGES[names] | more})

    def used(self, name):
        """How much of something that is limited there is."""
        types = [body["type"].split("/")[1] for body in self.resources.values()]
        if name.endswith("Addresses"):
            return types.count("publicIPAddresses")
        machines = [b for b in self.resources.values() if b["type"].endswith("virtualMachines")]
        sizes = [SIZES[b["properties"]["hardwareProfile"]["vmSize"]] for b in machines]
        return sum(size.cores for size in sizes if name in (size.family, "cores"))

    def usages(self, names):
        """What is used of what there may be."""
        return Answer(
            200,
            {
                "value": [
                    {
                        "unit": "Count",
                        "currentValue": self.used(name),
                        "limit": self.limits[name],
                        "name": {"value": name, "localizedValue": name},
                    }
                    for name in names
                ]
            },
        )

    def cores_used(self, _):
        """Cores, of all machines in a region and by family."""
        return self.usages([name for name in self.limits if not name.endswith("Addresses")])

    def addresses_used(self, _):
        """Public addresses in a region."""
        return self.usages([name for name in self.limits if name.endswith("Addresses")])

    def check_limits(self, own, body):
        """Refuse what is more than the subscription may have (Azure/AKS and others, in public)."""
        if "/publicipaddresses/" in own.lower():
            others = {k: v for k, v in self.limits.items() if not k.startswith("Static")}
            limits = [v for k, v in others.items() if k.endswith("Addresses")]
            limit = min(value for value in limits if value >= 0)
            refuse(
                self.used("PublicIPAddresses") >= limit,
                "PublicIPCountLimitReached",
                f"Cannot create more than {limit} public IP addresses for this subscription in"
                " this region.",
            )
        if "/virtualmachines/" in own.lower():
            family, cores = SIZES[body["properties"]["hardwareProfile"]["vmSize"]][:2]
            for name in {"cores", family} & self.limits.keys():
                limit, now = self.limits[name], self.used(name)
                refuse(
                    now + cores > limit,
                    "OperationNotAllowed",
                    f"Operation could not be completed as it results in exceeding approved {name}"
                    f" quota. Additional details - Deployment Model: Resource Manager, Location:"
                    f" {body['location']}, Current Limit: {limit}, Current Usage: {now}, Additional"
                    f" Required: {cores}, (Minimum) New Limit Required: {now + cores}.",
                    409,
                )

    # ------------------------------------------------------------ resources

    def get(self, request):
        """A resource, or 404."""
        self.group_of(request)
        body = self.shown(self.existing(request.path))
        if request.query.get("$expand") == "instanceView":
            body["properties"]["instanceView"] = {"statuses": [*self.statuses(body)]}
        return Answer(200, body, {"ETag": body["etag"]} if "etag" in body else {})

    def statuses(self, machine):
        """How a machine was made, and whether it runs: one that failed may run, too.

        Azure/azure-sdk-for-python issue 2303, hail-is/hail pull request 11393.
        """
        state = machine["properties"]["provisioningState"].lower()
        is_unplaced = machine["name"] in self.unplaced
        why = {"failed": "/AllocationFailed" if is_unplaced else "/VMExtensionProvisioningError"}
        yield {"code": f"ProvisioningState/{state}{why.get(state, '')}", "level": "Info"}
        if not is_unplaced:
            yield {"code": "PowerState/running", "level": "Info"}

    def existing(self, path):
        """A resource that is there."""
        body = self.resources.get(path.lower())
        if body is None:
            message = f"The Resource '{path}' was not found."
            raise Refused(404, "ResourceNotFound", message, headers=GATEWAY)
        return body

    def list_of_type(self, request):
        """A group's resources of a type."""
        self.group_of(request)
        prefix = request.path.lower()
        every = {k: body for k, body in self.resources.items() if k.rpartition("/")[0] == prefix}
        return Answer(200, {"value": [*map(self.shown, every.values())]})

    def put(self, request, body):
        """Create or change a resource, if Azure would."""
        group = self.group_of(request)
        refuse(
            group["properties"]["provisioningState"] == "Deleting",
            "ResourceGroupBeingDeleted",
            f"The resource group '{group['name']}' is in deprovisioning state.",
            409,
        )
        own, (namespace, kind, name) = request.path, request.path.split("/")[-3:]
        full_type = f"{namespace}/{kind}"
        check_nested(request.body)
        check_name(full_type, name)
        check_region(body)
        self.check_subscription(name, body)
        deny(self, name, self.violations(full_type, body))
        body = completed(own, full_type, {**body, "name": name})
        self.check_references(own, body)
        RULES[full_type.lower()](own, body, self.resources)
        before = self.resources.get(own.lower())
        self.check_before(own, body, before)
        if before is None:
            self.check_limits(own, body)
        self.resources[own.lower()] = self.kept(own, body, before)
        return self.begun(request, namespace, before)

    def check_references(self, own, body):
        """Everything that a body names exists and is ready."""
        inside = {**self.resources, own.lower(): body}
        for key, named in references(body["properties"]):
            if key in ("managedDisk", "imageReference"):
                continue
            whole, part = split_id(named)
            target = inside.get(whole)
            found = target is not None and (not part or has_part(target, *part))
            refuse(
                not found,
                "InvalidResourceReference",
                f"Resource {named} referenced by resource {own} was not found.",
            )
            far = target and target["location"] != body["location"] and "/subnets/" in named.lower()
            refuse(
                far,
                "InvalidResourceReference",
                f"Resource {named} referenced by resource {own} was not found. Please make sure"
                " that the referenced resource exists, and that both resources are in the same"
                " region.",
            )
            state = (target or {})["properties"].get("provisioningState", "Succeeded")
            if state in IN_FLUX and whole != own.lower():
                message = f"Cannot proceed: {named} is not in Succeeded state but {state}."
                raise retryable("ReferencedResourceNotProvisioned", message)

    def check_before(self, own, body, before):
        """A resource in the middle of something cannot be changed, nor moved."""
        if before is None:
            return
        if before["properties"]["provisioningState"] in IN_FLUX:
            self.refuse_busy(before)
        moved = before["location"] != body["location"]
        refuse(moved, "InvalidResourceLocation", f"{own} is in {before['location']}.", 409)

    def refuse_busy(self, body):
        """Each provider has its own words for: I am still at it."""
        own, state = body["id"], body["properties"]["provisioningState"]
        if "Microsoft.Network" in own:
            message = f"An operation is updating resource {own}."
            raise retryable("RetryableErrorDueToAnotherOperation", message, retry_after=1)
        if "Microsoft.Storage" in own:
            message = "An operation is currently performing on this storage account."
            raise Refused(409, "StorageAccountOperationInProgress", message)
        raise Refused(409, "OperationNotAllowed", f"{own} is {state}.")

    def kept(self, own, body, before):
        """A body as it is kept from now on."""
        body["etag"] = f'W/"{guid(secrets.token_hex(8))}"'
        properties = body["properties"]
        if before and "ipAddress" in before["properties"]:
            properties["ipAddress"] = before["properties"]["ipAddress"]
        if "virtualMachines" in own:
            old = before["properties"]["osProfile"] if before else {}
            properties["osProfile"] = {**old, **properties.get("osProfile", {})}
            self.give_os_disk(body)
        if "storageAccounts" in own:
            properties["primaryEndpoints"] = self.endpoints(body["name"])
        return body

    def endpoints(self, account):
        """Where a storage account answers; only two of these do here."""
        addresses = {"blob": f"{self.url}/blob/{account}/", "web": f"{self.url}/web/{account}/"}
        others = ("dfs", "file", "queue", "table")
        return addresses | {name: f"https://{account}.{name}.example/" for name in others}

    def give_os_disk(self, machine):
        """A machine's disk is a resource of its own, with the machine's tags and place.

        Its id says the group in capitals, as Azure's do (Azure/bicep issue 2729).
        """
        digest = hashlib.sha256(machine["id"].lower().encode()).hexdigest()[:32]
        name = f"{machine['name']}_OsDisk_1_{digest}"
        parts = machine["id"].split("/")
        own = "/".join([*parts[:4], parts[4].upper(), *parts[5:7], "disks", name])
        self.resources[own.lower()] = {
            **{key: copy.deepcopy(machine.get(key)) for key in ("location", "zones", "tags")},
            **{"id": own, "name": name, "type": "Microsoft.Compute/disks"},
            "managedBy": machine["id"],
            "properties": {"provisioningState": "Succeeded", "diskState": "Attached"},
        }
        os_disk = machine["properties"]["storageProfile"].setdefault("osDisk", {})
        os_disk["name"] = name
        os_disk["managedDisk"] = {**os_disk.get("managedDisk", {}), "id": own}

    def begun(self, request, namespace, before):
        """The answer to a PUT; what it began ends when its time has come, or has already."""
        body = self.resources[request.path.lower()]
        state = {"Microsoft.Network": "Updating"}.get(
            namespace, "Updating" if before else "Creating"
        )
        body["properties"]["provisioningState"] = state
        operation = self.begin(request, namespace, lambda: self.end_put(body, operation))
        if "/virtualMachines/" in request.path and not is_there(before):
            self.place(body, operation)
        if "networkInterfaces" in request.path or (
            "storageAccounts" in request.path and is_there(before)
        ):
            del self.operations[operation.name]
            self.end_put(body, operation)
            return Answer(200 if before else 201, self.shown(body))
        if namespace == "Microsoft.Storage":
            return Answer(202, None, self.links(operation, RESULT) | BEGUN)
        headers = self.links(operation, STATUS) | {"Azure-AsyncNotification": "Enabled"}
        later = namespace == "Microsoft.Network" or not before
        headers |= BEGUN if later else {}
        created = 202 if "/disks/" in request.path else 201
        return Answer(200 if before else created, self.shown(body), headers)

    def place(self, machine, operation):
        """Find a host for a machine; without one it stays, as failed (azurerm issue 7516)."""
        size = machine["properties"]["hardwareProfile"]["vmSize"]
        if {(size, zone) for zone in machine["zones"]} & self.full:
            operation.failure = {"code": "AllocationFailed", "message": "No capacity for this."}
        failed = (operation.failure or {}).get("code") == "AllocationFailed"
        (self.unplaced.add if failed else self.unplaced.discard)(machine["name"])

    def end_put(self, body, operation):
        """The end of a creation or a change."""
        failed = bool(operation.failure) and not operation.preempted
        body["properties"]["provisioningState"] = "Failed" if failed else "Succeeded"
        if failed:
            return
        if "publicIPAddresses" in body["type"]:
            body["properties"]["ipAddress"] = address_of(body["id"])
        if "privateEndpoints" in body["type"]:
            self.connect(body)
        if "storageAccounts" in body["type"]:
            account = self.accounts.setdefault(body["name"], Account(body["name"]))
            account.is_public = body["properties"].get("publicNetworkAccess") != "Disabled"

    def connect(self, endpoint):
        """A private endpoint has an interface, without any tag, and opens a part of an account."""
        properties = endpoint["properties"]
        connection = properties["privateLinkServiceConnections"][0]["properties"]
        account = connection["privateLinkServiceId"].rsplit("/", 1)[-1]
        self.accounts[account].endpoints |= {*connection["groupIds"]}
        name, kind = properties["customNetworkInterfaceName"], "Microsoft.Network/networkInterfaces"
        own = f"{endpoint['id'].partition('/providers/')[0]}/providers/{kind}/{name}"
        subnet = {"id": properties["subnet"]["id"]}
        inner = {"ipConfigurations": [{"name": "default", "properties": {"subnet": subnet}}]}
        body = completed(own, kind, {"location": endpoint["location"], "properties": inner})
        RULES[kind.lower()](own, body, self.resources)
        body |= {"name": name, "etag": endpoint["etag"]}
        body["properties"]["provisioningState"] = "Succeeded"
        self.resources[own.lower()] = body

    def delete(self, request):
        """Delete a machine."""
        self.group_of(request)
        own = request.path.lower()
        if own not in self.resources:
            return Answer(204)
        self.resources[own]["properties"]["provisioningState"] = "Deleting"
        operation = self.begin(request, "Microsoft.Compute", functools.partial(self.forget, own))
        headers = self.links(operation, STATUS, RESULT) | {"Azure-AsyncNotification": "Enabled"}
        return Answer(202, None, headers | BEGUN)

    def forget(self, own):
        """The end of a deletion; a machine's disk goes along where the machine says so."""
        body = self.resources.pop(own)
        disk = body["properties"].get("storageProfile", {}).get("osDisk", {})
        if disk.get("deleteOption") == "Delete":
            del self.resources[disk["managedDisk"]["id"].lower()]

    def forget_account(self, name):
        """Storage knows no account of this name for a while, also no new one.

        Azure/azure-cli issue 13406, Azure/azure-rest-api-specs issue 19785.
        """
        if self.accounts.pop(name, None):
            self.deleted_accounts.add(name)

    def power_off(self, request):
        """Stop a machine, in order or not."""
        skips = request.query.get("skipShutdown", "").lower() == "true"
        return self.switch(request, "cut" if skips else "shut down")

    def power_on(self, request):
        """Start a machine; for one that runs this is no error."""
        return self.switch(request, "on")

    def restart(self, request):
        """Stop a machine and start it."""
        return self.switch(request, "on")

    def switch(self, request, power):
        """Begin to switch a machine on or off; nobody else may be at work on it."""
        own = request.path.rpartition("/")[0]
        name = self.existing(own)["name"]
        is_busy = any(
            not one.ended and one.target.startswith(own) for one in self.operations.values()
        )
        refuse(is_busy, "AnotherOperationInProgress", f"Another operation on {name}.", 409)
        end = functools.partial(self.power.__setitem__, name, power)
        operation = self.begin(request, "Microsoft.Compute", end)
        return Answer(202, None, self.links(operation, STATUS, RESULT) | BEGUN)

    # ------------------------------------------------------------ storage accounts

    def account_of(self, request):
        """A storage account that is ready."""
        self.group_of(request)
        whole = request.path.partition("/blobServices")[0]
        if whole.lower() not in self.resources:
            message = f"The parent resource '{whole}' could not be found."
            raise Refused(404, "ParentResourceNotFound", message, headers=GATEWAY)
        account = self.accounts.get(request.names["account_name"])
        if account is None:
            raise Refused(409, "StorageAccountIsNotProvisioned", request.names["account_name"])
        return account

    def get_web_site(self, request):
        """The blob service."""
        site = self.account_of(request).web_site
        properties = {
            "staticWebsite": site,
            "cors": {"corsRules": []},
            "deleteRetentionPolicy": {"allowPermanentDelete": False, "enabled": False},
        }
        return Answer(200, self.blob_service(request) | {"properties": properties})

    def put_web_site(self, request, body):
        """Switch the web site on or off."""
        account = self.account_of(request)
        account.web_site = body["properties"]["staticWebsite"]
        if "$web" not in account.containers:
            account.containers["$web"] = {}
            account.web_site_at = time.monotonic() + self.web_site_seconds
        return Answer(200, self.blob_service(request) | {"properties": body["properties"]})

    def blob_service(self, request):
        """What names the blob service of an account."""
        account = self.existing(request.path.partition("/blobServices")[0])
        return {
            "id": request.path,
            "name": "default",
            "type": "Microsoft.Storage/storageAccounts/blobServices",
            "sku": {"name": account["sku"]["name"], "tier": "Standard"},
        }


def is_there(body):
    """Whether a resource was made, and well."""
    return body is not None and body["properties"]["provisioningState"] == "Succeeded"


def check_nested(body):
    """Refuse what a machine answers of its extensions (terraform-provider-azurerm #29336)."""
    for one in body.get("resources", []):
        refuse(
            one["type"].count("/") != one["name"].count("/"),
            "MismatchingNestedResourceSegments",
            f"The resource with name '{one['name']}' and type '{one['type']}' has incorrect segment"
            " lengths. A nested resource type must have identical number of segments as its"
            " resource name.",
        )


def check_region(body):
    """Refuse a region that is not there."""
    region = body["location"]
    if region not in REGIONS:
        message = f"The provided location '{region}' is not available."
        raise Refused(400, "LocationNotAvailableForResourceGroup", message, headers=GATEWAY)


def check_name(full_type, name):
    """Refuse a name that this type of resource can't have."""
    code = "AccountNameInvalid" if "storageAccounts" in full_type else "InvalidResourceName"
    bad = re.fullmatch(NAMES[full_type.lower()], name) is None
    refuse(bad, code, f"Resource name {name} is invalid.")


def split_id(named):
    """The id of a resource, and the list and name of the part of it that is meant."""
    parts = named.lower().split("/")
    return "/".join(parts[:9]), (parts[9], parts[10]) if len(parts) > 10 else None


def has_part(body, key, name):
    """Whether a resource's list has a member."""
    lists = {k.lower(): v for k, v in body["properties"].items()}
    return any(member["name"].lower() == name for member in lists.get(key, []))


def address_of(own):
    """For a public one: it depends on the id alone, and whoever asks it reaches this machine."""
    digest = hashlib.sha256(own.lower().encode()).digest()
    return f"127.{18 + digest[0] % 2}.{digest[1]}.{digest[2]}"


def strip(value):
    """Without what differs from one creation to the next."""
    if isinstance(value, dict):
        return {key: strip(inner) for key, inner in value.items() if key not in VOLATILE}
    return [strip(inner) for inner in value] if isinstance(value, list) else value
