"""The defaults, read-only fields and back references that Azure adds to a resource.

The keys are those of the recorded responses in `facts.json`.
"""

import copy
import uuid
from collections.abc import Mapping

TIMESTAMP = "2024-01-01T00:00:00.0000000Z"

DEFAULT_RULES = (
    ("AllowVnetInBound", "Allow", 65000, "Inbound", "VirtualNetwork", "VirtualNetwork"),
    ("AllowAzureLoadBalancerInBound", "Allow", 65001, "Inbound", "AzureLoadBalancer", "*"),
    ("DenyAllInBound", "Deny", 65500, "Inbound", "*", "*"),
    ("AllowVnetOutBound", "Allow", 65000, "Outbound", "VirtualNetwork", "VirtualNetwork"),
    ("AllowInternetOutBound", "Allow", 65001, "Outbound", "*", "Internet"),
    ("DenyAllOutBound", "Deny", 65500, "Outbound", "*", "*"),
)
"""https://learn.microsoft.com/azure/virtual-network/network-security-groups-overview"""

RANGES = {
    "sourcePortRanges": [],
    "destinationPortRanges": [],
    "sourceAddressPrefixes": [],
    "destinationAddressPrefixes": [],
}

DEFAULT_PROPERTIES = {
    "disks": {"diskState": "Unattached", "networkAccessPolicy": "AllowAll"},
    "virtualnetworks": {
        "enableDdosProtection": False,
        "privateEndpointVNetPolicies": "Disabled",
        "virtualNetworkPeerings": [],
    },
    "networksecuritygroups": {"securityRules": []},
    "publicipaddresses": {
        "publicIPAddressVersion": "IPv4",
        "idleTimeoutInMinutes": 4,
        "ipTags": [],
        "ddosSettings": {"protectionMode": "VirtualNetworkInherited"},
    },
    "loadbalancers": {
        "loadBalancingRules": [],
        "probes": [],
        "backendAddressPools": [],
        "inboundNatRules": [],
        "inboundNatPools": [],
        "outboundRules": [],
    },
    "networkinterfaces": {
        "dnsSettings": {"dnsServers": [], "appliedDnsServers": []},
        "enableAcceleratedNetworking": False,
        "enableIPForwarding": False,
        "disableTcpStateTracking": False,
        "nicType": "Standard",
        "auxiliaryMode": "None",
        "auxiliarySku": "None",
    },
    "natgateways": {"idleTimeoutInMinutes": 4},
    "privateendpoints": {
        "manualPrivateLinkServiceConnections": [],
        "ipVersionType": "IPv4",
        "customDnsConfigs": [],
    },
    "virtualmachines": {
        "storageProfile": {
            "osDisk": {"osType": "Linux", "caching": "ReadWrite", "diskSizeGB": 30},
            "dataDisks": [],
        },
        "osProfile": {
            "secrets": [],
            "allowExtensionOperations": True,
            "requireGuestProvisionSignal": True,
            "linuxConfiguration": {
                "provisionVMAgent": True,
                "patchSettings": {"patchMode": "ImageDefault", "assessmentMode": "ImageDefault"},
            },
        },
    },
    "storageaccounts": {
        "accessTier": "Hot",
        "allowCrossTenantDelegationSas": False,
        "allowCrossTenantReplication": False,
        "networkAcls": {
            "bypass": "AzureServices",
            "defaultAction": "Allow",
            "ipRules": [],
            "ipv6Rules": [],
            "virtualNetworkRules": [],
        },
        "encryption": {
            "keySource": "Microsoft.Storage",
            "services": {
                "blob": {"enabled": True, "keyType": "Account"},
                "file": {"enabled": True, "keyType": "Account"},
            },
        },
    },
}
"""The writable properties that Azure fills in, by resource type."""

DEFAULT_MEMBER_PROPERTIES = {
    "subnets": {
        "delegations": [],
        "privateEndpointNetworkPolicies": "Disabled",
        "privateLinkServiceNetworkPolicies": "Enabled",
    },
    "securityRules": RANGES,
    "frontendIPConfigurations": {"privateIPAllocationMethod": "Dynamic"},
    "loadBalancingRules": {
        "enableFloatingIP": False,
        "enableTcpReset": False,
        "idleTimeoutInMinutes": 4,
        "loadDistribution": "Default",
    },
    "ipConfigurations": {
        "privateIPAddressVersion": "IPv4",
        "privateIPAllocationMethod": "Dynamic",
        "primary": True,
    },
}
"""The writable properties that Azure fills in for the members of a resource's lists."""


