"""The cluster of `azure up` as an ARM template, for a pipeline.

`azure up` then only has to sign and upload the release. Values that only Azure knows are words in
the plan, such as `node1.public`. Expressions replace them when the template is deployed.
"""

from collections.abc import Mapping
from functools import reduce
from typing import Any

from deploy.azure.diff import merge_desired
from deploy.azure.disk import add_shared_disk
from deploy.azure.immutable_settings import ImmutableSettings
from deploy.azure.inventory import PLACEHOLDER_KEY, build_settings_tags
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
from deploy.cluster.setup_files import read_setup_files
from deploy.cluster.traffic_manager import ARM_TEMPLATE_SCHEMA
from deploy.state_dir import compute_key_fingerprint

TEMPLATE_PARAMETERS = {
    "clusterKey": {"type": "securestring", "minLength": 64, "maxLength": 66},  # with a line end
    "newNodes": {"type": "array", "defaultValue": []},  # whose machines were deleted
}

EXISTING_TAGS_EXPRESSION = (
    "if(contains(resourceGroup(), 'tags'), resourceGroup().tags, createObject())"
)

COMPLETE_MODE_EXPRESSION = "equals(toLower(deployment().properties.mode), 'complete')"
"""This mode deletes what a template leaves out, also machines."""

GROUP_TAGS_EXPRESSION = (
    f"[union({EXISTING_TAGS_EXPRESSION}, variables('groupTags'),"
    f" if(variables('isNew'), createObject(), createObject('key', resourceGroup().tags.key)))]"
)
"""A key that was rotated since stays."""


def build_arm_template(
    wanted: Plan, kept: ImmutableSettings, ssh_key: str, signers: str, key: str
) -> Body:
    """The template of a plan; the cluster's key is not in it."""
    scope = ResourceGroupScope("here", wanted.settings.name)
    plan = assign_addresses(
        wanted,
        {node.name: f"{node.name}.public" for node in wanted.nodes},
        {node.name: f"{node.name}.private" for node in wanted.nodes},
    )
    document = render_user_data(
        plan.nodes[0].name,
        build_nodes_info(plan, scope.subscription),
        plan.settings,
        bootstrap_url=f"{plan.web_server_url or format_site_url_placeholder(kept)}/bootstrap",
        cluster_key=PLACEHOLDER_KEY,
        allowed_signers=signers,
        setup=read_setup_files(plan.settings.setup),
    )
    tags = {
        **dict(plan.tags),
        **OWNER_TAG,
        **build_settings_tags(plan),
        "key": compute_key_fingerprint(key),
    }
    return {
        "$schema": ARM_TEMPLATE_SCHEMA,
        "contentVersion": "1.0.0.0",
        "parameters": TEMPLATE_PARAMETERS,
        "variables": {
            "firstBoot": document,
            "groupTags": substitute_placeholders(tags, {}),
            # The group gets this tag last, once all machines are there.
            "isNew": f"[not(contains({EXISTING_TAGS_EXPRESSION}, 'key'))]",
        },
        "resources": build_template_resources(plan, scope, kept, ssh_key, document),
    }


def build_template_resources(
    plan: Plan, scope: ResourceGroupScope, kept: ImmutableSettings, ssh_key: str, document: str
) -> list[Body]:
    """All that `azure up` makes but the group and the web site's files."""
    every = add_shared_disk(build_resources(plan, scope, kept, ssh_key), plan, scope, {})
    every.sort(key=lambda resource: [*RESOURCE_TYPES].index(resource.kind))
    known = build_placeholder_expressions(plan, scope, kept)
    ids = {
        resource.key: scope.format_resource_id(resource.kind, resource.name) for resource in every
    }
    machines = [key for key in ids if key.startswith("virtual machine ")]
    inside = find_placeholders(document, known)
    made = [
        convert_resource(one, list_dependency_ids(one, every, scope), known, inside)
        for one in every
    ]
    if not plan.web_server_url:
        changes = [ids[key] for key in ids if key.startswith(STORAGE_MODIFYING_KINDS)]
        site = substitute_placeholders({"dependsOn": changes}, known)
        kind = f"{RESOURCE_TYPES['storage account']}/blobServices"
        made.append(
            build_template_entry(
                kind, f"{kept.storage_account}/default", site | STATIC_WEBSITE_BODY
            )
        )
    after = substitute_placeholders({"dependsOn": [ids[key] for key in machines]}, known)
    tags = {**after, "properties": {"tags": GROUP_TAGS_EXPRESSION}}
    return [*made, build_template_entry("Microsoft.Resources/tags", "default", tags)]


