"""Read from a cluster's Azure resources the values of the settings that `azure up` can change."""

from collections.abc import Iterator
from typing import Any

from agent.config.identity import SHARED_DISK_NAME
from deploy.azure.diff import PLURAL_KEYS, is_managed_rule
from deploy.azure.inventory import AzureCluster
from deploy.azure.node_systems import get_vm_image
from deploy.azure.resources import LOAD_BALANCER_NAME, Body, has_identity
from deploy.cluster.plan import CLIENT_RULE_NAMES, NETWORK_FILTER_RULE_NAMES
from deploy.cluster.ports import Port, format_ports
from deploy.cluster.settings import split_tag


def read_deployed_values(cluster: AzureCluster) -> dict[str, Any]:
    """Return the values by setting name. A setting is absent if no resource shows it."""
    values = read_firewall_values(cluster) | read_balancer_values(cluster) | read_vm_values(cluster)
    return read_saved_values(cluster) | values


def list_node_resources(cluster: AzureCluster, key_format: str) -> list[Body]:
    """Return one kind of resource for each node that has it, given a key like `firewall {}-nsg`."""
    keys = (key_format.format(node.name) for node in cluster.plan.nodes)
    return [cluster.existing[key] for key in keys if key in cluster.existing]


def iter_firewall_rules(cluster: AzureCluster) -> Iterator[tuple[str, Body]]:
    """Yield the name and the properties of each rule in the nodes' firewalls."""
    for firewall in list_node_resources(cluster, "firewall {}-nsg"):
        for rule in firewall["properties"].get("securityRules") or []:
            yield rule["name"], rule["properties"]


def read_rule_values(cluster: AzureCluster, names: frozenset[str], key: str) -> tuple[str, ...]:
    """Return the sources or ports of the named firewall rules, given the singular key."""
    values = [
        value
        for name, rule in iter_firewall_rules(cluster)
        if name in names
        for value in rule.get(PLURAL_KEYS[key]) or [rule[key]]
    ]
    return tuple(dict.fromkeys(values))


def read_firewall_values(cluster: AzureCluster) -> dict[str, Any]:
    """Return `http_from` and `ssh_from`."""
    values = {}
    clients = read_rule_values(cluster, CLIENT_RULE_NAMES, "sourceAddressPrefix")
    # Without `http_from`, the firewalls of an internal load balancer have no rule for clients.
    has_firewall = bool(list_node_resources(cluster, "firewall {}-nsg"))
    if clients or (has_firewall and cluster.settings.frontend == "internal"):
        values["http_from"] = clients
    ssh_rules = frozenset({"AllowSshFromOperator"})
    operators = read_rule_values(cluster, ssh_rules, "sourceAddressPrefix")
    saved = cluster.state_dir.read_deployed_settings().get("ssh_from", ())
    if not set(saved).isdisjoint(operators):
        values["ssh_from"] = saved
    # A single address may be one that the default has looked up.
    elif not all(source.endswith("/32") for source in operators):
        values["ssh_from"] = operators
    return values


def has_network_filter(cluster: AzureCluster) -> bool:
    """Return whether the firewalls keep the rest of the virtual network from the clients' ports."""
    client_ports = read_rule_values(cluster, CLIENT_RULE_NAMES, "destinationPortRange")
    own_port = read_rule_values(cluster, frozenset({"DenyHttpFromOthers"}), "destinationPortRange")
    has_rule = any(name in NETWORK_FILTER_RULE_NAMES for name, _ in iter_firewall_rules(cluster))
    return has_rule or not set(own_port).isdisjoint(client_ports)


def read_balancer_values(cluster: AzureCluster) -> dict[str, Any]:
    """Return `ports`, `idle_minutes` and `tcp_reset`."""
    balancer = cluster.existing.get(f"load balancer {LOAD_BALANCER_NAME}", {})
    all_rules = balancer.get("properties", {}).get("loadBalancingRules") or []
    rules = [rule["properties"] for rule in all_rules if is_managed_rule(rule)]
    values: dict[str, Any] = {}
    if rules:
        ports = (Port(rule["protocol"].title(), rule["frontendPort"]) for rule in rules)
        values["ports"] = tuple(format_ports(ports).split(", "))
    if tcp_rule := next((rule for rule in rules if rule["protocol"].title() != "Udp"), None):
        values["idle_minutes"] = tcp_rule["idleTimeoutInMinutes"]
        values["tcp_reset"] = bool(tcp_rule.get("enableTcpReset"))
    return values


def read_vm_values(cluster: AzureCluster) -> dict[str, Any]:
    """Return `image`, `size` and `disk_gib`."""
    vms = list_node_resources(cluster, "virtual machine {}")
    if not vms:
        return {}
    settings = cluster.settings
    images = [get_vm_image(vm) for vm in vms]
    other_images = (image for image in images if image.lower() != settings.image.lower())
    values: dict[str, Any] = {"image": next(other_images, images[0]), "disk_gib": 0}
    # The last node may be a witness, and another may have been resized by hand.
    sizes = [
        vm["properties"]["hardwareProfile"]["vmSize"]
        for vm in vms
        if vm["name"] != cluster.plan.nodes[-1].name
    ]
    if sizes and settings.size not in sizes:
        values["size"] = sizes[0]
    for vm in vms:
        for disk in vm["properties"]["storageProfile"].get("dataDisks") or []:
            if str(disk.get("name")).lower() == SHARED_DISK_NAME:
                # Azure omits the size while the VM is deallocated.
                saved_size = cluster.state_dir.read_settings().get("disk_gib")
                values["disk_gib"] = disk.get("diskSizeGB") or saved_size or values["disk_gib"]
    return values


def read_saved_values(cluster: AzureCluster) -> dict[str, Any]:
    """Return the values that this computer has deployed, and that the resources still confirm.

    The resources alone do not show these settings, because a policy or a person can also add a tag
    or an identity, resize a VM, or close the storage account.
    """
    saved = cluster.state_dir.read_deployed_settings()
    vms = list_node_resources(cluster, "virtual machine {}")
    group_tags = (cluster.group or {}).get("tags") or {}
    values: dict[str, Any] = {n: saved[n] for n in ("ssh_key", "disk_gib") if n in saved}
    values["tags"] = tuple(tag for tag in saved.get("tags", ()) if split_tag(tag)[0] in group_tags)
    identity = saved.get("managed_identity", "")
    if not vms or any(has_identity(vm, identity) for vm in vms):
        values["managed_identity"] = identity
    witness_size = saved.get("witness_size", "")
    if not vms or any(vm["properties"]["hardwareProfile"]["vmSize"] == witness_size for vm in vms):
        values["witness_size"] = witness_size
    if not vms and "size" in saved:
        values["size"] = saved["size"]
    account = (cluster.storage_account or {}).get("properties", {})
    if saved.get("web_site") == "private" and account.get("publicNetworkAccess") == "Disabled":
        values["web_site"] = "private"
    return values
