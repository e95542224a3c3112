"""Tests of load balancer ports, internal load balancers and existing subnets."""

import json

import pytest

from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import list_mutations, run_up, take_snapshot
from tests.azure.support.scenarios import NETWORK_GROUP, SUBNET, add_existing_network
from tests.support.messages import assert_names


def occupy_address(operator, address):
    """Add a foreign network interface that uses `address` in the existing subnet."""
    foreign = operator.azure.get_resource("networkInterfaces", "theirs")
    more = json.loads(json.dumps(foreign).replace("/theirs", f"/at-{address}"))
    (part,) = more["properties"]["ipConfigurations"]
    part["properties"]["privateIPAddress"] = address
    operator.azure.resources[more["id"].lower()] = {**more, "name": f"at-{address}"}


def get_load_balancer(operator):
    return operator.azure.get_resource("loadBalancers", "loadBalancer")["properties"]


# ---------------------------------------------------------------- ports


def test_redeployment_closes_ports_removed_from_settings(operator):
    operator.write_settings(ports=["443", "udp/5060"])
    run_up(operator)
    assert operator.run("plan").code == 0  # Azure drops the TCP reset flag of UDP rules.
    foreign = json.loads(json.dumps(get_load_balancer(operator)["loadBalancingRules"][0]))
    foreign["name"] = "theirs"
    foreign["properties"]["frontendPort"] = 99
    foreign["properties"]["backendPort"] = 99
    get_load_balancer(operator)["loadBalancingRules"].append(foreign)
    operator.write_settings(ports="8443", idle_minutes=30, tcp_reset=False)
    plan = operator.run("plan")
    assert "loadBalancingRules[tcp-443]: " in plan.output
    run_up(operator)
    rules = get_load_balancer(operator)["loadBalancingRules"]
    assert {rule["name"] for rule in rules} == {"tcp-8443", "theirs"}
    firewall = operator.azure.get_firewall_rules("node1")
    assert firewall["AllowTcpFromInternet"]["destinationPortRange"] == "8443"
    assert "AllowUdpFromInternet" not in firewall
    assert operator.run("plan").code == 0


def test_load_balancer_probe_uses_configured_agent_port(operator):
    operator.write_settings(cluster_port=8080)
    run_up(operator)
    (probe,) = get_load_balancer(operator)["probes"]
    assert probe["properties"]["port"] == 8080
    assert probe["properties"]["requestPath"] == "/probe.html"
    assert "cluster_port = 8080\n" in operator.azure.get_custom_data("node1")
    assert operator.azure.groups[NAME]["tags"]["cluster-port"] == "8080"
    assert operator.read_state("endpoints")["cluster_port"] == "8080"
    assert operator.run("plan").code == 0


# ---------------------------------------------------------------- an internal load balancer


def test_internal_load_balancer_has_only_a_zone_redundant_private_address(operator):
    operator.write_settings(frontend="internal", ports="all", idle_minutes=100)
    outcome = operator.run("up", "--yes")
    assert_names(outcome.output, "http://10.0.0.254/")
    assert "curl http" not in outcome.output  # The address is not reachable from here.
    assert f"status --cluster {NAME}\n" in outcome.output
    (frontend,) = get_load_balancer(operator)["frontendIPConfigurations"]
    assert frontend["zones"] == ["1", "2", "3"]
    assert frontend["properties"]["privateIPAddress"] == "10.0.0.254"
    assert "publicIPAddress" not in frontend["properties"]
    (rule,) = get_load_balancer(operator)["loadBalancingRules"]
    assert rule["name"] == "all-ports"
    ha_ports = {"protocol": "All", "frontendPort": 0, "backendPort": 0, "idleTimeoutInMinutes": 100}
    assert (ha_ports | {"enableTcpReset": True}).items() <= rule["properties"].items()
    names = {b["name"] for b in operator.azure.resources.values() if "publicIPAddr" in b["type"]}
    assert names == {"node1PublicIp", "node2PublicIp", "node3PublicIp"}
    assert "Internet" not in str(operator.azure.get_firewall_rules("node1"))
    assert operator.read_state("endpoints")["load_balancer"] == "http://10.0.0.254"
    assert operator.run("plan").code == 0
    assert operator.run("down", "--yes").code == 0
    assert operator.azure.resources == {}


def test_redeployment_keeps_subnet_added_by_user(operator):
    operator.write_settings(frontend="internal")
    run_up(operator)
    network = operator.azure.get_resource("virtualNetworks", "network")["properties"]
    network["addressSpace"]["addressPrefixes"].append("10.1.0.0/16")
    clients = {"name": "clients", "properties": {"addressPrefix": "10.1.1.0/24"}}
    network["subnets"].append(clients)
    assert operator.run("plan").code == 0
    operator.write_settings(frontend="internal", tags={"team": "web"})
    run_up(operator)
    network = operator.azure.get_resource("virtualNetworks", "network")["properties"]
    assert network["addressSpace"]["addressPrefixes"] == ["10.0.0.0/24", "10.1.0.0/16"]
    assert [subnet["name"] for subnet in network["subnets"]] == ["nodes", "clients"]
    network["addressSpace"]["addressPrefixes"] = ["10.1.0.0/16"]
    plan = operator.run("plan")
    assert "addressSpace.addressPrefixes: 10.1.0.0/16 -> 10.0.0.0/24" in plan.output


# ---------------------------------------------------------------- an existing network