def list_dependency_ids(
    resource: Resource, every: list[Resource], scope: ResourceGroupScope
) -> list[str]:
    """The ids of what is made before: all of earlier kinds.

    A storage account takes one change at a time, and a shared disk one machine.
    """
    is_alone = resource.kind == "private endpoint" or any(one.kind == "disk" for one in every)
    earlier = every[: every.index(resource)]
    return [
        scope.format_resource_id(one.kind, one.name)
        for one in earlier
        if is_alone or one.kind != resource.kind
    ]


def convert_resource(
    resource: Resource, needs: list[str], known: Mapping[str, str], inside: Mapping[str, str]
) -> Body:
    """A resource with what it needs. Machines come last, and once they are there, they stay.

    `inside`: the expressions for their first-boot document.
    """
    body = merge_desired(resource.create_only_body, resource.body)
    body = substitute_placeholders({"dependsOn": needs, **body}, known)
    if resource.kind == "disk":  # a service's data
        body["condition"] = f"[or(variables('isNew'), {COMPLETE_MODE_EXPRESSION})]"
    if resource.kind == "virtual machine":
        own = f"replace(variables('firstBoot'), 'hostname: node1', 'hostname: {resource.name}')"
        body["properties"]["osProfile"]["customData"] = (
            f"[base64({build_replace_expression(own, inside)})]"
        )
        is_asked = f"contains(parameters('newNodes'), '{resource.name}')"
        body = {
            "condition": f"[or(variables('isNew'), {is_asked}, {COMPLETE_MODE_EXPRESSION})]",
            **body,
        }
    return build_template_entry(RESOURCE_TYPES[resource.kind], resource.name, body)


def build_template_entry(kind: str, name: str, body: Body) -> Body:
    """A resource as a template has it."""
    return {"type": kind, "apiVersion": get_api_version(kind), "name": name, **body}


def format_site_url_placeholder(kept: ImmutableSettings) -> str:
    """Stands for the web site's address, and is as long as any."""
    return f"https://{kept.storage_account}.z99.web.core.windows.net"


def build_placeholder_expressions(
    plan: Plan, scope: ResourceGroupScope, kept: ImmutableSettings
) -> dict[str, str]:
    """An expression for each word that stands for what Azure knows."""
    inside = "ipConfigurations[0].properties.privateIPAddress"
    known = {
        f"/subscriptions/{scope.subscription}/resourceGroups/{scope.group}": "resourceGroup().id",
        f"{format_site_url_placeholder(kept)}/": format_property_reference(
            "storage account", kept.storage_account, "primaryEndpoints.web"
        ),
        PLACEHOLDER_KEY: "trim(parameters('clusterKey'))",
    }
    for name in (node.name for node in plan.nodes):
        known[f"{name}.public"] = format_property_reference(
            "public address", f"{name}PublicIp", "ipAddress"
        )
        known[f"{name}.private"] = format_property_reference(
            "network interface", f"{name}-nic", inside
        )
    return known


def format_property_reference(kind: str, name: str, what: str) -> str:
    """The expression for a property of a resource that is there."""
    version = get_api_version(RESOURCE_TYPES[kind])
    return f"reference(resourceId('{RESOURCE_TYPES[kind]}', '{name}'), '{version}').{what}"


def substitute_placeholders(value: Any, known: Mapping[str, str]) -> Any:
    """The same with an expression for each text that has such a word in it."""
    if isinstance(value, Mapping):
        return {key: substitute_placeholders(inner, known) for key, inner in value.items()}
    if isinstance(value, list):
        return [substitute_placeholders(inner, known) for inner in value]
    if not isinstance(value, str):
        return value
    if words := find_placeholders(value, known):
        return "[" + build_replace_expression("'" + value.replace("'", "''") + "'", words) + "]"
    is_like_one = value.startswith("[") and value.endswith("]")
    return f"[{value}" if is_like_one else value  # or it would be an expression


def find_placeholders(text: str, known: Mapping[str, str]) -> dict[str, str]:
    """The words that a text has, with their expressions."""
    return {word: expression for word, expression in known.items() if word in text}


def build_replace_expression(text: str, known: Mapping[str, str]) -> str:
    """The expression for a text with its words replaced."""
    return reduce(lambda done, word: f"replace({done}, '{word}', {known[word]})", known, text)
