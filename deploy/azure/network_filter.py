"""Decide whether `http_from` also restricts the virtual network of an internal load balancer.

A cluster that runs without that rule may have clients which `http_from` does not list. It gets the
rule only if the operator agrees.
"""

from dataclasses import replace

from deploy.azure.deployed_values import has_network_filter, list_node_resources
from deploy.azure.inventory import AzureCluster
from deploy.cluster.client_filter import is_placeholder
from deploy.cluster.plan import Plan, build_firewall_rules

MISSING_FILTER_NOTICE = (
    "`http_from` does not yet restrict the virtual network and its peered networks. To deny all"
    " other addresses, list all your clients in `http_from`, and run `azure up` at a terminal"
    " without --yes."
)
FILTER_QUESTION = (
    "Today, the whole virtual network and its peered networks can connect to your service. Admit"
    " only the addresses in `http_from` ({}) from now on?"
)


def omit_network_filter(plan: Plan) -> Plan:
    """Return the plan without the rules that deny the rest of the virtual network."""
    settings = replace(plan.settings, filters_network=False)
    firewall = build_firewall_rules(settings, plan.ports, plan.network)
    return replace(plan, settings=settings, firewall=firewall)


def plan_network_filter(cluster: AzureCluster, *, is_approved: bool) -> None:
    """Take the rules out of the plan if existing firewalls lack them, unless `is_approved`."""
    if is_approved or not has_filter_rules(cluster.plan):
        return
    if list_node_resources(cluster, "firewall {}-nsg") and not has_network_filter(cluster):
        cluster.plan = omit_network_filter(cluster.plan)
        cluster.setting_messages.append(MISSING_FILTER_NOTICE)


def has_filter_rules(plan: Plan) -> bool:
    """Return whether a plan has rules that deny the rest of the virtual network."""
    return plan.firewall != omit_network_filter(plan).firewall


def can_add_network_filter(cluster: AzureCluster) -> bool:
    """Return whether to ask the operator for the rules that `plan_network_filter` has left out."""
    settings = cluster.settings
    return not settings.filters_network and not is_placeholder(settings.http_from)
