"""Azure's validation of each type of resource, beyond the schema of its body.

Codes and limits are from the documentation of each service and from
https://learn.microsoft.com/azure/azure-resource-manager/management/resource-name-rules
"""

import base64
import binascii
import ipaddress
import itertools
import re
from collections.abc import Mapping

from tests.azure.support.fake_azure import disks
from tests.azure.support.fake_azure.model import AzureError
from tests.azure.support.fake_azure.sizes import SIZES, check_resize, check_size

NAME_PATTERNS = {
    "microsoft.compute/disks": r"[A-Za-z0-9][\w.-]{0,78}\w",
    "microsoft.network/virtualnetworks": r"[A-Za-z0-9][\w.-]{0,62}\w",
    "microsoft.network/networksecuritygroups": r"[A-Za-z0-9][\w.-]{0,78}\w",
    "microsoft.network/publicipaddresses": r"[A-Za-z0-9][\w.-]{0,78}\w",
    "microsoft.network/loadbalancers": r"[A-Za-z0-9][\w.-]{0,78}\w",
    "microsoft.network/networkinterfaces": r"[A-Za-z0-9][\w.-]{0,78}\w",
    "microsoft.network/natgateways": r"[A-Za-z0-9][\w.-]{0,78}\w",
    "microsoft.network/privateendpoints": r"[A-Za-z0-9][\w.-]{0,62}\w",
    "microsoft.compute/virtualmachines": r"[A-Za-z0-9][A-Za-z0-9.-]{0,62}[A-Za-z0-9]",
    "microsoft.storage/storageaccounts": r"[a-z0-9]{3,24}",
}
ZONES = ("1", "2", "3")
REGIONS_WITHOUT_NAT_V2 = ("canadaeast", "indonesiacentral", "qatarcentral")
SOURCE_TAGS = ("*", "Internet", "VirtualNetwork", "AzureLoadBalancer")
PAID_IMAGE = ("hardened", "ubuntu", "level-1")
"""An image with a purchase plan, whose terms must be accepted."""
FEATURES = [
    {"name": "SecurityType", "value": "TrustedLaunchSupported"},
    {"name": "DiskControllerTypes", "value": "SCSI, NVMe"},
]
GEN2_IMAGE = {"hyperVGeneration": "V2", "architecture": "x64", "features": FEATURES}
GEN1_IMAGE = {"hyperVGeneration": "V1", "architecture": "x64"}
IMAGES = {
    ("canonical", "ubuntu-24_04-lts", "server"): GEN2_IMAGE,
    ("canonical", "ubuntu-24_04-lts", "server-gen1"): GEN1_IMAGE,
    ("debian", "debian-12", "12-gen2"): GEN2_IMAGE,
    ("debian", "debian-13", "13-gen2"): GEN2_IMAGE,
    ("debian", "debian-12", "withdrawn"): GEN2_IMAGE,  # No versions: Azure/azure-cli issue 9011.
    PAID_IMAGE: GEN1_IMAGE,
}
RESERVED_ADMIN_NAMES = {"admin", "administrator", "root", "user", "test", "guest", "azure"}
PLATFORM_ADDRESS = ipaddress.ip_address("168.63.129.16")


def refuse_if(condition, code, message, status=400):
    """Raise an `AzureError` if the condition holds."""
    if condition:
        raise AzureError(status, code, message)


def build_retryable_error(code, message, retry_after=None):
    """Return the network provider's error for a premature request. The cause is in its details."""
    headers = {} if retry_after is None else {"Retry-After": str(retry_after)}
    details = [{"code": code, "message": message}]
    return AzureError(
        429, "RetryableError", "A retryable error occurred.", details=details, headers=headers
    )


def iter_references(value, path=""):
    """Yield every resource ID in a body, with the key under which it appears."""
    if isinstance(value, Mapping):
        for key, nested in value.items():
            if key == "id" and isinstance(nested, str):
                yield path, nested
            else:
                yield from iter_references(nested, key)
    elif isinstance(value, list):
        for nested in value:
            yield from iter_references(nested, path)


