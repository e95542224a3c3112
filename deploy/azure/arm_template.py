"""Export the resources that `azure up` would create as an ARM template, for use in a pipeline.

After the template is deployed, `azure up` only has to sign and upload the release. Values that only
Azure knows, such as IP addresses, are first written as placeholders. The placeholders are then
replaced by ARM expressions, which Azure evaluates during the deployment.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import Any, NamedTuple

from deploy.azure.diff import merge_objects
from deploy.azure.immutable_settings import ImmutableSettings
from deploy.azure.inventory import build_settings_tags
from deploy.azure.managed_disk import add_shared_disk
from deploy.azure.resources import (
    OWNER_TAG,
    RESOURCE_TYPES,
    STATIC_WEBSITE_BODY,
    STORAGE_MODIFYING_KINDS,
    Body,
    Resource,
    ResourceGroupScope,
    build_resources,
    get_api_version,
)
from deploy.cloud_init import render_user_data
from deploy.cluster.nodes_info import build_nodes_info
from deploy.cluster.plan import Plan, assign_addresses
from deploy.cluster.setup_files import SetupFiles, format_checksums
from deploy.cluster.traffic_manager import ARM_TEMPLATE_SCHEMA
from deploy.release.signing import compute_key_fingerprint
from deploy.release.version_content import build_version_files

TEMPLATE_PARAMETERS = {
    # The key has 64 digits, and may be followed by a line ending.
    "clusterKey": {"type": "securestring", "minLength": 64, "maxLength": 66},
    # This parameter names the nodes whose VMs were deleted and should be created again.
    "newNodes": {"type": "array", "defaultValue": []},
}

EXISTING_TAGS_EXPRESSION = (
    "if(contains(resourceGroup(), 'tags'), resourceGroup().tags, createObject())"
)

COMPLETE_MODE_EXPRESSION = "equals(toLower(deployment().properties.mode), 'complete')"
"""A deployment in complete mode deletes every resource that the template skips, including VMs."""

GROUP_TAGS_EXPRESSION = (
    f"[union({EXISTING_TAGS_EXPRESSION}, variables('groupTags'),"
    f" if(variables('isNew'), createObject(), createObject('key', resourceGroup().tags.key)))]"
)
"""An existing cluster keeps its `key` tag, because the cluster key may have been replaced."""

SHORT_DIGEST_CHARS = 12


class Placeholders(NamedTuple):
    """Names the values that only Azure knows, in a way that the operator's text cannot contain.

    Each name has a digest of that text. No name is shorter than its value, so custom data that fits
    with the placeholders also fits on Azure.
    """

    digest: str

    @property
    def cluster_key(self) -> str:
        """The placeholder for the 64 digits of the cluster key."""
        return self.digest

    @property
    def subscription(self) -> str:
        """The placeholder for the subscription's ID."""
        return self.format_name("id-of-the-subscription-")

    @property
    def hostname(self) -> str:
        """The placeholder for the name of the VM that gets the custom data."""
        return self.format_name("node-")

    def format_name(self, prefix: str) -> str:
        """Return a placeholder that begins with a readable prefix."""
        return f"{prefix}x{self.digest[:SHORT_DIGEST_CHARS]}"

    def format_address(self, node_name: str, kind: str) -> str:
        """Return the placeholder for a node's "public" or "private" address."""
        return self.format_name(f"{node_name}.{kind}.")

    def format_site_url(self, immutable: ImmutableSettings) -> str:
        """Return the placeholder for the URL of the storage account's static website."""
        return self.format_name(f"https://{immutable.storage_account}.z99.web.core.windows.net.")


def choose_placeholders(plan: Plan, setup: SetupFiles) -> Placeholders:
    """Return placeholders that stay the same until the operator's files or tags change."""
    return Placeholders(sha256(f"{plan.tags}{format_checksums(setup)}".encode()).hexdigest())


