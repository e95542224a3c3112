"""A given `http_from` also restricts the virtual network of an internal load balancer."""

import ipaddress
import os
import pty
import subprocess
import sys

import pytest

from tests.azure.support.fake_azure.operator import TIMEOUT_SECONDS
from tests.azure.support.helpers import run_up
from tests.azure.support.scenarios import SUBNET, add_existing_network
from tests.azure.support.templates import deploy_template, generate_template
from tests.support.messages import assert_names

CLIENT = "10.1.0.7"
OPERATOR = "10.2.0.7"
STRANGER = "10.3.0.7"
PROBE = "AzureLoadBalancer"
INTERNAL = {
    "frontend": "internal",
    "ssh_from": ["10.2.0.0/24"],
    "image": "Debian:debian-13:13-gen2:latest",
    "cluster_port": 8001,
    "ports": ["5432"],
}
FILTERED = INTERNAL | {"http_from": ["10.1.0.0/24"]}


def covers_port(text, port):
    first, _, last = text.replace("*", "0-65535").partition("-")
    return int(first) <= port <= int(last or first)


def covers_source(text, source):
    if text[0].isdigit() and source[0].isdigit():
        return ipaddress.ip_address(source) in ipaddress.ip_network(text)
    return text in ("*", source)


def is_admitted(operator, source, port, protocol="Tcp"):
    """Apply node1's rules to a machine in a peered network, which Azure admits by default."""
    rules = operator.azure.get_firewall_rules("node1").values()
    for rule in sorted(rules, key=lambda rule: rule["priority"]):
        ports = rule.get("destinationPortRanges") or [rule["destinationPortRange"]]
        sources = rule.get("sourceAddressPrefixes") or [rule["sourceAddressPrefix"]]
        if (
            rule["protocol"] in ("*", protocol)
            and any(covers_port(text, port) for text in ports)
            and any(covers_source(text, source) for text in sources)
        ):
            return rule["access"] == "Allow"
    return True


def run_up_at_terminal(operator, answers):
    controller, terminal = pty.openpty()
    try:
        os.write(controller, answers.encode())
        command = [sys.executable, "-m", "deploy", *operator.build_arguments("up")]
        subprocess.run(
            command,
            env=operator.environment,
            cwd=operator.folder,
            stdin=terminal,
            timeout=TIMEOUT_SECONDS,
            check=True,
        )
    finally:
        os.close(controller)
        os.close(terminal)


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("changes", "port", "protocol"),
    [
        ({"ports": ["5432", "udp/53"]}, 53, "Udp"),
        ({"ports": ["80"], "cluster_port": 80}, 80, "Tcp"),
        ({"ports": ["80"], "cluster_port": 80, "public_ips": False}, 80, "Tcp"),
        ({"ports": ["all"]}, 5432, "Tcp"),
        ({"ports": ["all"], "subnet": SUBNET, "public_ips": False}, 5432, "Tcp"),
        ({"subnet": SUBNET, "public_ips": False}, 5432, "Tcp"),
    ],
    ids=["udp", "shared port", "private peers", "all", "all in a subnet", "subnet"],
)
def test_new_cluster_admits_only_its_clients_and_keeps_its_heartbeats(
    operator, changes, port, protocol
):
    add_existing_network(operator)
    settings = FILTERED | changes
    operator.write_settings(**settings)
    run_up(operator)
    assert is_admitted(operator, CLIENT, port, protocol)
    assert not is_admitted(operator, STRANGER, port, protocol)
    peer = operator.read_state("nodes_info")["node2"]["public_ip"]
    for source in (peer, PROBE, OPERATOR):
        assert is_admitted(operator, source, settings["cluster_port"]), source
    assert is_admitted(operator, OPERATOR, 22)
    assert "not yet" not in operator.run("plan").expect_success()


def test_running_cluster_gets_the_rule_only_after_a_confirmation_at_a_terminal(operator):
    operator.write_settings(**INTERNAL)
    run_up(operator)
    operator.write_settings(**FILTERED)
    assert_names(operator.run("up", "--yes").expect_success(), "`http_from`", "terminal")
    operator.run("up", typed="y\ny\n").expect_success()
    run_up_at_terminal(operator, "n\n")
    template = operator.run("template").expect_success()
    assert_names(template, "terminal")
    assert "DenyTcpFromOthers" not in template
    assert is_admitted(operator, STRANGER, 5432)

    run_up_at_terminal(operator, "y\ny\n")
    assert not is_admitted(operator, STRANGER, 5432)
    assert deploy_template(operator, generate_template(operator)).ok
    assert "not yet" not in operator.run("up", "--yes").expect_success()
    assert not is_admitted(operator, STRANGER, 5432)
    assert is_admitted(operator, CLIENT, 5432)
