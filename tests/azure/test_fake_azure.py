"""Tests that the fake refuses what Azure refuses, which all other tests here rely on."""

import base64
import copy
import json

import pytest
import requests

from deploy.azure.resources import ResourceGroupScope
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import (
    ACCOUNT,
    ADDRESS,
    BALANCER,
    FIREWALL,
    NETWORK,
    NIC,
    SCOPE,
    VM,
    build_creation_body,
    create_cluster,
    get_error_code,
    get_planned_resource,
    send_request,
)


def get_nested(body, *path):
    """Return a nested part of a body. The path may leave out `properties`."""
    for step in path:
        body = body[step] if isinstance(step, int) or step in body else body["properties"][step]
    return body


def set_values(*path, **values):
    """Return a function that sets values at a path in a body."""

    def set_invalid_value(body):
        get_nested(body, *path).update(values)

    return set_invalid_value


def remove_key(*path, key):
    """Return a function that removes a key at a path in a body."""

    def remove_required_key(body):
        get_nested(body, *path).pop(key)

    return remove_required_key


def duplicate_rule(**values):
    """Return a function that adds a modified copy of a load balancer's first rule."""

    def add_colliding_rule(body):
        rules = body["properties"]["loadBalancingRules"]
        first = copy.deepcopy(rules[0]["properties"])
        rules.append({"name": "again", "properties": {**first, **values}})

    return add_colliding_rule


NODES = ("subnets", 0, "properties")
RULE = ("securityRules", 0, "properties")
BALANCING = ("loadBalancingRules", 0, "properties")
FRONTEND = ("frontendIPConfigurations", 0, "properties")
SUBNET = f"{SCOPE.format_resource_id('network', 'network')}/subnets/nodes"
HA_PORTS = {"protocol": "All", "frontendPort": 0, "backendPort": 0}
PROBE = ("probes", 0, "properties")
CONFIGURATION = ("ipConfigurations", 0, "properties")
PROFILE = ("properties", "osProfile")
TOO_LONG = base64.b64encode(b"x" * 65_536).decode()
KEYS = (*PROFILE, "linuxConfiguration", "ssh", "publicKeys", 0)
MISSING_ADDRESS = {"id": SCOPE.format_resource_id("public address", "nowhere")}
MISSING_PROBE = {"id": f"{SCOPE.format_resource_id('load balancer', 'loadBalancer')}/probes/none"}

