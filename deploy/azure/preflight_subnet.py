"""Check that an existing subnet, named by the `subnet` setting, can host the cluster."""

import ipaddress

from azure.core.exceptions import HttpResponseError

from deploy import CommandError
from deploy.azure.error_text import get_error_code
from deploy.azure.inventory import AzureCluster, find_missing_resources
from deploy.azure.resources import LOAD_BALANCER_NAME, PRIVATE_ENDPOINT_NICS, Body
from deploy.cluster.azure_limits import validate_subnet_group
from deploy.cluster.plan import Plan, assign_placeholder_addresses, build_peer_rules
from deploy.cluster.settings import SUBNET_ID_PATTERN

RESERVED_ADDRESS_COUNT = 5
"""Azure reserves the first four addresses and the last address of each range."""


def validate_subnet(cluster: AzureCluster) -> None:
    """Raise `CommandError` if the `subnet` setting names a subnet that the cluster cannot use.

    A VM must be in the region and subscription of its network. Azure's own error merely says that
    the network was not found (MicrosoftDocs/azure-docs issue 81734, Azure/azure-cli issue 13258).
    """
    match = SUBNET_ID_PATTERN.fullmatch(cluster.settings.subnet)
    if match is None:
        return
    setting = f"subnet = {cluster.settings.subnet}"
    scope = cluster.client.scope
    subscription, group, network_name, subnet_name = match.groups()
    if subscription.lower() != scope.subscription.lower():
        raise CommandError(
            f"{setting}: the subnet is in another subscription. Use a subnet in the cluster's"
            f" subscription, {scope.subscription}."
        )
    validate_subnet_group(cluster.plan)
    try:
        network = cluster.client.get_virtual_network(group, network_name) or {}
    except HttpResponseError as error:
        if find_missing_resources(cluster) or get_error_code(error) != "AuthorizationFailed":
            raise
        # Nothing needs to be created, and the subnet was checked when the cluster was deployed.
        return
    subnets = network.get("properties", {}).get("subnets", [])
    subnet = next((body for body in subnets if body["name"].lower() == subnet_name.lower()), None)
    if subnet is None:
        raise CommandError(f"{setting}: there is no such subnet. Check the names in the ID.")
    if network["location"].lower() != cluster.settings.region:
        raise CommandError(
            f"{setting}: the subnet is in {network['location']}, but the cluster's region is"
            f" {cluster.settings.region}. To use the subnet's region, run `$ azure up --region"
            f" {network['location']}`."
        )
    validate_free_addresses(cluster, subnet["properties"])
    validate_peer_routing(cluster.plan, subnet["properties"])


def validate_free_addresses(cluster: AzureCluster, subnet: Body) -> None:
    """Raise `CommandError` if a subnet has too few free addresses for the resources to create."""
    prefixes = subnet.get("addressPrefixes") or [subnet.get("addressPrefix", "::/0")]
    ranges = [ipaddress.ip_network(prefix) for prefix in prefixes]
    if any(address_range.version == 6 for address_range in ranges):
        # Azure lists a dual-stack interface once per IP version, so the usage cannot be counted.
        return
    usable = sum(address_range.num_addresses - RESERVED_ADDRESS_COUNT for address_range in ranges)
    used = len(subnet.get("ipConfigurations") or [])
    free = max(0, usable - used)

    consumers = [f"network interface {node.name}-nic" for node in cluster.plan.nodes]
    consumers += [f"private endpoint {service}" for service in PRIVATE_ENDPOINT_NICS]
    if cluster.settings.frontend == "internal":
        consumers.append(f"load balancer {LOAD_BALANCER_NAME}")
    needed = len(find_missing_resources(cluster).intersection(consumers))
    if needed > free:
        raise CommandError(
            f"subnet = {cluster.settings.subnet}: the subnet has {free} free addresses, but the"
            f" cluster needs {needed}. Use a larger subnet."
        )


def validate_peer_routing(plan: Plan, subnet: Body) -> None:
    """Raise `CommandError` if the subnet's NAT gateway would get traffic between nodes blocked.

    The firewall admits peers by their public IP addresses, but a NAT gateway takes precedence over
    a VM's own address for outbound traffic. See
    https://learn.microsoft.com/azure/virtual-network/ip-services/default-outbound-access, and the
    experiment at https://www.simonpainter.com/egress-ip-decision-tree.
    """
    if subnet.get("natGateway") and build_peer_rules(assign_placeholder_addresses(plan)):
        gateway = subnet["natGateway"]["id"].rsplit("/", 1)[-1]
        raise CommandError(
            f"subnet = {plan.settings.subnet}: the nodes cannot reach each other by public"
            f" address, because the subnet has the NAT gateway {gateway}. To use private"
            " addresses, run `$ azure up --peer-address private`."
        )
