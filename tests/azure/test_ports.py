"""Tests of the load balancer and firewall rules that are built from the settings.

Each case has a title, lines of `cluster.toml`, and the resulting changes to `DEFAULT_RULES`. No
request is sent here; `test_networking.py` does that.
"""

import pytest

from deploy.azure.resources import build_resources
from deploy.cluster.plan import assign_addresses, build_plan
from deploy.cluster.settings import merge_settings, read_cluster_toml
from tests.azure.support.fake_azure.rules import check_firewall
from tests.azure.support.helpers import IMMUTABLE_SETTINGS, SCOPE, SSH_KEY

DEFAULT_RULES = """
http: Tcp 80, 4 min, reset
AllowHttpFromInternet: Tcp 80 from Internet
AllowSshFromOperator: Tcp 22 from 192.0.2.77/32
AllowPingFromNetwork: Icmp * from 10.0.0.0/24
""".strip().split("\n")
"""The load balancer's only rule, followed by the firewall rules of each node."""

CASES = """
Each port is forwarded and opened, and port 80 is restricted to the cluster.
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

Both peer addresses stay open, because nodes learn of a new peer_address late.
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

A separate cluster port is open only to the probe, the operator and peers.
    cluster_port = 8080
    + AllowHttpFromProbe: Tcp 8080 from AzureLoadBalancer
    + AllowHttpFromOperator: Tcp 8080 from 192.0.2.77/32
    + DenyHttpFromOthers: Tcp 8080 from *
    + AllowHttpFromPeers: Tcp 8080 from PUBLIC PRIVATE

The operator can still reach the nodes behind an internal load balancer.
    frontend = "internal"
    ports = "all"
    http_from = ["10.0.0.0/8"]
    - http: Tcp 80, 4 min, reset
    - AllowHttpFromInternet: Tcp 80 from Internet
    + all-ports: All 0, 4 min, reset
    + AllowAllFromRanges: * * from 10.0.0.0/8
    + AllowHttpFromProbe: Tcp 80 from AzureLoadBalancer
    + AllowHttpFromOperator: Tcp 80 from 192.0.2.77/32
    + DenyHttpFromOthers: Tcp 80 from *
    + DenyTcpFromOthers: Tcp 1-21 23-79 81-65535 from *
    + DenyUdpFromOthers: Udp * from *
    + AllowHttpFromPeers: Tcp 80 from PUBLIC PRIVATE

Restricted nodes allow the public addresses of their peers.
    http_from = "203.0.113.0/24"
    - AllowHttpFromInternet: Tcp 80 from Internet
    + AllowHttpFromRanges: Tcp 80 from 203.0.113.0/24
    + AllowHttpFromPeers: Tcp 80 from PUBLIC

Private peer addresses need no rule.
    http_from = "203.0.113.0/24"
    peer_address = "private"
    - AllowHttpFromInternet: Tcp 80 from Internet
    + AllowHttpFromRanges: Tcp 80 from 203.0.113.0/24

A range inside another is dropped, because Azure refuses overlaps.
    ssh_from = ["198.51.100.7", "198.51.100.0/24", "198.51.100.0/24"]
    - AllowSshFromOperator: Tcp 22 from 192.0.2.77/32
    + AllowSshFromOperator: Tcp 22 from 198.51.100.0/24

Adjacent ranges are not merged.
    ssh_from = ["198.51.100.0/25", "198.51.100.128/25"]
    - AllowSshFromOperator: Tcp 22 from 192.0.2.77/32
    + AllowSshFromOperator: Tcp 22 from 198.51.100.0/25 198.51.100.128/25

Addresses and netmasks are converted to CIDR notation.
    ssh_from = ["203.0.113.0/255.255.255.0", "198.51.100.7"]
    - AllowSshFromOperator: Tcp 22 from 192.0.2.77/32
    + AllowSshFromOperator: Tcp 22 from 203.0.113.0/24 198.51.100.7/32

0.0.0.0/0 replaces all other ranges.
    ssh_from = ["203.0.113.0/24", "0.0.0.0/0", "198.51.100.0/24"]
    - AllowSshFromOperator: Tcp 22 from 192.0.2.77/32
    + AllowSshFromOperator: Tcp 22 from 0.0.0.0/0
"""
PUBLIC = {f"node{n}": f"192.0.2.{n}" for n in (1, 2, 3)}


def describe_rules(file):
    """Yield one line for each rule of the load balancer and of node1's firewall."""
    settings = merge_settings({"ssh_from": ("192.0.2.77/32",)}, read_cluster_toml(file))
    plan = assign_addresses(build_plan(settings), PUBLIC)
    bodies = {
        each.key: each.body for each in build_resources(plan, SCOPE, IMMUTABLE_SETTINGS, SSH_KEY)
    }
    for each in bodies["load balancer loadBalancer"]["properties"]["loadBalancingRules"]:
        rule = each["properties"]
        idle = f", {rule['idleTimeoutInMinutes']} min" if "idleTimeoutInMinutes" in rule else ""
        reset = ", reset" if rule.get("enableTcpReset") else ""
        yield f"{each['name']}: {rule['protocol']} {rule['frontendPort']}{idle}{reset}"
    check_firewall(
        "node1-nsg", bodies["firewall node1-nsg"], {}
    )  # Raises if Azure would refuse it.
    for each in bodies["firewall node1-nsg"]["properties"]["securityRules"]:
        name = each["name"]
        rule = each["properties"]
        assert name.startswith(rule["access"])
        ports = rule.get("destinationPortRanges") or [rule["destinationPortRange"]]
        sources = rule.get("sourceAddressPrefixes") or [rule["sourceAddressPrefix"]]
        line = f"{name}: {rule['protocol']} {' '.join(ports)} from {' '.join(sources)}"
        line = line.replace(" ".join(f"{ip}/32" for ip in PUBLIC.values()), "PUBLIC")
        yield line.replace("10.0.0.4/32 10.0.0.5/32 10.0.0.6/32", "PRIVATE")


def test_port_80_is_forwarded_and_public_by_default(tmp_path):
    file = tmp_path / "cluster.toml"
    file.touch()
    assert [*describe_rules(file)] == DEFAULT_RULES


@pytest.mark.parametrize("row", CASES.strip().split("\n\n"), ids=lambda row: row.split("\n")[0])
def test_settings_produce_expected_load_balancer_and_firewall_rules(tmp_path, row):
    lines = [line.strip() for line in row.split("\n")[1:]]
    changes = [line for line in lines if line.startswith(("- ", "+ "))]
    file = tmp_path / "cluster.toml"
    file.write_text("\n".join(line for line in lines if line not in changes))
    found = [*describe_rules(file)]
    removed = [f"- {line}" for line in DEFAULT_RULES if line not in found]
    assert removed + [f"+ {line}" for line in found if line not in DEFAULT_RULES] == changes
