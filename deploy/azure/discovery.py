"""Find the addresses of an existing cluster in Azure, without the settings that created it."""

import secrets

from deploy import CommandError
from deploy.azure.client import AzureClient
from deploy.azure.immutable_settings import resolve_immutable_settings
from deploy.azure.inventory import build_location_endpoints, has_owner_tag
from deploy.azure.resources import LOAD_BALANCER_IP_NAME, LOAD_BALANCER_NAME, Body
from deploy.cluster.plan import build_endpoints
from deploy.cluster.ports import Port
from deploy.cluster.settings import Settings


def discover_cluster(
    client: AzureClient, cluster_port: int, web_site: str
) -> tuple[dict[str, str], str]:
    """Return the content of a cluster's `endpoints.json`, and the cluster's region."""
    existing: dict[str, Body] = {}
    if has_owner_tag(client.get_group() or {}):
        for kind in ("load balancer", "public address", "storage account", "virtual machine"):
            resources = client.list_resources(kind)
            existing |= {f"{kind} {name}": body for name, body in resources.items()}
    balancer = existing.get(f"load balancer {LOAD_BALANCER_NAME}")
    if balancer is None:
        raise CommandError(
            f"Subscription {client.scope.subscription} has no cluster {client.scope.group} that"
            " `azure up` created. Select another subscription with --subscription. If you created"
            " the cluster in another way, add --load-balancer ADDRESS."
        )
    configuration = balancer["properties"]["frontendIPConfigurations"][0]["properties"]
    if "publicIPAddress" in configuration:
        frontend = "public"
        address = existing[f"public address {LOAD_BALANCER_IP_NAME}"]["properties"]["ipAddress"]
    else:
        frontend = "internal"
        address = configuration["privateIPAddress"]
    rules = [rule["properties"] for rule in balancer["properties"]["loadBalancingRules"]]
    ports = tuple(Port(rule["protocol"], rule["frontendPort"]) for rule in rules)
    settings = Settings(frontend=frontend, cluster_port=cluster_port)

    region = balancer["location"].lower()
    immutable = resolve_immutable_settings(region, secrets.token_hex(8), {}, existing, "")
    account = existing.get(f"storage account {immutable.storage_account}", {})
    endpoints = build_endpoints(settings, ports, address, web_site)
    return endpoints | build_location_endpoints(client, account, immutable), region
