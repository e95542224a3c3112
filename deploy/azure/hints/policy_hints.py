"""Suggest settings that satisfy the Azure Policies which denied a step of `azure up`.

A suggestion depends on the field that the policy tested. If no setting is known to satisfy a
policy, the hint is to ask for an exemption. No hint deletes a VM or a disk.
"""

import re
from functools import partial
from typing import NamedTuple

from deploy import CommandError
from deploy.azure.capacity import (
    Proposal,
    fetch_retry_capacity,
    format_capacity_hint,
    format_region_hint,
    format_restart_step,
    propose_region,
    propose_size,
)
from deploy.azure.hints.error_hints import list_tried_values
from deploy.azure.inventory import AzureCluster
from deploy.azure.policy import Violation, format_exemption_hint
from deploy.cluster.plan import parse_tag
from deploy.util.quoting import join_arguments

TAG_FIELD_PATTERN = re.compile(r"tags(?:\.(.+)|\['(.+)'\]|\[(.+)\])", re.IGNORECASE)
"""Matches the three spellings of a tag in a policy: tags.Name, tags['Name'] and tags[Name]."""

# Azure ignores the letter case of field names, so these are in lowercase.
VM_SIZE_FIELD = "microsoft.compute/virtualmachines/sku.name"
NIC_ADDRESS_FIELD = "microsoft.network/networkinterfaces/ipconfigurations[*].publicipaddress"
PRIVATE_STORAGE_VALUES = {
    "microsoft.storage/storageaccounts/publicnetworkaccess": "disabled",
    "microsoft.storage/storageaccounts/networkacls.defaultaction": "deny",
}
"""The values that `web_site = "private"` gives to the fields of a storage account."""

SUBNET_PLACEHOLDER = "ID"
MAX_LISTED_VALUES = 20


class Fix(NamedTuple):
    """The options of `azure up` that satisfy a policy."""

    options: tuple[tuple[str, str], ...]
    note: str = ""
    # This is true if the options conflict with resources that have already been created.
    needs_restart: bool = False


def register_hint_providers(cluster: AzureCluster) -> None:
    """Give the Azure client the callbacks that suggest other settings in error hints."""
    cluster.client.suggest_policy_fix = partial(suggest_policy_fix, cluster)
    cluster.client.hint_providers = {
        "region": lambda _message: format_region_hint(cluster),
        "size": lambda _message: format_capacity_hint(fetch_retry_capacity(cluster)),
    }


def suggest_policy_fix(cluster: AzureCluster, violations: list[Violation], step_name: str) -> str:
    """Return a hint that deals with every policy that denied a step, by options or an exemption."""
    fixes = {violation: find_fix(cluster, violation, step_name) for violation in violations}
    needs_restart = any(fix.needs_restart for fix in fixes.values() if fix)
    # Exemptions are deleted with the resource group, so it is kept if it has or needs one.
    if needs_restart and (None in fixes.values() or cluster.client.has_policy_exemptions()):
        fixes = {key: None if fix and fix.needs_restart else fix for key, fix in fixes.items()}

    usable_fixes = [fix for fix in fixes.values() if fix]
    unfixed = [violation for violation, fix in fixes.items() if not fix]
    if unfixed and step_name == cluster.group_step_name and cluster.group is None:
        return format_denied_group_hint(cluster, unfixed)
    if not unfixed:
        return format_fixes(cluster, usable_fixes)
    hint = format_exemption_hint(cluster.client.scope, unfixed)
    if usable_fixes:
        return f"{hint}\n{format_fixes(cluster, usable_fixes)}"
    if cluster.client.may_hold_machines_or_disks():
        return hint
    return (
        f"{hint} Or run `$ azure down --name {cluster.settings.name}`, as the cluster has no VMs or"
        " disks yet. Then add what the policy requires to the output of `azure template`, and"
        " deploy that."
    )


def format_denied_group_hint(cluster: AzureCluster, violations: list[Violation]) -> str:
    """Return the hint for a resource group that was denied, and so cannot hold an exemption."""
    names = " and ".join(f'"{violation.name}"' for violation in violations)
    return (
        f"The policy {names} denies the resource group itself. Ask the policy's owner to create an"
        " empty resource group for the cluster. Then run `$ azure up --adopt`, and add --name if"
        f" that group is not called {cluster.settings.name}."
    )


def format_fixes(cluster: AzureCluster, fixes: list[Fix]) -> str:
    """Return the steps that apply several fixes with a single `azure up`."""
    options = list(dict.fromkeys(option for fix in fixes for option in fix.options))
    sets_tags = any(name == "--tags" for name, _ in options)
    if sets_tags and not list_tried_values("--tags"):
        # The option replaces the tags from the settings file, so those have to be repeated.
        new_names = {value.partition("=")[0].lower() for name, value in options if name == "--tags"}
        options += [
            ("--tags", f"{name}={value}")
            for name, value in cluster.plan.tags
            if name.lower() not in new_names
        ]
    steps = []
    if any(fix.needs_restart for fix in fixes):
        steps.append(format_restart_step(cluster))
    if ("--subnet", SUBNET_PLACEHOLDER) in options:
        steps.append(
            'Run `az network vnet list --query "[].subnets[].id" --output tsv --subscription'
            f" {cluster.client.scope.subscription}`, and choose the {SUBNET_PLACEHOLDER} of a"
            " subnet that reaches the Internet."
        )
    arguments = " ".join(map(join_arguments, options))
    steps.append(f"{'Then run' if steps else 'Run'} `$ azure up {arguments}`.")
    steps.extend(dict.fromkeys(fix.note for fix in fixes if fix.note))
    return " ".join(steps)


