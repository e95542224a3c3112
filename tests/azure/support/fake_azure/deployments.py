"""Deployment of ARM templates, in which each resource is sent as a separate PUT request."""

import itertools
import json
import re
from dataclasses import replace

from tests.azure.support.fake_azure.expressions import build_template_error, evaluate
from tests.azure.support.fake_azure.model import AzureError, Response
from tests.azure.support.fake_azure.routes import get_routes

PATH = re.compile(
    r"(?i)^/subscriptions/(?P<subscription_id>[^/]+)/resourcegroups/(?P<resource_group_name>[^/]+)"
    r"/providers/Microsoft\.Resources/deployments/[^/]+$"
)
FIRST_WITH_A_WEB_SITE = "2025-08-01"  # Older `blobServices` versions lack `staticWebsite`.


def deploy_template(azure, request):
    """Deploy a template to an existing resource group, and return the final response."""
    properties = request.body["properties"]
    template = properties["template"]
    mode = properties["mode"]
    group = azure.require_group(request)
    given = resolve_parameters(template, properties.get("parameters", {}))
    scope = build_scope(azure, group, template, given, mode)
    entries = {build_resource_id(group["id"], entry): entry for entry in template["resources"]}
    enabled = {path: entry for path, entry in entries.items() if is_condition_met(entry, scope)}
    dependencies = collect_dependencies(entries, scope)
    try:
        check_accounts(enabled, dependencies, scope)
        for path in sort_by_dependencies(dependencies):
            if path in enabled:
                put_resource(azure, request, path, evaluate(extract_body(enabled[path]), scope))
    except AzureError as refused:
        message = "At least one resource deployment operation failed."
        raise AzureError(409, "DeploymentFailed", message, details=[refused.error]) from refused
    if mode == "Complete":
        for path in [key for key in azure.resources if key.startswith(group["id"].lower() + "/")]:
            if path not in {one.lower() for one in enabled}:
                azure.resources.pop(path)
    return Response(201, {"id": request.path, "properties": {"provisioningState": "Succeeded"}})


def resolve_parameters(template, given):
    """Validate the given parameters, and return the values of all parameters."""
    values = {}
    for name, parameter in template["parameters"].items():
        if name not in given and "defaultValue" not in parameter:
            raise build_template_error(
                f"The value for the template parameter '{name}' is not provided"
            )
        value = given.get(name, {"value": parameter.get("defaultValue")})["value"]
        min_length, max_length = (parameter.get(f"{limit}Length") for limit in ("min", "max"))
        if (min_length and len(value) < min_length) or (max_length and len(value) > max_length):
            raise build_template_error(
                f"The provided value for the template parameter '{name}' is not valid"
            )
        values[name] = value
    if unknown := sorted({*given} - {*template["parameters"]}):
        raise build_template_error(f"The template parameters '{unknown[0]}' are not valid")
    return values


def build_scope(azure, group, template, given, mode):
    """Return the template functions that depend on this deployment or on existing resources."""
    # Azure omits the key `tags` for a group without tags.
    before = {key: value for key, value in group.items() if key != "tags" or value}
    scope = {
        "parameters": given.__getitem__,
        "variables": lambda name: evaluate(template["variables"][name], scope),
        "deployment": lambda: {"properties": {"mode": mode}},
        "resourceGroup": lambda: before,
        "resourceId": lambda kind, name: f"{group['id']}/providers/{kind}/{name}",
        "reference": lambda path, _: azure.render(azure.require_resource(path))["properties"],
    }
    return scope


def build_resource_id(group, entry):
    """Return the ID of a resource in a template."""
    namespace, *kinds = entry["type"].split("/")
    names = entry["name"].split("/")
    if len(kinds) != len(names):
        raise build_template_error(
            f"The template resource '{entry['name']}' has incorrect segment lengths"
        )
    pairs = [part for pair in zip(kinds, names, strict=True) for part in pair]
    return "/".join([group, "providers", namespace, *pairs])


def is_condition_met(entry, scope):
    """Evaluate a resource's condition (Azure/azure-quickstart-templates issue 5850)."""
    condition = evaluate(entry.get("condition", True), scope)
    if not isinstance(condition, bool):
        raise build_template_error(f"'{condition}' is type 'String', expected type is 'Boolean'")
    return condition


def collect_dependencies(entries, scope):
    """Return the IDs that each resource depends on."""
    dependencies = {
        path: {*evaluate(entry.get("dependsOn", []), scope)} for path, entry in entries.items()
    }
    if unknown := sorted(set().union(*dependencies.values()) - {*entries}):
        raise build_template_error(f"The resource '{unknown[0]}' is not defined in the template")
    return dependencies


def sort_by_dependencies(dependencies):
    """Sort resources so that each follows its dependencies.

    Independent resources are reversed, so that a template cannot rely on their order.
    """
    order = []
    while len(order) < len(dependencies):
        ready = [
            path for path in dependencies if path not in order and dependencies[path] <= {*order}
        ]
        if not ready:
            raise build_template_error("Circular dependency detected")
        order += ready[::-1]
    return order


def check_accounts(enabled, dependencies, scope):
    """Refuse concurrent changes to one storage account (bicep-registry-modules issue 6001).

    Azure deploys resources in parallel unless one depends on the other.
    """
    before = {}
    for path in sort_by_dependencies(dependencies):
        before[path] = dependencies[path].union(*(before[one] for one in dependencies[path]))
    changes = [(path, find_changed_account(path, entry, scope)) for path, entry in enabled.items()]
    for (one, account), (other, same) in itertools.combinations(changes, 2):
        if account and account == same and one not in before[other] and other not in before[one]:
            message = f"An operation is currently performing on this storage account: {one}."
            raise AzureError(409, "StorageAccountOperationInProgress", message)


def find_changed_account(path, entry, scope):
    """Return the ID of the storage account that a resource changes, or an empty string."""
    if "/privateEndpoints/" in path:
        (connection,) = entry["properties"]["privateLinkServiceConnections"]
        path = evaluate(connection["properties"]["privateLinkServiceId"], scope)
    return path.partition("/blobServices/")[0] if "/storageAccounts/" in path else ""


def extract_body(entry):
    """Return a template entry without the keys that only templates have."""
    return {k: v for k, v in entry.items() if k not in ("type", "name", "dependsOn", "condition")}


def put_resource(azure, request, path, body):
    """Send one resource and wait until it is provisioned."""
    version = body.pop("apiVersion")
    if path.endswith("/Microsoft.Resources/tags/default"):
        azure.require_action("Microsoft.Resources/tags/write", path)
        azure.require_group(request)["tags"] = body["properties"]["tags"]
        return
    if "staticWebsite" in str(body) and version < FIRST_WITH_A_WEB_SITE:
        raise AzureError(400, "InvalidRequestContent", f"staticWebsite: unknown to {version}")
    route = next(one for one in get_routes() if one.method == "PUT" and one.path.match(path))
    query = {"api-version": route.api_version}
    data = json.dumps(body).encode()
    azure.handle_request(replace(request, path=path, query=query, data=data))
    azure.settle()
