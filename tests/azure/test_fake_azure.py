"""The fake of Azure refuses what Azure refuses: else tests that pass with it would say little."""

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
    code,
    create_cluster,
    creation,
    send,
    wanted,
)


def at(body, *path):
    """A part of a body; `properties` between the parts goes without saying."""
    for step in path:
        body = body[step] if isinstance(step, int) or step in body else body["properties"][step]
    return body


def breaks(*path, **values):
    """Sets values somewhere in a body."""
    return lambda body: at(body, *path).update(values)


def without(*path, key):
    """Takes a value away from somewhere in a body."""
    return lambda body: at(body, *path).pop(key)


def another_rule(**values):
    """Adds the first rule of a load balancer again, under another name and with other values."""

    def add(body):
        rules = body["properties"]["loadBalancingRules"]
        first = copy.deepcopy(rules[0]["properties"])
        rules.append({"name": "again", "properties": {**first, **values}})

    return add


NODES = ("subnets", 0, "properties")
RULE = ("securityRules", 0, "properties")
BALANCING = ("loadBalancingRules", 0, "properties")
FRONTEND = ("frontendIPConfigurations", 0, "properties")
SUBNET = f"{SCOPE.format_resource_id('network', 'network')}/subnets/nodes"
EVERY_PORT = {"protocol": "All", "frontendPort": 0, "backendPort": 0}
PROBE = ("probes", 0, "properties")
CONFIGURATION = ("ipConfigurations", 0, "properties")
PROFILE = ("properties", "osProfile")
TOO_LONG = base64.b64encode(b"x" * 65_536).decode()
KEYS = (*PROFILE, "linuxConfiguration", "ssh", "publicKeys", 0)
NOWHERE = {"id": SCOPE.format_resource_id("public address", "nowhere")}
NO_PROBE = {"id": f"{SCOPE.format_resource_id('load balancer', 'loadBalancer')}/probes/none"}

