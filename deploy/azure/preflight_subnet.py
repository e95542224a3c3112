"""Which subnets of others the nodes can be in."""

import ipaddress

from azure.core.exceptions import HttpResponseError

from deploy import CommandError
from deploy.azure.error_text import get_error_code
from deploy.azure.inventory import AzureCluster, find_missing_resources
from deploy.azure.resources import LOAD_BALANCER_NAME, PRIVATE_ENDPOINT_NICS, Body
from deploy.cluster.plan import Plan, assign_placeholder_addresses, build_peer_rules
from deploy.cluster.settings import SUBNET_ID_PATTERN


def validate_subnet(cluster: AzureCluster) -> None:
    """Refuse a subnet of others that the nodes can't be in, or that would go with the cluster.

    A network's machines are of its region and subscription; Azure says of any other network that
    it was not found (MicrosoftDocs/azure-docs issue 81734, Azure/azure-cli issue 13258).
    """
    match = SUBNET_ID_PATTERN.fullmatch(cluster.settings.subnet)
    if match is None:
        return
    setting, scope = f"subnet = {cluster.settings.subnet}", cluster.client.scope
    subscription, group, network, name = match.groups()
    if subscription.lower() != scope.subscription.lower():
        raise CommandError(
            f"{setting}: use one of the cluster's subscription, {scope.subscription}."
        )
    if group.lower() == scope.group.lower():
        raise CommandError(
            f"{setting}: it is in the cluster's own resource group, which `azure down` deletes: use"
            " one of another group, or leave `subnet` out."
        )
    try:
        found = cluster.client.get_virtual_network(group, network) or {}
    except HttpResponseError as error:
        if find_missing_resources(cluster) or get_error_code(error) != "AuthorizationFailed":
            raise
        return  # whoever made the nodes there has looked at it
    subnets = found.get("properties", {}).get("subnets", [])
    subnet = next((body for body in subnets if body["name"].lower() == name.lower()), None)
    if subnet is None:
        raise CommandError(f"{setting}: there is no such subnet.")
    if found["location"].lower() != cluster.settings.region:
        raise CommandError(
            f"{setting}: it is in {found['location']}, and the cluster in"
            f" {cluster.settings.region}: run `azure up --region {found['location']}`."
        )
    validate_free_addresses(cluster, subnet["properties"])
    validate_peer_routing(cluster.plan, subnet["properties"])


def validate_free_addresses(cluster: AzureCluster, subnet: Body) -> None:
    """Refuse a subnet that has fewer free addresses than are to be taken of it.

    Azure keeps the first four and the last one of each range. What has addresses of both families
    is listed once for each: there it is not known what is free.
    """
    prefixes = subnet.get("addressPrefixes") or [subnet.get("addressPrefix", "::/0")]
    ranges = [ipaddress.ip_network(text) for text in prefixes]
    if any(of_range.version == 6 for of_range in ranges):
        return
    used = len(subnet.get("ipConfigurations") or [])
    room = sum(of_range.num_addresses - 5 for of_range in ranges)
    free = max(0, room - used)
    of_balancer = (
        [f"load balancer {LOAD_BALANCER_NAME}"] if cluster.settings.frontend == "internal" else []
    )
    of_nodes = [f"network interface {node.name}-nic" for node in cluster.plan.nodes]
    of_endpoints = [f"private endpoint {part}" for part in PRIVATE_ENDPOINT_NICS]
    needed = len(
        find_missing_resources(cluster).intersection([*of_nodes, *of_balancer, *of_endpoints])
    )
    if needed > free:
        raise CommandError(
            f"subnet = {cluster.settings.subnet}: it has {free} free addresses, and the cluster"
            f" needs {needed} more: use a larger one."
        )


def validate_peer_routing(plan: Plan, subnet: Body) -> None:
    """Refuse a subnet where nodes would ask each other from an address that none of them lets in.

    A NAT gateway wins over a machine's own public address:
    https://learn.microsoft.com/azure/virtual-network/ip-services/default-outbound-access, and
    https://www.simonpainter.com/egress-ip-decision-tree has tried it.
    """
    if subnet.get("natGateway") and build_peer_rules(assign_placeholder_addresses(plan)):
        gateway = subnet["natGateway"]["id"].rsplit("/", 1)[-1]
        raise CommandError(
            f"subnet = {plan.settings.subnet}: what the nodes ask each other would come from"
            f" its NAT gateway {gateway}, not from their own public addresses:"
            " run `azure up --peer-address private`."
        )