def check_network(_resource_id, body, _resources):
    """Check that subnets lie inside the address space, which must exclude Azure's own address."""
    spaces = [
        ipaddress.ip_network(p) for p in body["properties"]["addressSpace"]["addressPrefixes"]
    ]
    refuse_if(any(PLATFORM_ADDRESS in s for s in spaces), "InvalidAddressPrefix", "168.63.129.16")
    for subnet in body["properties"].get("subnets", []):
        check_exactly_one(
            subnet["properties"], "addressPrefix", "addressPrefixes", "NetcfgInvalidSubnet"
        )
        prefix = parse_subnet_prefix(subnet)
        inside = any(prefix.subnet_of(space) for space in spaces)
        refuse_if(
            not inside, "NetcfgInvalidSubnet", f"Subnet {subnet['name']} is not in the network."
        )
        refuse_if(prefix.prefixlen > 29, "NetcfgInvalidSubnet", "A subnet needs a /29 at least.")


def parse_subnet_prefix(subnet):
    properties = subnet["properties"]
    return ipaddress.ip_network(properties.get("addressPrefix") or properties["addressPrefixes"][0])


def check_firewall(_resource_id, body, _resources):
    """Check the names, priorities, ports and sources of a network security group's rules."""
    priorities = set()
    for rule in body["properties"].get("securityRules", []):
        properties = rule["properties"]
        name = rule["name"]
        refuse_if(not re.fullmatch(r"\w[\w.-]{0,79}", name), "InvalidResourceName", name)
        priority = properties["priority"]
        refuse_if(not 100 <= priority <= 4096, "SecurityRuleInvalidPriority", f"{name}: {priority}")
        same = (priority, properties["direction"])
        refuse_if(
            same in priorities, "SecurityRuleConflict", f"{name}: priority {priority} is taken."
        )
        priorities.add(same)
        for key in ("sourceAddressPrefix", "destinationAddressPrefix"):
            check_exactly_one(properties, key, f"{key}es", "SecurityRuleInvalidAddressPrefix")
        for key in ("sourcePortRange", "destinationPortRange"):
            check_exactly_one(properties, key, f"{key}s", "SecurityRuleInvalidPortRange")
            for ports in properties.get(f"{key}s") or [properties[key]]:
                bad = not is_port_range(ports)
                refuse_if(bad, "SecurityRuleInvalidPortRange", f"{name}: Value provided: {ports}")
        one = properties.get("sourceAddressPrefix")
        many = properties.get("sourceAddressPrefixes")
        for source in many or [one]:
            refuse_if(
                not is_cidr(source) and source not in SOURCE_TAGS,
                "SecurityRuleInvalidAddressPrefix",
                f"Security rule {name} has invalid Address prefix. Value provided: {source}",
            )
        check_disjoint_sources(name, many or [])


def check_exactly_one(properties, one, many, code):
    """Check that exactly one of a value's singular and plural keys is set."""
    values = properties.get(one), properties.get(many)
    refuse_if(bool(values[0]) == bool(values[1]), code, f"{one} {values[0]}, {many} {values[1]}")


def check_disjoint_sources(name, sources):
    """Check that a rule's list of sources holds no service tags and no overlapping ranges.

    See kubernetes-sigs/cloud-provider-azure issue 6775 and ansible-collections/azure issue 639.
    """
    for source in sources:
        refuse_if(
            source in SOURCE_TAGS,
            "SecurityRuleParameterContainsUnsupportedValue",
            f"Security rule parameter SourceAddressPrefixes for rule {name} cannot specify existing"
            " VIRTUALNETWORK, INTERNET, AZURELOADBALANCER, '*' or system tags. Unsupported value"
            f" used: {source}.",
        )
    for one, other in itertools.combinations(map(ipaddress.ip_network, sources), 2):
        refuse_if(
            one.overlaps(other),
            "OverlappingSubnetsNotPermittedInSecurityRule",
            f"Security rule parameter SourceAddressPrefixes for rule {name} has overlapping subnets"
            f" {one} and {other}.",
        )


def is_cidr(source):
    """Return whether a source is an address or a range in CIDR notation."""
    try:
        ipaddress.ip_network(source)
    except ValueError:
        return False
    return re.fullmatch(r"[^/]+(/\d+)?", source) is not None