def build_arm_template(
    plan: Plan, immutable: ImmutableSettings, ssh_key: str, allowed_signers: str, cluster_key: str
) -> Body:
    """Return an ARM template that creates the planned cluster.

    The template contains only a fingerprint of the cluster key. The key itself is a parameter.
    """
    setup = build_version_files(plan.settings)
    placeholders = choose_placeholders(plan, setup)
    scope = ResourceGroupScope(placeholders.subscription, plan.settings.name)
    plan = assign_addresses(
        plan,
        {node.name: placeholders.format_address(node.name, "public") for node in plan.nodes},
        {node.name: placeholders.format_address(node.name, "private") for node in plan.nodes},
    )
    site_url = plan.web_server_url or placeholders.format_site_url(immutable)
    first_node = plan.nodes[0].name
    user_data = render_user_data(
        first_node,
        build_nodes_info(plan, scope.subscription),
        plan.settings,
        bootstrap_url=f"{site_url}/bootstrap",
        cluster_key=placeholders.cluster_key,
        allowed_signers=allowed_signers,
        setup=setup,
    )
    # All VMs share this user data, which begins with the hostname.
    user_data = user_data.replace(first_node, placeholders.hostname, 1)
    tags = {
        **dict(plan.tags),
        **OWNER_TAG,
        **build_settings_tags(plan),
        "key": compute_key_fingerprint(cluster_key),
    }
    return {
        "$schema": ARM_TEMPLATE_SCHEMA,
        "contentVersion": "1.0.0.0",
        "parameters": TEMPLATE_PARAMETERS,
        "variables": {
            "firstBoot": user_data,
            "groupTags": substitute_placeholders(tags, {}),
            # The resource group gets the `key` tag last, after all VMs have been created.
            "isNew": f"[not(contains({EXISTING_TAGS_EXPRESSION}, 'key'))]",
        },
        "resources": build_template_resources(
            plan, scope, immutable, ssh_key, user_data, placeholders=placeholders
        ),
    }


def build_template_resources(
    plan: Plan,
    scope: ResourceGroupScope,
    immutable: ImmutableSettings,
    ssh_key: str,
    user_data: str,
    *,
    placeholders: Placeholders,
) -> list[Body]:
    """Return the `resources` list of the cluster's ARM template.

    It covers everything that `azure up` creates, except the resource group and uploaded files.
    """
    resources = add_shared_disk(build_resources(plan, scope, immutable, ssh_key), plan, scope, {})
    creation_order = list(RESOURCE_TYPES)
    resources.sort(key=lambda resource: creation_order.index(resource.kind))
    expressions = build_placeholder_expressions(plan, scope, immutable, placeholders)
    user_data_expressions = find_placeholders(user_data, expressions)

    entries = []
    for resource in resources:
        dependency_ids = list_dependency_ids(resource, resources, scope)
        own_expressions = {placeholders.hostname: f"'{resource.name}'", **user_data_expressions}
        entries.append(convert_resource(resource, dependency_ids, expressions, own_expressions))

    def depend_on_kinds(*kinds: str) -> Body:
        ids = [
            scope.format_resource_id(resource.kind, resource.name)
            for resource in resources
            if resource.kind in kinds
        ]
        return {"dependsOn": substitute_placeholders(ids, expressions)}

    if not plan.web_server_url:
        service_type = f"{RESOURCE_TYPES['storage account']}/blobServices"
        service_name = f"{immutable.storage_account}/default"
        service_body = depend_on_kinds(*STORAGE_MODIFYING_KINDS) | STATIC_WEBSITE_BODY
        entries.append(build_template_entry(service_type, service_name, service_body))

    tags_body = depend_on_kinds("virtual machine") | {"properties": {"tags": GROUP_TAGS_EXPRESSION}}
    entries.append(build_template_entry("Microsoft.Resources/tags", "default", tags_body))
    return entries


def list_dependency_ids(
    resource: Resource, ordered_resources: list[Resource], scope: ResourceGroupScope
) -> list[str]:
    """Return the IDs of the resources that Azure must create before the given resource.

    Resources of the same kind are normally created in parallel. They are serialized where Azure
    needs it: a storage account accepts one change at a time, and a shared disk one new VM.
    """
    has_shared_disk = any(other.kind == "disk" for other in ordered_resources)
    is_serialized = resource.kind == "private endpoint" or has_shared_disk
    predecessors = ordered_resources[: ordered_resources.index(resource)]
    return [
        scope.format_resource_id(predecessor.kind, predecessor.name)
        for predecessor in predecessors
        if is_serialized or predecessor.kind != resource.kind
    ]