INVALID_BODIES = [
    (NETWORK, set_values("properties", colour="red"), "InvalidRequestContent"),
    (NETWORK, set_values("properties", addressSpace="10.0.0.0/24"), "InvalidRequestContent"),
    (NETWORK, set_values(*NODES, addressPrefix="10.1.0.0/24"), "NetcfgInvalidSubnet"),
    (NETWORK, set_values(location="atlantis"), "LocationNotAvailableForResourceGroup"),
    (ADDRESS, set_values(zones=["4"]), "InvalidAvailabilityZone"),
    (ADDRESS, set_values(zones="1"), "InvalidRequestContent"),
    (
        ADDRESS,
        set_values("properties", publicIPAllocationMethod="Dynamic"),
        "StandardSkuPublicIPAddressMustBeStatic",
    ),
    (FIREWALL, set_values(*RULE, protocol="Tpc"), "InvalidRequestContent"),
    (FIREWALL, set_values(*RULE, priority=99), "SecurityRuleInvalidPriority"),
    (FIREWALL, set_values(*RULE, priority=110), "SecurityRuleConflict"),
    (
        FIREWALL,
        set_values(*RULE, sourceAddressPrefix="everyone"),
        "SecurityRuleInvalidAddressPrefix",
    ),
    (FIREWALL, remove_key(*RULE, key="direction"), "InvalidRequestContent"),
    (BALANCER, remove_key(*PROBE, key="port"), "InvalidRequestContent"),
    (BALANCER, set_values(*PROBE, port="80"), "InvalidRequestContent"),
    (BALANCER, set_values(*PROBE, intervalInSeconds=4), "LoadBalancerProbeIntervalTooShort"),
    (BALANCER, remove_key(*PROBE, key="requestPath"), "InvalidProbeRequestPath"),
    (BALANCER, set_values(*BALANCING, probe=MISSING_PROBE), "InvalidResourceReference"),
    (BALANCER, set_values(sku={"name": "Basic"}), "LoadBalancerAndPublicIPAddressSkuMismatch"),
    (FIREWALL, set_values(*RULE, destinationPortRange="http"), "SecurityRuleInvalidPortRange"),
    (FIREWALL, set_values(*RULE, destinationPortRange="65536"), "SecurityRuleInvalidPortRange"),
    (BALANCER, set_values(*BALANCING, frontendPort=65_535), "InvalidLoadBalancingRulePort"),
    (BALANCER, set_values(*BALANCING, backendPort=0), "InvalidLoadBalancingRulePort"),
    (BALANCER, set_values(*BALANCING, protocol="All"), "InvalidLoadBalancingRulePort"),
    (BALANCER, set_values(*BALANCING, **HA_PORTS), "LoadBalancingRuleHAPortsNotSupported"),
    (
        BALANCER,
        set_values(*BALANCING, idleTimeoutInMinutes=3),
        "LoadBalancingRuleInvalidIdleTimeout",
    ),
    (
        BALANCER,
        set_values(*BALANCING, idleTimeoutInMinutes=101),
        "LoadBalancingRuleInvalidIdleTimeout",
    ),
    (BALANCER, set_values(*BALANCING, enableTcpReset="yes"), "InvalidRequestContent"),
    (BALANCER, duplicate_rule(frontendPort=81), "RulesUseSameBackendPortProtocolAndPool"),
    (BALANCER, duplicate_rule(backendPort=81), "RulesUseSameFrontendPortAndProtocol"),
    (
        BALANCER,
        set_values(*FRONTEND, subnet={"id": SUBNET}),
        "FrontendIPConfigHasBothSubnetAndPublicIP",
    ),
    (
        BALANCER,
        remove_key(*FRONTEND, key="publicIPAddress"),
        "FrontendIPConfigHasNoSubnetOrPublicIP",
    ),
    (
        BALANCER,
        set_values("frontendIPConfigurations", 0, zones=["1", "2", "3"]),
        "LoadBalancerFrontendIPConfigCannotHaveZoneWhenReferencingPublicIPAddress",
    ),
    (NIC, set_values(*CONFIGURATION, publicIPAddress=MISSING_ADDRESS), "InvalidResourceReference"),
    (NIC, set_values(*CONFIGURATION, privateIPAddress="10.9.0.4"), "PrivateIPAddressNotInSubnet"),
    (
        NIC,
        set_values(*CONFIGURATION, privateIPAddress="10.0.0.3"),
        "PrivateIPAddressInReservedRange",
    ),
    (NIC, set_values(*CONFIGURATION, privateIPAddress="10.0.0.6"), "PrivateIPAddressIsAllocated"),
    (
        NIC,
        set_values(*CONFIGURATION, loadBalancerBackendAddressPools={"id": "an object"}),
        "InvalidRequestContent",
    ),
    (VM, set_values(zones=["2"]), "ZonalPublicIPAddressMismatch"),
    (VM, set_values(*PROFILE, adminUsername="root"), "InvalidParameter"),
    (VM, set_values(*PROFILE, computerName="node_1"), "InvalidParameter"),
    (VM, set_values(*PROFILE, customData="not base64"), "InvalidParameter"),
    (VM, set_values(*PROFILE, customData=TOO_LONG), "InvalidParameter"),
    (VM, set_values(*KEYS, keyData="ecdsa-sha2-nistp256 AAAA"), "InvalidParameter"),
    (VM, set_values("storageProfile", "imageReference", offer="none"), "PlatformImageNotFound"),
    (ACCOUNT, remove_key(key="sku"), "InvalidRequestContent"),
]


@pytest.mark.parametrize(("key", "corrupt", "error_code"), INVALID_BODIES)
def test_fake_azure_rejects_invalid_request_body_with_error_code(
    standing, key, corrupt, error_code
):
    resource = get_planned_resource(key)
    resource_id = SCOPE.format_resource_id(resource.kind, resource.name)
    body = build_creation_body(key)
    if key == VM:  # Azure validates a VM fully only when it is created.
        standing.azure.resources.pop(resource_id.lower(), None)
    assert send_request(standing, "PUT", resource_id, body).status_code < 400
    if key == VM:
        standing.azure.resources.pop(resource_id.lower())
    corrupt(body)
    assert get_error_code(send_request(standing, "PUT", resource_id, body)) == error_code