def is_port_range(text):
    """Return whether the text is a port, a range of ports, or `*`."""
    return text == "*" or (
        re.fullmatch(r"\d{1,5}(-\d{1,5})?", text) is not None
        and all(int(number) <= 65_535 for number in text.split("-"))
    )


def check_public_address(resource_id, body, resources):
    """Check that a Standard address is static, and that its SKU and zones do not change."""
    basic = body.get("sku", {}).get("name", "Basic") == "Basic"
    dynamic = body["properties"].get("publicIPAllocationMethod") != "Static"
    refuse_if(dynamic and not basic, "StandardSkuPublicIPAddressMustBeStatic", resource_id)
    check_zones(body)
    existing = resources.get(resource_id.lower())
    if existing:
        changed = any(existing.get(key) != body.get(key) for key in ("zones", "sku"))
        refuse_if(changed, "ResourceAvailabilityZonesCannotBeModified", resource_id)


def check_zones(body):
    """Check that the region has all requested zones."""
    for zone in body.get("zones", []):
        refuse_if(zone not in ZONES, "InvalidAvailabilityZone", f"The zone(s) '{zone}' is invalid.")


def check_load_balancer(resource_id, body, resources):
    """Check a load balancer's frontends, probes and rules."""
    properties = body["properties"]
    frontends = properties.get("frontendIPConfigurations", [])
    for frontend in frontends:
        check_frontend(resource_id, body, frontend, resources)
    parts = [p for key in ("probes", "loadBalancingRules") for p in properties.get(key, [])]
    refuse_if(
        parts and not frontends,
        "LoadBalancerWithoutFrontendIPCantHaveChildResources",  # azurerm issue 774
        f"Load Balancer {resource_id} does not have Frontend IP Configuration.",
    )
    for probe in properties.get("probes", []):
        values = probe["properties"]
        refuse_if(
            values.get("intervalInSeconds", 15) < 5,
            "LoadBalancerProbeIntervalTooShort",
            resource_id,
        )
        http = values["protocol"].lower() == "http"
        refuse_if(http != ("requestPath" in values), "InvalidProbeRequestPath", probe["name"])
    rules = properties.get("loadBalancingRules", [])
    for rule in rules:
        check_pools(rule)
        check_rule_ports(rule, frontends, standard=body.get("sku", {}).get("name") == "Standard")
    for one, other in itertools.combinations(rules, 2):
        check_collision(one, other)
    pools = f"{resource_id}/backendaddresspools/".lower()
    nics = (str(body).lower() for key, body in resources.items() if "/networkinterfaces/" in key)
    if any(pools in nic for nic in nics):
        check_rule_count(resource_id, rules)


def check_frontend(resource_id, body, frontend, resources):
    """Check that a frontend has either a public address, or a subnet and optional zones.

    See hashicorp/terraform-provider-azurerm issues 1622 and 1967, and ernestio/ernest issue 480.
    """
    properties = frontend["properties"]
    name = f"{resource_id}/frontendIPConfigurations/{frontend['name']}"
    public = properties.get("publicIPAddress")
    subnet = properties.get("subnet")
    refuse_if(
        public and subnet,
        "FrontendIPConfigHasBothSubnetAndPublicIP",
        f"Frontend IP Configuration {name} must not reference both a Subnet and a Public IP"
        " Address.",
    )
    refuse_if(
        not public and not subnet,
        "FrontendIPConfigHasNoSubnetOrPublicIP",
        f"Frontend IP Configuration {name} must reference either a Subnet or a Public IP Address.",
    )
    if subnet:
        check_private_address(resource_id, properties, resources)
        return
    refuse_if(
        frontend.get("zones"),
        "LoadBalancerFrontendIPConfigCannotHaveZoneWhenReferencingPublicIPAddress",
        f"{name} has zones specified and is referencing a publicIPAddress. Networking supports"
        " zones only for frontendIpconfigurations which reference a subnet.",
    )
    check_sku(body, resources[public["id"].lower()])
    check_not_in_use(resource_id, "publicIPAddress", public["id"], resources)