def complete_body(resource_id, full_type, body):
    """Return the body as Azure stores it, with IDs and default values."""
    body = copy.deepcopy(body) | {"id": resource_id, "type": full_type}
    kind = full_type.rsplit("/", 1)[-1].lower()
    properties = fill_defaults(body.get("properties", {}), DEFAULT_PROPERTIES[kind])
    for key, defaults in DEFAULT_MEMBER_PROPERTIES.items():
        for member in properties.get(key, []):
            member["properties"] = fill_defaults(member.get("properties", {}), defaults)
    for rule in properties.get("loadBalancingRules", []):
        sync_pool_keys(rule["properties"])
        clear_udp_reset(rule["properties"])
    for key, part in iter_children(properties):
        part["id"] = f"{resource_id}/{key}/{part['name']}"
        part.setdefault("properties", {})
    if kind in ("publicipaddresses", "loadbalancers"):
        body["sku"] = fill_defaults(body.get("sku", {}), {"tier": "Regional"})
    return body | {"properties": properties}


def fill_defaults(value, defaults):
    """Return a value with its missing keys filled in recursively from the defaults."""
    if not isinstance(value, Mapping) or not isinstance(defaults, Mapping):
        return value
    whole = {key: fill_defaults(value[key], defaults.get(key)) for key in value}
    return whole | {key: copy.deepcopy(d) for key, d in defaults.items() if key not in value}


def sync_pool_keys(rule):
    """Set a rule's backend pool under both its singular and its plural key."""
    pools = rule.get("backendAddressPools") or []
    if "backendAddressPool" in rule and not pools:
        rule["backendAddressPools"] = [dict(rule["backendAddressPool"])]
    elif len(pools) == 1:
        rule["backendAddressPool"] = dict(pools[0])


def clear_udp_reset(rule):
    """Drop the TCP reset flag of a UDP rule (kubernetes-sigs/cloud-provider-azure issue 1087)."""
    if rule["protocol"].lower() == "udp":
        rule["enableTcpReset"] = False


def make_guid(text):
    """Return a GUID that is derived from the text."""
    return str(uuid.uuid5(uuid.NAMESPACE_URL, text.lower()))


# ---------------------------------------------------------------- responses to GET


def render_resource(body, resources):
    """Return a resource as a GET returns it, with read-only fields and without custom data."""
    body = copy.deepcopy(body)
    kind = body["type"].rsplit("/", 1)[-1].lower()
    properties = body["properties"]
    if "Microsoft.Network" in body["type"]:
        add_network_fields(body, resources)
    if kind == "networksecuritygroups":
        properties["defaultSecurityRules"] = [*iter_default_rules(body)]
    if kind == "networkinterfaces":
        add_interface_fields(body)
    if kind == "virtualmachines":
        add_vm_fields(body, resources)
    if kind == "storageaccounts":
        add_account_fields(body)
    return body


def add_network_fields(body, resources):
    """Add ETags and back references to a network resource and its children."""
    properties = body["properties"]
    properties["resourceGuid"] = make_guid(body["id"])
    whole = {body["id"].lower(): body}
    for key, part in iter_children(properties):
        part["id"] = f"{body['id']}/{key}/{part['name']}"
        add_child_fields(body, key, part)
        whole[part["id"].lower()] = part
    for target, key, source_id in iter_back_references(resources):
        if target in whole:
            add_back_reference(whole[target]["properties"], key, source_id)


def add_child_fields(body, key, part):
    """Add the type, ETag and provisioning state to a child of a network resource."""
    part |= {"etag": body["etag"], "type": f"{body['type']}/{key}"}
    part["properties"]["provisioningState"] = body["properties"]["provisioningState"]
    if key == "loadBalancingRules":
        part["properties"] |= {
            "allowBackendPortConflict": False,
            "enableDestinationServiceEndpoint": False,
        }


def iter_children(properties):
    """Yield the named members of a resource's lists, each with the key of its list."""
    for key, members in properties.items():
        for member in members if isinstance(members, list) else []:
            if isinstance(member, dict) and "name" in member:
                yield key, member