def convert_resource(
    resource: Resource,
    dependency_ids: list[str],
    expressions: Mapping[str, str],
    user_data_expressions: Mapping[str, str],
) -> Body:
    """Convert a desired resource into an entry of an ARM template.

    VMs and the data disk get a condition, so that redeploying the template leaves them untouched.
    """
    body = merge_objects(resource.create_only_body, resource.body)
    body = substitute_placeholders({"dependsOn": dependency_ids, **body}, expressions)
    if resource.kind == "disk":
        body["condition"] = f"[or(variables('isNew'), {COMPLETE_MODE_EXPRESSION})]"
    if resource.kind == "virtual machine":
        user_data = build_replace_expression("variables('firstBoot')", user_data_expressions)
        body["properties"]["osProfile"]["customData"] = f"[base64({user_data})]"
        is_requested = f"contains(parameters('newNodes'), '{resource.name}')"
        condition = f"[or(variables('isNew'), {is_requested}, {COMPLETE_MODE_EXPRESSION})]"
        body = {"condition": condition, **body}
    return build_template_entry(RESOURCE_TYPES[resource.kind], resource.name, body)


def build_template_entry(resource_type: str, name: str, body: Body) -> Body:
    """Return a request body with the type, API version and name that an ARM template requires."""
    api_version = get_api_version(resource_type)
    return {"type": resource_type, "apiVersion": api_version, "name": name, **body}


def build_placeholder_expressions(
    plan: Plan, scope: ResourceGroupScope, immutable: ImmutableSettings, placeholders: Placeholders
) -> dict[str, str]:
    """Map each placeholder string to the ARM expression that gives its value during deployment."""
    group_id = f"/subscriptions/{scope.subscription}/resourceGroups/{scope.group}"
    expressions = {
        group_id: "resourceGroup().id",
        f"{placeholders.format_site_url(immutable)}/": format_property_reference(
            "storage account", immutable.storage_account, "primaryEndpoints.web"
        ),
        placeholders.cluster_key: "trim(parameters('clusterKey'))",
    }
    for node in plan.nodes:
        expressions[placeholders.format_address(node.name, "public")] = format_property_reference(
            "public address", f"{node.name}PublicIp", "ipAddress"
        )
        expressions[placeholders.format_address(node.name, "private")] = format_property_reference(
            "network interface",
            f"{node.name}-nic",
            "ipConfigurations[0].properties.privateIPAddress",
        )
    return expressions


def format_property_reference(kind: str, name: str, property_path: str) -> str:
    """Return the ARM expression that reads a property of a deployed resource."""
    resource_type = RESOURCE_TYPES[kind]
    api_version = get_api_version(resource_type)
    return f"reference(resourceId('{resource_type}', '{name}'), '{api_version}').{property_path}"


def substitute_placeholders(value: Any, expressions: Mapping[str, str]) -> Any:
    """Return a copy of a JSON value in which strings with placeholders become ARM expressions."""
    if isinstance(value, Mapping):
        return {key: substitute_placeholders(item, expressions) for key, item in value.items()}
    if isinstance(value, list):
        return [substitute_placeholders(item, expressions) for item in value]
    if not isinstance(value, str):
        return value
    used_expressions = find_placeholders(value, expressions)
    if used_expressions:
        literal = "'" + value.replace("'", "''") + "'"
        return f"[{build_replace_expression(literal, used_expressions)}]"
    if value.startswith("[") and value.endswith("]"):
        # ARM evaluates any string in brackets, unless the opening bracket is doubled.
        return f"[{value}"
    return value


def find_placeholders(text: str, expressions: Mapping[str, str]) -> dict[str, str]:
    """Return the placeholders that occur in the text, each mapped to its ARM expression."""
    return {
        placeholder: expression
        for placeholder, expression in expressions.items()
        if placeholder in text
    }


def build_replace_expression(string_expression: str, expressions: Mapping[str, str]) -> str:
    """Wrap an ARM string expression in one `replace()` call for each placeholder."""
    for placeholder, expression in expressions.items():
        string_expression = f"replace({string_expression}, '{placeholder}', {expression})"
    return string_expression
