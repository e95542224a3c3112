"""Deployments of ARM templates: each resource in its turn, as if somebody had sent it alone."""

import itertools
import json
import re
from dataclasses import replace

from tests.azure.support.fake_azure.expressions import evaluated, invalid
from tests.azure.support.fake_azure.model import Answer, Refused
from tests.azure.support.fake_azure.routes import routes

PATH = re.compile(
    r"(?i)^/subscriptions/(?P<subscription_id>[^/]+)/resourcegroups/(?P<resource_group_name>[^/]+)"
    r"/providers/Microsoft\.Resources/deployments/[^/]+$"
)
FIRST_WITH_A_WEB_SITE = "2025-08-01"  # earlier versions of `blobServices` have no `staticWebsite`


def deploy(azure, request):
    """Deploy a template to a group that is there, and answer how that ended."""
    asked = request.body["properties"]
    template, mode = asked["template"], asked["mode"]
    group = azure.group_of(request)
    given = parameters_of(template, asked.get("parameters", {}))
    scope = scope_of(azure, group, template, given, mode)
    every = {path_of(group["id"], entry): entry for entry in template["resources"]}
    wanted = {path: entry for path, entry in every.items() if is_wanted(entry, scope)}
    needs = needs_of(every, scope)
    try:
        check_accounts(wanted, needs, scope)
        for path in in_order(needs):
            if path in wanted:
                put(azure, request, path, evaluated(without_place(wanted[path]), scope))
    except Refused as refused:
        message = "At least one resource deployment operation failed."
        raise Refused(409, "DeploymentFailed", message, details=[refused.error]) from refused
    if mode == "Complete":
        for path in [key for key in azure.resources if key.startswith(group["id"].lower() + "/")]:
            if path not in {one.lower() for one in wanted}:
                azure.resources.pop(path)
    return Answer(201, {"id": request.path, "properties": {"provisioningState": "Succeeded"}})


def parameters_of(template, given):
    """The value of each parameter."""
    values = {}
    for name, parameter in template["parameters"].items():
        if name not in given and "defaultValue" not in parameter:
            raise invalid(f"The value for the template parameter '{name}' is not provided")
        value = given.get(name, {"value": parameter.get("defaultValue")})["value"]
        least, most = (parameter.get(f"{limit}Length") for limit in ("min", "max"))
        if (least and len(value) < least) or (most and len(value) > most):
            raise invalid(f"The provided value for the template parameter '{name}' is not valid")
        values[name] = value
    if unknown := sorted({*given} - {*template["parameters"]}):
        raise invalid(f"The template parameters '{unknown[0]}' are not valid")
    return values


def scope_of(azure, group, template, given, mode):
    """The functions that know the deployment, and what is there."""
    # A group without tags has none to tell.
    before = {key: value for key, value in group.items() if key != "tags" or value}
    scope = {
        "parameters": given.__getitem__,
        "variables": lambda name: evaluated(template["variables"][name], scope),
        "deployment": lambda: {"properties": {"mode": mode}},
        "resourceGroup": lambda: before,
        "resourceId": lambda kind, name: f"{group['id']}/providers/{kind}/{name}",
        "reference": lambda path, _: azure.shown(azure.existing(path))["properties"],
    }
    return scope


def path_of(group, entry):
    """The id of a resource of a template."""
    namespace, *kinds = entry["type"].split("/")
    names = entry["name"].split("/")
    if len(kinds) != len(names):
        raise invalid(f"The template resource '{entry['name']}' has incorrect segment lengths")
    pairs = [part for pair in zip(kinds, names, strict=True) for part in pair]
    return "/".join([group, "providers", namespace, *pairs])


def is_wanted(entry, scope):
    """Whether a resource's condition holds (Azure/azure-quickstart-templates issue 5850)."""
    condition = evaluated(entry.get("condition", True), scope)
    if not isinstance(condition, bool):
        raise invalid(f"'{condition}' is type 'String', expected type is 'Boolean'")
    return condition


def needs_of(every, scope):
    """What each resource depends on."""
    needs = {path: {*evaluated(entry.get("dependsOn", []), scope)} for path, entry in every.items()}
    if unknown := sorted(set().union(*needs.values()) - {*every}):
        raise invalid(f"The resource '{unknown[0]}' is not defined in the template")
    return needs


def in_order(needs):
    """Each after what it depends on, and else the last one first: their order says nothing."""
    order = []
    while len(order) < len(needs):
        ready = [path for path in needs if path not in order and needs[path] <= {*order}]
        if not ready:
            raise invalid("Circular dependency detected")
        order += ready[::-1]
    return order


def check_accounts(wanted, needs, scope):
    """Of two changes to one account at the same time one fails (bicep-registry-modules #6001).

    Azure begins at the same time what does not depend on each other.
    """
    before = {}
    for path in in_order(needs):
        before[path] = needs[path].union(*(before[one] for one in needs[path]))
    changes = [(path, account_of(path, entry, scope)) for path, entry in wanted.items()]
    for (one, account), (other, same) in itertools.combinations(changes, 2):
        if account and account == same and one not in before[other] and other not in before[one]:
            message = f"An operation is currently performing on this storage account: {one}."
            raise Refused(409, "StorageAccountOperationInProgress", message)


def account_of(path, entry, scope):
    """The storage account that a resource changes, or nothing."""
    if "/privateEndpoints/" in path:
        (connection,) = entry["properties"]["privateLinkServiceConnections"]
        path = evaluated(connection["properties"]["privateLinkServiceId"], scope)
    return path.partition("/blobServices/")[0] if "/storageAccounts/" in path else ""


def without_place(entry):
    """A resource's body."""
    return {k: v for k, v in entry.items() if k not in ("type", "name", "dependsOn", "condition")}


def put(azure, request, path, body):
    """Send a resource, and wait until it is there."""
    version = body.pop("apiVersion")
    if path.endswith("/Microsoft.Resources/tags/default"):
        azure.need("Microsoft.Resources/tags/write", path)
        azure.group_of(request)["tags"] = body["properties"]["tags"]
        return
    if "staticWebsite" in str(body) and version < FIRST_WITH_A_WEB_SITE:
        raise Refused(400, "InvalidRequestContent", f"staticWebsite: unknown to {version}")
    route = next(one for one in routes() if one.method == "PUT" and one.path.match(path))
    query, data = {"api-version": route.api_version}, json.dumps(body).encode()
    azure.answer(replace(request, path=path, query=query, data=data))
    azure.settle()