def check_rule_count(resource_id, rules):
    """Check the limit of rules per interface.

    The limit is from MicrosoftDocs/azure-docs issue 47423, which does not give the error code.
    """
    refuse_if(
        len(rules) > 299,
        "IpConfigurationLoadBalancingRuleLimitReached",
        f"IpConfiguration of {resource_id} cannot have more than 299 NAT or load balancing rules"
        " combined.",
    )


def check_rule_ports(rule, frontends, *, standard):
    """Check a rule's ports and idle timeout. Only internal load balancers may have HA ports.

    The limits are from the REST reference,
    https://learn.microsoft.com/azure/load-balancer/load-balancer-tcp-idle-timeout and
    .../load-balancer-ha-ports-overview. The error codes are not from recordings. The idle timeout
    message is that for a public address (hashicorp/terraform-provider-azurerm pull request 3579).
    """
    values = rule["properties"]
    name = rule["name"]
    ports = values["frontendPort"], values.get("backendPort", 0)
    is_ha = values["protocol"].lower() == "all"
    refuse_if(
        is_ha != (ports == (0, 0)) or (not is_ha and 0 in ports),
        "InvalidLoadBalancingRulePort",
        f"{name}: ports {ports} with protocol {values['protocol']}.",
    )
    refuse_if(
        ports[0] > 65_534 or ports[1] > 65_535, "InvalidLoadBalancingRulePort", f"{name}: {ports}"
    )
    public = any("publicIPAddress" in frontend["properties"] for frontend in frontends)
    refuse_if(
        is_ha and (public or not standard),
        "LoadBalancingRuleHAPortsNotSupported",
        f"{name}: HA ports are for internal load balancers of the Standard SKU.",
    )
    refuse_if(
        not 4 <= values.get("idleTimeoutInMinutes", 4) <= 100,
        "LoadBalancingRuleInvalidIdleTimeout",
        f"{name} has invalid Idle Timeout. The value must be between 4 and 100.",
    )


def check_collision(one, other):
    """Check that two rules share neither a backend port nor a frontend port.

    See MicrosoftDocs/azure-docs issues 94673 and 117762, and the REST reference. An HA ports rule
    must be the only rule:
    https://learn.microsoft.com/azure/load-balancer/load-balancer-ha-ports-overview
    """
    first = one["properties"]
    second = other["properties"]
    both = (first, second)
    protocols = {first["protocol"].lower(), second["protocol"].lower()}
    same = first.get("backendPort") == second.get("backendPort") and len(protocols) == 1
    pools = [rule.get("backendAddressPool", {}).get("id", "").lower() for rule in (first, second)]
    refuse_if(
        pools[0] == pools[1] and (same or "all" in protocols),
        "RulesUseSameBackendPortProtocolAndPool",
        f"Load balancing rules {one['name']} and {other['name']} with floating IP disabled use the"
        f" same protocol {first['protocol']} and backend port {first.get('backendPort')}, and must"
        f" not be used with the same backend address pool {pools[0]}.",
    )
    sent = [(rule["frontendPort"], rule["frontendIPConfiguration"]["id"].lower()) for rule in both]
    refuse_if(
        sent[0] == sent[1] and len(protocols) == 1,
        "RulesUseSameFrontendPortAndProtocol",  # This code is not from a recording.
        f"{one['name']} and {other['name']} have the same front end, port and protocol.",
    )


def check_pools(rule):
    """Check that a rule's two keys for its pool agree (Azure/azure-rest-api-specs issue 14430)."""
    one = rule["properties"].get("backendAddressPool", {}).get("id", "").lower()
    many = [pool["id"].lower() for pool in rule["properties"].get("backendAddressPools") or []]
    refuse_if(
        one and many and [one] != many,
        "LoadBalancingRuleBackendAdressPoolAndBackendAddressPoolsCannotBeSetAtTheSameTime"
        "WithDifferentValue",
        f"BackendAddressPool and BackendAddressPools[] in LoadBalancingRule {rule['name']} cannot"
        " be set at the same time with different value.",
    )