def test_nodes_get_free_ip_addresses_in_existing_subnet(operator):
    add_existing_network(operator)
    operator.write_settings(subnet=SUBNET, frontend="internal")
    run_up(operator)
    (frontend,) = get_load_balancer(operator)["frontendIPConfigurations"]
    assert frontend["properties"]["subnet"]["id"] == SUBNET
    node_addresses = [entry["private_ip"] for entry in operator.read_state("nodes_info").values()]
    frontend_ip = frontend["properties"]["privateIPAddress"]
    assert sorted([frontend_ip, *node_addresses]) == [f"10.9.1.{number}" for number in (5, 6, 7, 8)]
    assert operator.read_state("endpoints")["load_balancer"] == f"http://{frontend_ip}"
    actual = operator.azure.get_cloud_init_files("node3")[
        "/etc/bootstrap/first-boot/nodes_info.json"
    ]
    assert json.loads(actual["content"]) == operator.read_state("nodes_info")
    assert "AllowPingFromNetwork" not in operator.azure.get_firewall_rules("node1")
    assert operator.run("plan").code == 0

    nic = operator.azure.get_resource("networkInterfaces", "node1-nic")
    pinned = [frontend["properties"], nic["properties"]["ipConfigurations"][0]["properties"]]
    assert [part["privateIPAllocationMethod"] for part in pinned] == ["Dynamic", "Dynamic"]
    for part in pinned:
        part["privateIPAllocationMethod"] = "Static"
    assert operator.run("plan").code == 0
    operator.write_settings(subnet=SUBNET, frontend="internal", tags={"team": "web"})
    run_up(operator)
    (frontend,) = get_load_balancer(operator)["frontendIPConfigurations"]
    assert frontend["properties"]["privateIPAllocationMethod"] == "Static"


@pytest.mark.parametrize("frontend", ["public", "internal"])
def test_deployment_does_not_modify_existing_virtual_network(operator, frontend):
    add_existing_network(operator)
    before = operator.azure.snapshot()
    operator.write_settings(subnet=SUBNET, frontend=frontend)
    cluster = take_snapshot(run_up(operator))
    operator.azure.remove_vm("node2")
    run_up(operator)
    assert take_snapshot(operator) == cluster
    assert operator.run("down", "--yes").code == 0
    assert operator.azure.snapshot()["resources"] == before["resources"]
    assert not any(NETWORK_GROUP in request.path for request in list_mutations(operator.azure))


@pytest.mark.parametrize(
    ("missing", "message"),
    [
        ("read", "AuthorizationFailed: The client does not have authorization to perform action"),
        ("subnets/join/action", "LinkedAuthorizationFailed: The client has permission to perform"),
    ],
)
def test_error_names_missing_permission_on_existing_virtual_network(operator, missing, message):
    add_existing_network(operator)
    others = ("Microsoft.Compute/*", "Microsoft.Storage/*", "Microsoft.Resources/*")
    kinds = ("locations", "loadBalancers", "networkInterfaces", "publicIPAddresses")
    network = [f"Microsoft.Network/{kind}/*" for kind in (*kinds, "networkSecurityGroups")]
    allowed = {"read", "write", "subnets/join/action"} - {missing}
    of_networks = [f"Microsoft.Network/virtualNetworks/{action}" for action in allowed]
    operator.azure.allowed = (*others, *network, *of_networks)
    operator.write_settings(subnet=SUBNET)
    output = operator.run("up", "--yes").expect_error()
    assert message in output
    assert f"Microsoft.Network/virtualNetworks/{missing}'" in output
    operator.azure.allowed = ("*",)
    run_up(operator)


@pytest.mark.parametrize(("frontend", "free"), [("public", 3), ("internal", 4)])
def test_subnet_with_too_few_free_addresses_is_rejected(operator, frontend, free):
    add_existing_network(operator)
    operator.write_settings(subnet=SUBNET, frontend=frontend)
    # Leave one address fewer than the cluster needs.
    for index in range(11 - 1 - free + 1):  # A /28 has 11 usable addresses; 1 is in use.
        occupy_address(operator, f"10.9.1.{14 - index}")
    outcome = operator.run("up", "--yes")
    assert outcome.code == 2, outcome.output
    assert list_mutations(operator.azure) == [], outcome.output
    assert_names(outcome.output, SUBNET, free - 1, free)
    operator.azure.resources.popitem()
    run_up(operator)
    assert operator.run("plan").code == 0  # The subnet is full, but no address is needed.


@pytest.mark.parametrize("closed", [{"frontend": "internal"}, {"cluster_port": 8080}])
def test_firewalled_nodes_behind_nat_gateway_must_communicate_over_private_ips(operator, closed):
    """Traffic to a public address comes from the gateway's address, which no node allows."""
    add_existing_network(operator)
    (web,) = operator.azure.get_resource("virtualNetworks", "hub")["properties"]["subnets"]
    web["properties"]["natGateway"] = {"id": f"{SUBNET.partition('/virtual')[0]}/natGateways/nat-1"}
    operator.write_settings(subnet=SUBNET)
    assert operator.run("plan").code == 3  # The nodes accept any source, so this works.
    operator.write_settings(subnet=SUBNET, **closed)
    outcome = operator.run("up", "--yes")
    assert outcome.code == 2, outcome.output
    assert list_mutations(operator.azure) == [], outcome.output
    assert_names(outcome.output, SUBNET, "nat-1")
    assert "--peer-address private`" in outcome.output
    operator.write_settings(subnet=SUBNET, peer_address="private", **closed)
    run_up(operator)
    assert operator.run("plan").code == 0
