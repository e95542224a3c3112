"""Azure Policy: deny policies, their evaluation, and exemptions from them.

Azure evaluates a deny policy when a resource is created, and again for every update.
"""

import json
import re
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from tests.azure.support.fake_azure.model import AzureError

GROUP = "Microsoft.Resources/subscriptions/resourceGroups"
ADDRESS = "Microsoft.Network/publicIPAddresses"
NETWORK = "Microsoft.Network/virtualNetworks"
NIC = "Microsoft.Network/networkInterfaces"
STORAGE = "Microsoft.Storage/storageAccounts"
VM = "Microsoft.Compute/virtualMachines"

ALIASES = {f"{VM}/sku.name": "hardwareProfile.vmSize"}
"""The fields whose path in the body differs from their name."""

TESTS = {
    "Equals": lambda value, target: value == str(target).lower(),
    "In": lambda value, target: value in [item.lower() for item in target],
    "Like": lambda value, target: value is not None and fnmatchcase(value, target.lower()),
    "Exists": lambda value, target: (value is not None) == (target == "true"),
}
"""The operators, which ignore letter case. The prefix `Not` negates each of them."""


class Condition(NamedTuple):
    """One test in a policy's rule."""

    field: str
    operator: str
    target: Any
    result: bool = True  # The result that leads to a denial. It is false inside a `not`.

    def denies(self, full_type, name, body):
        """Return whether a resource meets this condition."""
        value = read_field(self.field, full_type, name, body)
        text = None if value is None else str(value).lower()
        outcome = TESTS[self.operator.removeprefix("Not")](text, self.target)
        if self.operator.startswith("Not"):
            outcome = not outcome
        return outcome == self.result


class Policy(NamedTuple):
    """An assigned policy, which denies the resources that meet all of its conditions."""

    name: str
    conditions: tuple[Condition, ...]
    covers_groups: bool = False  # Only the mode `All` evaluates resource groups.
    initiative: str = ""  # The name of the assignment, if that bundles several policies.
    hides_details: bool = False  # Azure omits the conditions for a user who may not read policies.


class Exemption(NamedTuple):
    """An exemption from an assignment, or only from some of the policies in its initiative."""

    assignment_id: str
    reference_ids: tuple[str, ...] = ()


def deny(name, full_type, *conditions, **options):
    """Return a policy for one type of resource, or for all types if `full_type` is empty."""
    of_type = [("type", "Equals", full_type)] if full_type else []
    if full_type == GROUP:
        options["covers_groups"] = True
    return Policy(name, tuple(Condition(*item) for item in (*of_type, *conditions)), **options)


def read_field(field, full_type, name, body):
    """Return the value of a policy's field in a request body, or None if the body lacks it."""
    if field in ("type", "[field('type')]"):
        return full_type
    if field == "name":
        return name
    tag = re.fullmatch(r"tags(?:\.(.+)|\['(.+)'\]|\[(.+)\])", field)
    path = ALIASES.get(field, field).split("/")[-1].split(".")
    if tag:
        path = ["tags", tag[tag.lastindex]]
    values = [body]
    for part in path:
        key = part.removesuffix("[*]").lower()
        members = [lower_keys(value).get(key) for value in values]
        values = [member for member in members if member is not None]
        if part.endswith("[*]"):
            values = [item for value in values for item in value]
    return next(iter(values), None)


def lower_keys(body):
    """Return an object merged with its `properties`, with lowercase keys."""
    return {key.lower(): value for key, value in (body.get("properties", {}) | body).items()}


def iter_policies(azure):
    """Yield the subscription's policies, including those that its shorthand attributes select."""
    yield from azure.policies
    for name, _, value in (tag.partition("=") for tag in azure.required_tags):
        rule = ("NotEquals", value) if value else ("Exists", "false")
        yield deny(f"require-{name}", "", (f"tags[{name}]", *rule), covers_groups=True)
    if azure.company_regions:
        outside = ("location", "NotIn", [*azure.company_regions])
        yield deny("regions", "", outside, ("location", "NotEquals", "global"))
    if azure.company_sizes:
        yield deny("sizes", VM, (f"{VM}/sku.name", "In", [*azure.company_sizes], False))
    if azure.forbidden == "public addresses":
        yield deny("no-public-addresses", ADDRESS)
    if azure.forbidden:
        field = f"{NIC}/ipconfigurations[*].publicIpAddress.id"
        yield deny("no-public-interfaces", NIC, (field, "NotLike", "*", False))
    if azure.storage_closed:
        field = f"{STORAGE}/publicNetworkAccess"
        yield deny("no-public-storage", STORAGE, (field, "NotEquals", "Disabled"))
    if azure.requires_encryption:
        field = f"{VM}/securityProfile.encryptionAtHost"
        yield deny("encryption-at-host", VM, (field, "NotEquals", "true"))


def format_assignment_id(azure, policy):
    """Return the ID of the assignment that enforces a policy."""
    provider = f"/subscriptions/{azure.subscription}/providers/Microsoft.Authorization"
    return f"{provider}/policyAssignments/{policy.initiative or policy.name}"


def is_exempt(azure, group, policy):
    """Return whether a resource group has an exemption from a policy."""
    return any(
        exemption.assignment_id == format_assignment_id(azure, policy)
        and (not exemption.reference_ids or policy.name in exemption.reference_ids)
        for scope in (group.lower(), azure.subscription)
        for exemption in azure.exemptions.get(scope, {}).values()
    )


def enforce_policies(azure, group, full_type, name, body):
    """Raise one error that lists all policies which deny a resource and have no exemption."""
    violated = [
        policy
        for policy in iter_policies(azure)
        if (full_type != GROUP or policy.covers_groups)
        and all(condition.denies(full_type, name, body) for condition in policy.conditions)
        and not is_exempt(azure, group, policy)
    ]
    if not violated:
        return
    identifiers = [
        {"policyAssignment": {"name": policy.name, "id": format_assignment_id(azure, policy)}}
        for policy in violated
    ]
    listing = json.dumps(identifiers, separators=(",", ":"))
    message = f"Resource '{name}' was disallowed by policy. Policy identifiers: '{listing}'."
    details = [build_violation(azure, policy) for policy in violated]
    raise AzureError(403, "RequestDisallowedByPolicy", message, target=name, additionalInfo=details)


def build_violation(azure, policy):
    """Build the details of a policy denial, as shown in Azure/azure-cli issue 27562."""
    evaluated = [
        {
            "result": str(condition.result),
            "expressionKind": "Value" if condition.field.startswith("[") else "Field",
            "expression": condition.field,
            "targetValue": condition.target,
            "operator": condition.operator,
        }
        for condition in policy.conditions
    ]
    info = {
        "policyDefinitionDisplayName": policy.name,
        "policyDefinitionEffect": "deny",
        "policyAssignmentId": format_assignment_id(azure, policy),
        "policyAssignmentName": policy.initiative or policy.name,
    }
    if not policy.hides_details:
        info["evaluationDetails"] = {"evaluatedExpressions": evaluated}
    if policy.initiative:
        info["policyDefinitionReferenceId"] = policy.name
    return {"type": "PolicyViolation", "info": info}