def find_fix(cluster: AzureCluster, violation: Violation, step_name: str) -> Fix | None:
    """Return the options that satisfy a policy, or None if only an exemption is known to help."""
    field = violation.tested_field or ""
    if field.lower() == VM_SIZE_FIELD:
        return find_size_fix(cluster, violation, step_name)
    resource_key = step_name.removeprefix("identity of ")
    if resource_key.startswith("virtual machine ") and resource_key in cluster.existing:
        return None  # `azure up` does not update the tags of a VM.
    tag = TAG_FIELD_PATTERN.fullmatch(field)
    if tag:
        return find_tag_fix(cluster, violation, name="".join(tag.groups("")))
    if not field or cluster.client.may_hold_machines_or_disks():
        return None  # The remaining fixes change settings that are fixed once a VM exists.
    if field.lower() == "location":
        return find_region_fix(cluster, violation, step_name)
    return find_network_fix(cluster, violation, step_name)


def make_fix(proposal: Proposal | None, *, needs_restart: bool = False) -> Fix | None:
    """Convert the proposal of a VM size or a region into a `Fix`, if there is one."""
    if not proposal:
        return None
    argv = proposal.options
    return Fix(tuple(zip(argv[::2], argv[1::2], strict=True)), proposal.note, needs_restart)


def find_tag_fix(cluster: AzureCluster, violation: Violation, name: str) -> Fix | None:
    """Return the `--tags` option that a tag policy demands, or None if no value would pass."""
    values = violation.allowed_values
    current_values = {key.lower(): value for key, value in cluster.plan.tags}
    current_value = current_values.get(name.lower())
    is_missing = any(test.demands_any_value for test in violation.field_conditions)
    if values and current_value not in values:
        value = values[0]
        listing = ", ".join(values[:MAX_LISTED_VALUES])
        note = f"Allowed values of the tag {name}: {listing}." if len(values) > 1 else ""
    elif is_missing and current_value is None:
        value = "VALUE"
        note = "Replace VALUE with the value for your tag."
    else:
        return None
    tag = f"{name}={value}"
    try:
        parse_tag(tag)
    except CommandError:
        return None  # This tool reserves some tag names for itself.
    # A backtick would end the command in the message.
    return None if "`" in tag else Fix((("--tags", tag),), note)


def find_size_fix(cluster: AzureCluster, violation: Violation, step_name: str) -> Fix | None:
    """Return the options for an allowed VM size that fits, or None. A running VM is not resized."""
    capacity = fetch_retry_capacity(cluster)
    is_pending = any(step_name == f"virtual machine {node.name}" for node in capacity.nodes)
    allowed_sizes = [name.lower() for name in violation.allowed_values]
    if not is_pending or not allowed_sizes:
        return None
    return make_fix(propose_size(capacity, allowed_sizes))


def find_region_fix(cluster: AzureCluster, violation: Violation, step_name: str) -> Fix | None:
    """Return the options for an allowed region in which the cluster fits, or None."""
    regions = [name.replace(" ", "").lower() for name in violation.allowed_values]
    regions = [name for name in regions if name != "global"]
    is_existing_group = step_name == cluster.group_step_name and cluster.group is not None
    if not regions or is_existing_group:
        return None
    return make_fix(propose_region(cluster, regions), needs_restart=bool(cluster.existing))


def find_network_fix(cluster: AzureCluster, violation: Violation, step_name: str) -> Fix | None:
    """Return the options for a policy against public addresses or public storage, or None."""
    settings = cluster.settings
    field = (violation.tested_field or "").lower()
    allowed_values = [value.lower() for value in violation.allowed_values]
    subnet_options = [] if settings.subnet else [("--subnet", SUBNET_PLACEHOLDER)]
    note = "Run the command from a computer inside the cluster's virtual network."

    if PRIVATE_STORAGE_VALUES.get(field) in allowed_values and settings.web_site == "public":
        options = [("--web-site", "private"), *subnet_options]
        return Fix(tuple(options), note, needs_restart=bool(subnet_options))

    options = [("--public-ips", "false")]
    if settings.public_ips:
        options.append(("--ssh-from", "10.0.0.0/8"))
        note += " Replace 10.0.0.0/8 with the address range from which you connect by SSH."
    if field == "type" and step_name.startswith("public address "):
        options += [("--frontend", "internal"), *subnet_options]
    elif not field.startswith(NIC_ADDRESS_FIELD) or not settings.public_ips:
        return None
    return Fix(tuple(options), note, needs_restart=bool(cluster.existing))