def check_sku(balancer, address):
    """Check that a load balancer or NAT gateway has the same SKU as its public address."""
    skus = {body.get("sku", {}).get("name", "Basic") for body in (balancer, address)}
    refuse_if(
        len(skus) > 1,
        "LoadBalancerAndPublicIPAddressSkuMismatch",
        f"{balancer.get('name')} and {address['name']} have different SKUs.",
    )


def check_not_in_use(resource_id, key, wanted, resources):
    """Check that no other resource already references the ID `wanted` under `key`."""
    for other, body in resources.items():
        if other != resource_id.lower() and (key, wanted.lower()) in lowercase_ids(
            iter_references(body)
        ):
            raise AzureError(400, "PublicIPAddressInUse", f"{wanted} is in use by {other}.")


def lowercase_ids(pairs):
    return {(key, value.lower()) for key, value in pairs}


def check_interface(resource_id, body, resources):
    """Check a network interface's private address, public address and backend pools."""
    for configuration in body["properties"]["ipConfigurations"]:
        properties = configuration["properties"]
        check_private_address(resource_id, properties, resources)
        public = properties.get("publicIPAddress", {}).get("id")
        if public:
            check_not_in_use(resource_id, "publicIPAddress", public, resources)
        for pool in properties.get("loadBalancerBackendAddressPools", []):
            balancer = resources[pool["id"].lower().partition("/backendaddresspools/")[0]]
            check_rule_count(resource_id, balancer["properties"].get("loadBalancingRules", []))
            if public:
                check_sku(balancer, resources[public.lower()])


def check_private_address(resource_id, properties, resources):
    """Check that a given private address is free and in its subnet, or else assign one."""
    prefix = find_subnet_prefix(properties, resources)
    used = collect_used_addresses(resource_id, properties["subnet"]["id"], resources)
    properties.setdefault("privateIPAddressVersion", "IPv4")
    static = properties.get("privateIPAllocationMethod") == "Static"
    stated = properties.get("privateIPAddress")
    refuse_if(static and not stated, "StaticPrivateIPAddressMissing", resource_id)
    if not stated:
        properties["privateIPAddress"] = pick_address(resource_id, prefix, used, resources)
        return
    address = ipaddress.ip_address(stated)
    refuse_if(address not in prefix, "PrivateIPAddressNotInSubnet", str(address))
    reserved = [*list(prefix)[:4], prefix.broadcast_address]
    refuse_if(address in reserved, "PrivateIPAddressInReservedRange", str(address))
    refuse_if(str(address) in used, "PrivateIPAddressIsAllocated", str(address))


def find_subnet_prefix(properties, resources):
    """Return the address range of the subnet that an IP configuration references."""
    network_id, _, name = properties["subnet"]["id"].partition("/subnets/")
    return parse_subnet_prefix(find_child(resources[network_id.lower()], "subnets", name))


def pick_address(resource_id, prefix, used, resources):
    """Return the resource's previous private address, or else the first free one."""
    existing = resources.get(resource_id.lower())
    for part in iter_private_configurations(existing) if existing else ():
        return str(part["properties"]["privateIPAddress"])
    free = next((ip for ip in list(prefix)[4:-1] if str(ip) not in used), None)
    refuse_if(
        free is None,
        "SubnetIsFull",  # MicrosoftDocs/azure-docs issue 88211
        f"Subnet with address prefix {prefix} does not have enough capacity for 1 IP addresses.",
    )
    return str(free)


def find_child(body, key, name):
    """Return the named member of one of a resource's lists."""
    members = body["properties"].get(key, [])
    return next(member for member in members if member["name"].lower() == name.lower())


def collect_used_addresses(resource_id, subnet, resources):
    """Return the private addresses that other resources use in a subnet."""
    return {
        part["properties"]["privateIPAddress"]
        for other, body in resources.items()
        if other != resource_id.lower()
        for part in iter_private_configurations(body)
        if part["properties"]["subnet"]["id"].lower() == subnet.lower()
    }


def iter_private_configurations(body):
    """Yield a resource's IP configurations that have a private address."""
    for key in ("ipConfigurations", "frontendIPConfigurations"):
        for part in body["properties"].get(key, []):
            if "privateIPAddress" in part["properties"]:
                yield part