def iter_back_references(resources):
    """Yield the target ID, the key in the target, and the source ID of every reference."""
    for body in resources.values():
        resource_id = body["id"]
        properties = body["properties"]
        for frontend in properties.get("frontendIPConfigurations", []):
            source_id = f"{resource_id}/frontendIPConfigurations/{frontend['name']}"
            yield get_referenced_id(frontend, "publicIPAddress"), "ipConfiguration", source_id
            yield (
                get_referenced_id(frontend, "subnet"),
                "ipConfigurations",
                source_id,
            )  # azure-sdk-for-java #38116
        for rule in properties.get("loadBalancingRules", []):
            source_id = f"{resource_id}/loadBalancingRules/{rule['name']}"
            for key in ("frontendIPConfiguration", "backendAddressPool", "probe"):
                yield get_referenced_id(rule, key), "loadBalancingRules", source_id
        for configuration in properties.get("ipConfigurations", []):
            source_id = f"{resource_id}/ipConfigurations/{configuration['name']}"
            yield get_referenced_id(configuration, "publicIPAddress"), "ipConfiguration", source_id
            yield get_referenced_id(configuration, "subnet"), "ipConfigurations", source_id
            for pool in configuration["properties"].get("loadBalancerBackendAddressPools", []):
                yield pool["id"].lower(), "backendIPConfigurations", source_id
        yield get_referenced_id(body, "networkSecurityGroup"), "networkInterfaces", resource_id
        for nic in properties.get("networkProfile", {}).get("networkInterfaces", []):
            yield nic["id"].lower(), "virtualMachine", resource_id


def get_referenced_id(body, key):
    """Return the lowercase ID that a body references under a key, or an empty string."""
    return str(body["properties"].get(key, {}).get("id", "")).lower()


def add_back_reference(properties, key, source_id):
    """Record a back reference, which is a single value or a list depending on the key."""
    if key in ("ipConfiguration", "virtualMachine"):
        properties[key] = {"id": source_id}
    else:
        properties[key] = [*properties.get(key, []), {"id": source_id}]


def iter_default_rules(body):
    """Yield the rules that Azure appends to every network security group."""
    for name, access, priority, direction, source, target in DEFAULT_RULES:
        rule = {
            "provisioningState": body["properties"]["provisioningState"],
            "description": name,
            "protocol": "*",
            "sourcePortRange": "*",
            "destinationPortRange": "*",
            "sourceAddressPrefix": source,
            "destinationAddressPrefix": target,
            "access": access,
            "priority": priority,
            "direction": direction,
            **copy.deepcopy(RANGES),
        }
        resource_id = f"{body['id']}/defaultSecurityRules/{name}"
        part = {"name": name, "id": resource_id, "properties": rule}
        add_child_fields(body, "defaultSecurityRules", part)
        yield part


def add_interface_fields(body):
    """Add the read-only fields of a network interface."""
    body["kind"] = "Regular"
    body["properties"] |= {
        "vnetEncryptionSupported": False,
        "defaultOutboundConnectivityEnabled": False,
        "allowPort25Out": True,
        "hostedWorkloads": [],
        "tapConfigurations": [],
    }
    suffix = {"internalDomainNameSuffix": "example.internal.cloudapp.net"}
    body["properties"]["dnsSettings"] |= suffix


def add_vm_fields(body, resources):
    """Add a VM's extensions and exact image version, and remove its custom data."""
    properties = body["properties"]
    inside = f"{body['id']}/extensions/".lower()
    if extensions := [one for key, one in resources.items() if key.startswith(inside)]:
        body["resources"] = copy.deepcopy(extensions)
    properties["osProfile"].pop("customData", None)
    properties["storageProfile"]["imageReference"]["exactVersion"] = "24.04.202401010"
    properties |= {"vmId": make_guid(body["id"] + body["etag"]), "timeCreated": TIMESTAMP}
    body.pop("etag")


def add_account_fields(body):
    """Add the read-only fields of a storage account."""
    body.pop("etag")
    body["sku"]["tier"] = "Standard"
    properties = body["properties"]
    for service in properties["encryption"]["services"].values():
        service["lastEnabledTime"] = TIMESTAMP
    properties |= {
        "creationTime": TIMESTAMP,
        "keyCreationTime": {"key1": TIMESTAMP, "key2": TIMESTAMP},
        "primaryLocation": body["location"],
        "privateEndpointConnections": [],
        "statusOfPrimary": "available",
    }