REFUSED = [
    (NETWORK, breaks("properties", colour="red"), "InvalidRequestContent"),
    (NETWORK, breaks("properties", addressSpace="10.0.0.0/24"), "InvalidRequestContent"),
    (NETWORK, breaks(*NODES, addressPrefix="10.1.0.0/24"), "NetcfgInvalidSubnet"),
    (NETWORK, breaks(location="atlantis"), "LocationNotAvailableForResourceGroup"),
    (ADDRESS, breaks(zones=["4"]), "InvalidAvailabilityZone"),
    (ADDRESS, breaks(zones="1"), "InvalidRequestContent"),
    (
        ADDRESS,
        breaks("properties", publicIPAllocationMethod="Dynamic"),
        "StandardSkuPublicIPAddressMustBeStatic",
    ),
    (FIREWALL, breaks(*RULE, protocol="Tpc"), "InvalidRequestContent"),
    (FIREWALL, breaks(*RULE, priority=99), "SecurityRuleInvalidPriority"),
    (FIREWALL, breaks(*RULE, priority=110), "SecurityRuleConflict"),
    (FIREWALL, breaks(*RULE, sourceAddressPrefix="everyone"), "SecurityRuleInvalidAddressPrefix"),
    (FIREWALL, without(*RULE, key="direction"), "InvalidRequestContent"),
    (BALANCER, without(*PROBE, key="port"), "InvalidRequestContent"),
    (BALANCER, breaks(*PROBE, port="80"), "InvalidRequestContent"),
    (BALANCER, breaks(*PROBE, intervalInSeconds=4), "LoadBalancerProbeIntervalTooShort"),
    (BALANCER, without(*PROBE, key="requestPath"), "InvalidProbeRequestPath"),
    (BALANCER, breaks(*BALANCING, probe=NO_PROBE), "InvalidResourceReference"),
    (BALANCER, breaks(sku={"name": "Basic"}), "LoadBalancerAndPublicIPAddressSkuMismatch"),
    (FIREWALL, breaks(*RULE, destinationPortRange="http"), "SecurityRuleInvalidPortRange"),
    (FIREWALL, breaks(*RULE, destinationPortRange="65536"), "SecurityRuleInvalidPortRange"),
    (BALANCER, breaks(*BALANCING, frontendPort=65_535), "InvalidLoadBalancingRulePort"),
    (BALANCER, breaks(*BALANCING, backendPort=0), "InvalidLoadBalancingRulePort"),
    (BALANCER, breaks(*BALANCING, protocol="All"), "InvalidLoadBalancingRulePort"),
    (BALANCER, breaks(*BALANCING, **EVERY_PORT), "LoadBalancingRuleHAPortsNotSupported"),
    (BALANCER, breaks(*BALANCING, idleTimeoutInMinutes=3), "LoadBalancingRuleInvalidIdleTimeout"),
    (BALANCER, breaks(*BALANCING, idleTimeoutInMinutes=101), "LoadBalancingRuleInvalidIdleTimeout"),
    (BALANCER, breaks(*BALANCING, enableTcpReset="yes"), "InvalidRequestContent"),
    (BALANCER, another_rule(frontendPort=81), "RulesUseSameBackendPortProtocolAndPool"),
    (BALANCER, another_rule(backendPort=81), "RulesUseSameFrontendPortAndProtocol"),
    (
        BALANCER,
        breaks(*FRONTEND, subnet={"id": SUBNET}),
        "FrontendIPConfigHasBothSubnetAndPublicIP",
    ),
    (BALANCER, without(*FRONTEND, key="publicIPAddress"), "FrontendIPConfigHasNoSubnetOrPublicIP"),
    (
        BALANCER,
        breaks("frontendIPConfigurations", 0, zones=["1", "2", "3"]),
        "LoadBalancerFrontendIPConfigCannotHaveZoneWhenReferencingPublicIPAddress",
    ),
    (NIC, breaks(*CONFIGURATION, publicIPAddress=NOWHERE), "InvalidResourceReference"),
    (NIC, breaks(*CONFIGURATION, privateIPAddress="10.9.0.4"), "PrivateIPAddressNotInSubnet"),
    (NIC, breaks(*CONFIGURATION, privateIPAddress="10.0.0.3"), "PrivateIPAddressInReservedRange"),
    (NIC, breaks(*CONFIGURATION, privateIPAddress="10.0.0.6"), "PrivateIPAddressIsAllocated"),
    (
        NIC,
        breaks(*CONFIGURATION, loadBalancerBackendAddressPools={"id": "an object"}),
        "InvalidRequestContent",
    ),
    (VM, breaks(zones=["2"]), "ZonalPublicIPAddressMismatch"),
    (VM, breaks(*PROFILE, adminUsername="root"), "InvalidParameter"),
    (VM, breaks(*PROFILE, computerName="node_1"), "InvalidParameter"),
    (VM, breaks(*PROFILE, customData="not base64"), "InvalidParameter"),
    (VM, breaks(*PROFILE, customData=TOO_LONG), "InvalidParameter"),
    (VM, breaks(*KEYS, keyData="ecdsa-sha2-nistp256 AAAA"), "InvalidParameter"),
    (VM, breaks("storageProfile", "imageReference", offer="none"), "PlatformImageNotFound"),
    (ACCOUNT, without(key="sku"), "InvalidRequestContent"),
]


@pytest.mark.parametrize(("key", "spoil", "refusal"), REFUSED)
def test_a_body_that_azure_would_refuse_is_refused(standing, key, spoil, refusal):
    resource = wanted(key)
    own = SCOPE.format_resource_id(resource.kind, resource.name)
    body = creation(key)
    if key == VM:  # only its creation says everything
        standing.azure.resources.pop(own.lower(), None)
    assert send(standing, "PUT", own, body).status_code < 400
    if key == VM:
        standing.azure.resources.pop(own.lower())
    spoil(body)
    assert code(send(standing, "PUT", own, body)) == refusal