def check_nat_gateway(resource_id, body, resources):
    """Check a NAT gateway's SKU, zones and public addresses.

    See https://learn.microsoft.com/azure/nat-gateway/nat-sku. The error codes are not from
    recordings.
    """
    sku = body["sku"]["name"]
    refuse_if(body.get("zones") and sku == "Standard", "NatGatewayWithMultipleZones", resource_id)
    missing = sku == "StandardV2" and body["location"] in REGIONS_WITHOUT_NAT_V2
    refuse_if(missing, "NatGatewaySkuNotSupportedInRegion", resource_id)
    existing = resources.get(resource_id.lower())
    changed = existing and existing["sku"]["name"] != sku
    refuse_if(changed, "NatGatewaySkuCannotBeChanged", resource_id)
    for public in body["properties"].get("publicIpAddresses", []):
        check_not_in_use(resource_id, "publicIpAddresses", public["id"], resources)
        check_sku(body, resources[public["id"].lower()])


def check_private_endpoint(resource_id, body, _resources):
    """Check that a private endpoint connects to exactly one storage service."""
    (connection,) = body["properties"]["privateLinkServiceConnections"]
    parts = connection["properties"]["groupIds"]
    bad = len(parts) != 1 or parts[0] not in ("blob", "web", "file", "table", "queue", "dfs")
    refuse_if(bad, "InvalidPrivateLinkServiceGroupIds", f"{resource_id}: {parts}")


def check_vm(resource_id, body, resources):
    """Check a VM's zones, disks and interfaces, and at creation its image, size and OS profile."""
    check_zones(body)
    disks.check_data_disks(resource_id, body, resources)
    properties = body["properties"]
    nics = properties["networkProfile"]["networkInterfaces"]
    for nic in nics:
        check_not_in_use(resource_id, "networkInterfaces", nic["id"], resources)
        check_zone_of_address(body, resources[nic["id"].lower()], resources)
    existing = resources.get(resource_id.lower())
    present = (existing or body)["properties"]
    default = SIZES[present["hardwareProfile"]["vmSize"]].default_controller
    controller = present["storageProfile"].get("diskControllerType", default)
    properties["storageProfile"]["diskControllerType"] = controller
    if existing:
        check_unchanged(body, existing)
        check_resize(properties["hardwareProfile"]["vmSize"], controller)
        return
    image = check_image(properties["storageProfile"]["imageReference"], body.get("plan"), resources)
    security = properties.get("securityProfile", {})
    check_size(properties["hardwareProfile"]["vmSize"], security, image)
    check_os_profile(properties["osProfile"], resource_id.rsplit("/", 1)[-1])


def check_image(image, plan, resources):
    """Check that an image exists and that its plan is given, and return its properties.

    See Azure/azure-cli issue 7604.
    """
    if "id" in image:
        definition = resources.get(image["id"].lower().partition("/versions/")[0])
        refuse_if(definition is None, "ImageNotFound", image["id"], 404)
        image_facts = (definition or {})["properties"]
        wanted = image_facts.get("purchasePlan")
    else:
        names = (image["publisher"].lower(), image["offer"], image["sku"])
        missing = f"The platform image '{image}' was not found."
        refuse_if(names not in IMAGES, "PlatformImageNotFound", missing, 404)
        image_facts = IMAGES[names]
        wanted = get_purchase_plan(names)
    refuse_if(
        wanted != plan,
        "VMMarketplaceInvalidInput",
        "Creating a virtual machine from Marketplace image or a custom image sourced from a"
        " Marketplace image requires Plan information in the request.",
    )
    return GEN1_IMAGE | image_facts


def get_purchase_plan(names):
    """Return the purchase plan of a marketplace image, or None if it is free."""
    return (
        dict(zip(("publisher", "product", "name"), names, strict=True))
        if names == PAID_IMAGE
        else None
    )


