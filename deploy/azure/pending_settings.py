"""Ask Azure whether `azure up` has yet to apply a setting, for a computer that cannot be sure."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from deploy.azure.client import AzureClient
from deploy.azure.inventory import AzureCluster, inspect_resources
from deploy.azure.reconcile import Action, find_identity_steps, plan_resource_change
from deploy.azure.resources import LOAD_BALANCER_NAME
from deploy.cluster.plan import Plan, build_plan, is_url
from deploy.cluster.settings import Settings
from deploy.state_dir import get_state_dir

UNKNOWN_ADDRESS = "0.0.0.1/32"
"""Stands for the addresses that operators have looked up with a URL in `ssh_from`."""

OPERATOR_SOURCE_PATH = "FromOperator].sourceAddressPrefix"
"""Marks a change to the addresses in the operators' firewall rules, which only `ssh_from` sets."""


def compare_settings_with_azure(
    client: AzureClient, endpoints: Mapping[str, str], settings: Settings, saved: Mapping[str, Any]
) -> Iterator[tuple[str, bool]]:
    """Yield the name of each setting in `saved`, and whether Azure lacks its value in `settings`.

    Azure lacks a value that needs a change which the saved value would not need. Differences with
    other causes, such as this computer's address, therefore do not count. A setting is left out if
    Azure does not tell. Raise `CommandError` if Azure refuses to answer.
    """
    cluster = AzureCluster(
        client=client,
        plan=build_plan_without_lookups(settings),
        ssh_key="",
        state_dir=get_state_dir(settings.name),
        signing_key=Path(),
        setup={},
        storage_account_suffix="",
        last_endpoints=endpoints,
    )
    for kind in {resource.kind for resource in cluster.build_desired_resources().values()}:
        inspect_resources(cluster, kind)
    if f"load balancer {LOAD_BALANCER_NAME}" not in cluster.existing:
        return  # Azure's lists leave out what the caller may not read.
    changes = set(list_resource_changes(cluster))
    for name, value in saved.items():
        if name != "ssh_from" or not any(map(is_url, settings.ssh_from)):
            plan = build_plan_without_lookups(replace(settings, **{name: value}))
            caused = changes.difference(list_resource_changes(replace(cluster, plan=plan)))
            # With the saved value, a rule that has other addresses may not exist at all.
            yield name, any(name == "ssh_from" or OPERATOR_SOURCE_PATH not in c for c in caused)


def build_plan_without_lookups(settings: Settings) -> Plan:
    """Return a cluster's plan without asking for this computer's address.

    The plan has no network filter, because `azure up` does not always add one.
    """
    sources = (UNKNOWN_ADDRESS if is_url(source) else source for source in settings.ssh_from)
    return build_plan(
        replace(settings, ssh_from=tuple(dict.fromkeys(sources)), filters_network=False)
    )


def list_resource_changes(cluster: AzureCluster) -> Iterator[str]:
    """Yield a line for each thing that `azure up` would do to the cluster's resources."""
    for key, resource in cluster.build_desired_resources().items():
        change = plan_resource_change(resource, cluster.existing.get(key))
        if change.action != Action.LEAVE:
            yield from (f"{key}: {detail}" for detail in change.details or ("",))
    yield from find_identity_steps(cluster)