def test_fake_azure_limits_load_balancer_to_299_rules(standing):
    resource_id = SCOPE.format_resource_id("load balancer", "loadBalancer")
    body = build_creation_body(BALANCER)
    for number in range(1000, 1299):
        duplicate_rule(frontendPort=number, backendPort=number)(body)
    error_code = "IpConfigurationLoadBalancingRuleLimitReached"
    assert get_error_code(send_request(standing, "PUT", resource_id, body)) == error_code
    body["properties"]["loadBalancingRules"].pop()
    assert send_request(standing, "PUT", resource_id, body).status_code == 200
    assert (
        send_request(standing, "PUT", resource_id, build_creation_body(BALANCER)).status_code == 200
    )


def make_internal(body, **values):
    """Give a load balancer a private frontend, and set values in its rule."""
    private = {"subnet": {"id": SUBNET}, "privateIPAllocationMethod": "Static"}
    private["privateIPAddress"] = "10.0.0.250"
    (frontend,) = body["properties"]["frontendIPConfigurations"]
    frontend["properties"] = private
    body["properties"]["loadBalancingRules"][0]["properties"].update(values)
    return body


def test_fake_azure_rejects_invalid_ha_ports_rules(standing):
    resource_id = SCOPE.format_resource_id("load balancer", "another")

    def build_balancer(**values):
        text = json.dumps(make_internal(build_creation_body(BALANCER), **values))
        return json.loads(text.replace("loadBalancers/loadBalancer", "loadBalancers/another"))

    assert send_request(standing, "PUT", resource_id, build_balancer(**HA_PORTS)).status_code == 201
    basic = build_balancer(**HA_PORTS) | {"sku": {"name": "Basic"}}
    assert (
        get_error_code(send_request(standing, "PUT", resource_id, basic))
        == "LoadBalancingRuleHAPortsNotSupported"
    )
    two = build_balancer(**HA_PORTS)
    duplicate_rule(protocol="Udp", frontendPort=53, backendPort=53)(two)
    assert (
        get_error_code(send_request(standing, "PUT", resource_id, two))
        == "RulesUseSameBackendPortProtocolAndPool"
    )
    taken = build_balancer()
    get_nested(taken, *FRONTEND)["privateIPAddress"] = "10.0.0.4"
    assert (
        get_error_code(send_request(standing, "PUT", resource_id, taken))
        == "PrivateIPAddressIsAllocated"
    )
    alone = build_balancer()
    alone["properties"] |= {"frontendIPConfigurations": [], "loadBalancingRules": []}
    error_code = "LoadBalancerWithoutFrontendIPCantHaveChildResources"
    assert get_error_code(send_request(standing, "PUT", resource_id, alone)) == error_code
    del standing.azure.resources[resource_id.lower()]


def test_fake_azure_rejects_invalid_requests(operator):
    create_cluster(operator)
    path = SCOPE.format_resource_id("network", "network")
    body = build_creation_body(NETWORK)
    assert (
        get_error_code(send_request(operator, "GET", path, version="2020-01-01"))
        == "InvalidApiVersionParameter"
    )
    bad_name = SCOPE.format_resource_id("network", "net!")
    assert get_error_code(send_request(operator, "PUT", bad_name, body)) == "InvalidResourceName"
    elsewhere = ResourceGroupScope(SUBSCRIPTION, "no-group").format_resource_id(
        "network", "network"
    )
    assert get_error_code(send_request(operator, "PUT", elsewhere, body)) == "ResourceGroupNotFound"
    other = ResourceGroupScope("0" * 8, NAME).format_resource_id("network", "network")
    assert get_error_code(send_request(operator, "GET", other)) == "SubscriptionNotFound"
    operator.azure.providers["Microsoft.Network"] = "NotRegistered"
    assert (
        get_error_code(send_request(operator, "PUT", path, body))
        == "MissingSubscriptionRegistration"
    )
    response = requests.get(operator.azure.url + path, verify=str(operator.certificate), timeout=60)
    assert get_error_code(response) == "AuthenticationFailed"


def test_fake_azure_refuses_to_change_custom_data_of_vm(operator):
    create_cluster(operator)
    resource_id = SCOPE.format_resource_id("virtual machine", "node1")
    found = send_request(operator, "GET", resource_id).json()
    assert "customData" not in found["properties"]["osProfile"]
    assert send_request(operator, "PUT", resource_id, found).status_code == 200
    assert (
        get_error_code(send_request(operator, "PUT", resource_id, build_creation_body(VM)))
        == "PropertyChangeNotAllowed"
    )