def check_zone_of_address(body, nic, resources):
    """Check that a VM's public address is available in the VM's zone."""
    for configuration in nic["properties"]["ipConfigurations"]:
        if "publicIPAddress" not in configuration["properties"]:
            continue
        address = resources[configuration["properties"]["publicIPAddress"]["id"].lower()]
        fits = set(body.get("zones", [])) <= set(address.get("zones", []))
        refuse_if(
            not fits, "ZonalPublicIPAddressMismatch", f"{address['name']}: {address['zones']}"
        )


def check_unchanged(body, existing):
    """Check that an update leaves the immutable properties of a VM alone."""
    for key in ("zones", "location"):
        refuse_if(existing.get(key) != body.get(key), "PropertyChangeNotAllowed", key, 409)
    old = existing["properties"]
    new = body["properties"]
    for profile, key in (("storageProfile", "imageReference"), ("osProfile", "customData")):
        value = new.get(profile, {}).get(key)
        changed = value is not None and value != old[profile].get(key)
        refuse_if(changed, "PropertyChangeNotAllowed", f"Changing '{profile}.{key}'.", 409)


def check_os_profile(profile, name):
    """Check a VM's host name, administrator, SSH keys and custom data."""
    computer = profile["computerName"]
    bad_name = not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9-]{0,62}", computer) or computer != name
    refuse_if(bad_name, "InvalidParameter", f"computerName {computer}")
    refuse_if(profile["adminUsername"] in RESERVED_ADMIN_NAMES, "InvalidParameter", "adminUsername")
    linux = profile["linuxConfiguration"]
    refuse_if(not linux["disablePasswordAuthentication"], "InvalidParameter", "adminPassword")
    for key in linux["ssh"]["publicKeys"]:
        home = f"/home/{profile['adminUsername']}/.ssh/authorized_keys"
        refuse_if(key["path"] != home, "InvalidParameter", f"ssh path {key['path']}")
        kind, _, data = key["keyData"].partition(" ")
        bad = not is_ssh_key(kind, data.split(" ")[0])
        refuse_if(bad, "InvalidParameter", "linuxConfiguration.ssh.publicKeys.keyData is invalid.")
    data = profile.get("customData", "")
    refuse_if(not is_base64(data), "InvalidParameter", "customData must be Base64.")
    too_long = len(base64.b64decode(data)) > 65_535
    refuse_if(too_long, "InvalidParameter", "customData is longer than 65535 bytes.")


def is_ssh_key(kind, data):
    """Return whether the key data is a valid Ed25519 key or an RSA key of at least 2,048 bits."""
    if kind not in ("ssh-rsa", "ssh-ed25519") or not is_base64(data):
        return False
    blob = base64.b64decode(data)
    name = len(kind).to_bytes(4, "big") + kind.encode()
    return blob.startswith(name) and (len(blob) == 51 if kind == "ssh-ed25519" else len(blob) > 270)


def is_base64(text):
    """Return whether the text is strictly valid Base64 and not empty."""
    try:
        base64.b64decode(text, validate=True)
    except binascii.Error:
        return False
    return bool(text)


def check_storage_account(resource_id, body, resources):
    """Check that the account's kind supports a web site, and that its SKU does not change."""
    existing = resources.get(resource_id.lower())
    refuse_if(
        existing and existing["sku"]["name"] != body["sku"]["name"],
        "StorageAccountTypeConversionNotAllowed",  # terraform-provider-azurerm issue 6526
        f"Storage account type cannot be changed to {body['sku']['name']}.",
    )
    refuse_if(
        body["kind"] not in ("StorageV2", "BlockBlobStorage"),
        "InvalidValuesForRequestParameters",
        "kind",
    )


RULES = {
    "microsoft.compute/disks": disks.check_disk,
    "microsoft.network/virtualnetworks": check_network,
    "microsoft.network/networksecuritygroups": check_firewall,
    "microsoft.network/publicipaddresses": check_public_address,
    "microsoft.network/loadbalancers": check_load_balancer,
    "microsoft.network/networkinterfaces": check_interface,
    "microsoft.network/natgateways": check_nat_gateway,
    "microsoft.network/privateendpoints": check_private_endpoint,
    "microsoft.compute/virtualmachines": check_vm,
    "microsoft.storage/storageaccounts": check_storage_account,
}
