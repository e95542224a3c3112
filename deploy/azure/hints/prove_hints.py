"""Suggest what to change before the next `azure prove`, if a policy or a lack of capacity stops it.

Each run has a new resource group, and takes only a few settings. The hints of `azure up` would name
a group that is about to be deleted, and options that `azure prove` does not have.
"""

from functools import partial

from deploy.azure.capacity import (
    QUOTA_INCREASE_HINT,
    Proposal,
    fetch_retry_capacity,
    format_size_hint,
    propose_region,
    propose_size,
)
from deploy.azure.hints.policy_hints import (
    TAG_FIELD_PATTERN,
    VM_SIZE_FIELD,
    Fix,
    find_region_fix,
    find_size_fix,
    find_tag_fix,
)
from deploy.azure.inventory import AzureCluster
from deploy.azure.policy import Violation, format_exemption_hint


def register_prove_hints(cluster: AzureCluster) -> None:
    """Replace the Azure client's callbacks for error hints with those for `azure prove`."""
    cluster.client.suggest_policy_fix = partial(suggest_policy_fix, cluster)
    cluster.client.hint_providers = {
        "region": lambda _message: suggest_region(cluster),
        "size": lambda _message: suggest_size(cluster),
    }


def suggest_region(cluster: AzureCluster) -> str:
    """Return a hint to run the test in another region."""
    if proposal := propose_region(cluster):
        return proposal.format_hint()
    return "Choose another region that has three availability zones, and give it with --region."


def suggest_size(cluster: AzureCluster) -> str:
    """Return a hint to run the test with another VM size, with more quota or in another region."""
    capacity = fetch_retry_capacity(cluster)
    if proposal := propose_size(capacity):
        return format_size_hint(capacity, proposal)
    if capacity.lacks_only_quota():
        return QUOTA_INCREASE_HINT
    return suggest_region(cluster)


def find_fix(cluster: AzureCluster, violation: Violation, step_name: str) -> Fix | None:
    """Return the tag, VM size or region that satisfies a policy, or None."""
    field = violation.tested_field or ""
    if tag := TAG_FIELD_PATTERN.fullmatch(field):
        return find_tag_fix(cluster, violation, name="".join(tag.groups("")))
    if field.lower() == VM_SIZE_FIELD:
        return find_size_fix(cluster, violation, step_name)
    if field.lower() == "location":
        return find_region_fix(cluster, violation, step_name)
    return None


def suggest_policy_fix(cluster: AzureCluster, violations: list[Violation], step_name: str) -> str:
    """Return a hint that deals with every policy that denied a step."""
    lines = []
    options = []
    size_note = ""
    unfixed = []
    for violation in violations:
        fix = find_fix(cluster, violation, step_name)
        if fix is None:
            unfixed.append(violation)
            continue
        for option, value in fix.options:
            if option != "--tags":
                options += [option, value]
                size_note = fix.note or size_note
                continue
            name, _, text = value.partition("=")
            lines.append(
                f'Add the tag to cluster.toml, as in tags = {{ "{name}" = "{text}" }}, and try'
                f" again. {fix.note}".rstrip()
            )
    if unfixed:
        lines.append(format_exemption_hint(cluster.client.scope, unfixed))
    if options:
        lines.append(Proposal(options, size_note).format_hint())
    return "\n".join(lines)
