"""Who is let through to which port: the rules that `azure up` sends, as rows of words.

A row is a sentence, lines of `cluster.toml`, and how these change what is `USUAL`. Nothing is sent
here: `test_service` does that.
"""

import pytest

from deploy.azure.resources import build_resources
from deploy.cluster.plan import assign_addresses, build_plan
from deploy.cluster.settings import merge_settings, read_cluster_toml
from tests.azure.support.fake_azure.rules import firewall
from tests.azure.support.helpers import KEPT, SCOPE, SSH_KEY

USUAL = """
http: Tcp 80, 4 min, reset
AllowHttpFromInternet: Tcp 80 from Internet
AllowSshFromOperator: Tcp 22 from 192.0.2.77/32
AllowPingFromNetwork: Icmp * from 10.0.0.0/24
""".strip().split("\n")
"""One port of the load balancer, and the firewall of each node."""

ROWS = """
Each port has a rule of the load balancer, and is open by its protocol. Markers are for the cluster.
    ports = ["443", "1433", "udp/5060"]
    idle_minutes = 30
    tcp_reset = false
    - http: Tcp 80, 4 min, reset
    - AllowHttpFromInternet: Tcp 80 from Internet
    + tcp-443: Tcp 443, 30 min
    + tcp-1433: Tcp 1433, 30 min
    + udp-5060: Udp 5060
    + AllowTcpFromInternet: Tcp 443 1433 from Internet
    + AllowUdpFromInternet: Udp 5060 from Internet
    + AllowHttpFromProbe: Tcp 80 from AzureLoadBalancer
    + AllowHttpFromOperator: Tcp 80 from 192.0.2.77/32
    + DenyHttpFromOthers: Tcp 80 from *
    + AllowHttpFromPeers: Tcp 80 from PUBLIC PRIVATE

Nodes go on with the old peer_address until they have heard of the new one: both stay open.
    ports = "443"
    peer_address = "private"
    - http: Tcp 80, 4 min, reset
    - AllowHttpFromInternet: Tcp 80 from Internet
    + tcp-443: Tcp 443, 4 min, reset
    + AllowTcpFromInternet: Tcp 443 from Internet
    + AllowHttpFromProbe: Tcp 80 from AzureLoadBalancer
    + AllowHttpFromOperator: Tcp 80 from 192.0.2.77/32
    + DenyHttpFromOthers: Tcp 80 from *
    + AllowHttpFromPeers: Tcp 80 from PUBLIC PRIVATE

A port of the cluster's own is open to nobody else.
    cluster_port = 8080
    + AllowHttpFromProbe: Tcp 8080 from AzureLoadBalancer
    + AllowHttpFromOperator: Tcp 8080 from 192.0.2.77/32
    + DenyHttpFromOthers: Tcp 8080 from *
    + AllowHttpFromPeers: Tcp 8080 from PUBLIC PRIVATE

Whom an internal load balancer serves is no reason to keep the operator from the nodes.
    frontend = "internal"
    ports = "all"
    http_from = ["10.0.0.0/8"]
    - http: Tcp 80, 4 min, reset
    - AllowHttpFromInternet: Tcp 80 from Internet
    + all-ports: All 0, 4 min, reset
    + AllowAllFromRanges: * * from 10.0.0.0/8
    + AllowHttpFromOperator: Tcp 80 from 192.0.2.77/32
    + AllowHttpFromPeers: Tcp 80 from PUBLIC

Nodes behind closed ports let each other's public addresses through, if they use these.
    http_from = "203.0.113.0/24"
    - AllowHttpFromInternet: Tcp 80 from Internet
    + AllowHttpFromRanges: Tcp 80 from 203.0.113.0/24
    + AllowHttpFromPeers: Tcp 80 from PUBLIC

In their own network they need no rule.
    http_from = "203.0.113.0/24"
    peer_address = "private"
    - AllowHttpFromInternet: Tcp 80 from Internet
    + AllowHttpFromRanges: Tcp 80 from 203.0.113.0/24

A range that another one includes is left out: Azure refuses both in one rule.
    ssh_from = ["198.51.100.7", "198.51.100.0/24", "198.51.100.0/24"]
    - AllowSshFromOperator: Tcp 22 from 192.0.2.77/32
    + AllowSshFromOperator: Tcp 22 from 198.51.100.0/24

Ranges that only touch stay two.
    ssh_from = ["198.51.100.0/25", "198.51.100.128/25"]
    - AllowSshFromOperator: Tcp 22 from 192.0.2.77/32
    + AllowSshFromOperator: Tcp 22 from 198.51.100.0/25 198.51.100.128/25

An address is a range, and a netmask a number of bits.
    ssh_from = ["203.0.113.0/255.255.255.0", "198.51.100.7"]
    - AllowSshFromOperator: Tcp 22 from 192.0.2.77/32
    + AllowSshFromOperator: Tcp 22 from 203.0.113.0/24 198.51.100.7/32

Everybody includes all others.
    ssh_from = ["203.0.113.0/24", "0.0.0.0/0", "198.51.100.0/24"]
    - AllowSshFromOperator: Tcp 22 from 192.0.2.77/32
    + AllowSshFromOperator: Tcp 22 from 0.0.0.0/0
"""
PUBLIC = {f"node{n}": f"192.0.2.{n}" for n in (1, 2, 3)}