def test_an_interface_takes_299_rules_of_its_load_balancer(standing):
    own, body = SCOPE.format_resource_id("load balancer", "loadBalancer"), creation(BALANCER)
    for number in range(1000, 1299):
        another_rule(frontendPort=number, backendPort=number)(body)
    refusal = "IpConfigurationLoadBalancingRuleLimitReached"
    assert code(send(standing, "PUT", own, body)) == refusal
    body["properties"]["loadBalancingRules"].pop()
    assert send(standing, "PUT", own, body).status_code == 200
    assert send(standing, "PUT", own, creation(BALANCER)).status_code == 200


def internal(body, **values):
    """The load balancer with a private front end, and what its one rule says otherwise."""
    private = {"subnet": {"id": SUBNET}, "privateIPAllocationMethod": "Static"}
    private["privateIPAddress"] = "10.0.0.250"
    (frontend,) = body["properties"]["frontendIPConfigurations"]
    frontend["properties"] = private
    body["properties"]["loadBalancingRules"][0]["properties"].update(values)
    return body


def test_every_port_is_for_an_internal_standard_load_balancer_and_leaves_none_for_others(standing):
    own = SCOPE.format_resource_id("load balancer", "another")

    def another(**values):
        text = json.dumps(internal(creation(BALANCER), **values))
        return json.loads(text.replace("loadBalancers/loadBalancer", "loadBalancers/another"))

    assert send(standing, "PUT", own, another(**EVERY_PORT)).status_code == 201
    basic = another(**EVERY_PORT) | {"sku": {"name": "Basic"}}
    assert code(send(standing, "PUT", own, basic)) == "LoadBalancingRuleHAPortsNotSupported"
    two = another(**EVERY_PORT)
    another_rule(protocol="Udp", frontendPort=53, backendPort=53)(two)
    assert code(send(standing, "PUT", own, two)) == "RulesUseSameBackendPortProtocolAndPool"
    taken = another()
    at(taken, *FRONTEND)["privateIPAddress"] = "10.0.0.4"
    assert code(send(standing, "PUT", own, taken)) == "PrivateIPAddressIsAllocated"
    alone = another()
    alone["properties"] |= {"frontendIPConfigurations": [], "loadBalancingRules": []}
    refusal = "LoadBalancerWithoutFrontendIPCantHaveChildResources"
    assert code(send(standing, "PUT", own, alone)) == refusal
    del standing.azure.resources[own.lower()]


def test_what_is_not_there_not_known_or_not_allowed_is_refused(operator):
    create_cluster(operator)
    path = SCOPE.format_resource_id("network", "network")
    body = creation(NETWORK)
    assert code(send(operator, "GET", path, version="2020-01-01")) == "InvalidApiVersionParameter"
    bad_name = SCOPE.format_resource_id("network", "net!")
    assert code(send(operator, "PUT", bad_name, body)) == "InvalidResourceName"
    elsewhere = ResourceGroupScope(SUBSCRIPTION, "no-group").format_resource_id(
        "network", "network"
    )
    assert code(send(operator, "PUT", elsewhere, body)) == "ResourceGroupNotFound"
    other = ResourceGroupScope("0" * 8, NAME).format_resource_id("network", "network")
    assert code(send(operator, "GET", other)) == "SubscriptionNotFound"
    operator.azure.providers["Microsoft.Network"] = "NotRegistered"
    assert code(send(operator, "PUT", path, body)) == "MissingSubscriptionRegistration"
    answer = requests.get(operator.azure.url + path, verify=str(operator.certificate), timeout=60)
    assert code(answer) == "AuthenticationFailed"


def test_a_machine_keeps_what_it_was_created_with_and_tells_no_custom_data(operator):
    create_cluster(operator)
    own = SCOPE.format_resource_id("virtual machine", "node1")
    found = send(operator, "GET", own).json()
    assert "customData" not in found["properties"]["osProfile"]
    assert send(operator, "PUT", own, found).status_code == 200
    assert code(send(operator, "PUT", own, creation(VM))) == "PropertyChangeNotAllowed"