def sent(file):
    """A line for each rule of the load balancer, and of the firewall of node1."""
    settings = merge_settings({"ssh_from": ("192.0.2.77/32",)}, read_cluster_toml(file))
    plan = assign_addresses(build_plan(settings), PUBLIC)
    bodies = {each.key: each.body for each in build_resources(plan, SCOPE, KEPT, SSH_KEY)}
    for each in bodies["load balancer loadBalancer"]["properties"]["loadBalancingRules"]:
        rule = each["properties"]
        idle = f", {rule['idleTimeoutInMinutes']} min" if "idleTimeoutInMinutes" in rule else ""
        reset = ", reset" * rule.get("enableTcpReset", False)
        yield f"{each['name']}: {rule['protocol']} {rule['frontendPort']}{idle}{reset}"
    firewall("node1-nsg", bodies["firewall node1-nsg"], {})  # as Azure would take it
    for each in bodies["firewall node1-nsg"]["properties"]["securityRules"]:
        name, rule = each["name"], each["properties"]
        assert name.startswith(rule["access"])
        ports = rule.get("destinationPortRanges") or [rule["destinationPortRange"]]
        sources = rule.get("sourceAddressPrefixes") or [rule["sourceAddressPrefix"]]
        line = f"{name}: {rule['protocol']} {' '.join(ports)} from {' '.join(sources)}"
        line = line.replace(" ".join(f"{ip}/32" for ip in PUBLIC.values()), "PUBLIC")
        yield line.replace("10.0.0.4/32 10.0.0.5/32 10.0.0.6/32", "PRIVATE")


def test_without_a_word_about_it_port_80_is_forwarded_and_open_to_everybody(tmp_path):
    file = tmp_path / "cluster.toml"
    file.touch()
    assert [*sent(file)] == USUAL


@pytest.mark.parametrize("row", ROWS.strip().split("\n\n"), ids=lambda row: row.split("\n")[0])
def test_settings_change_the_rules_as_the_row_says(tmp_path, row):
    lines = [line.strip() for line in row.split("\n")[1:]]
    changes = [line for line in lines if line.startswith(("- ", "+ "))]
    file = tmp_path / "cluster.toml"
    file.write_text("\n".join(line for line in lines if line not in changes))
    found = [*sent(file)]
    gone = [f"- {line}" for line in USUAL if line not in found]
    assert gone + [f"+ {line}" for line in found if line not in USUAL] == changes
