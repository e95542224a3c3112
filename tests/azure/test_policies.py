"""Tests of clusters in subscriptions whose policies forbid the default resources."""

import json
import re

import pytest

from deploy.azure.hints.error_hints import ERROR_HINTS
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import SCOPE, run_up
from tests.azure.support.scenarios import (
    PRIVATE_SETTINGS,
    SUBNET,
    add_existing_network,
    run_on_cluster,
)
from tests.support.messages import assert_names

pytestmark = pytest.mark.rotating

CUSTOM_SITE_URL = "http://releases.corp.example"


def list_resource_types(operator):
    """Return the types of the resources in the cluster's resource group."""
    group = f"/resourcegroups/{NAME}/"
    found = [body for key, body in operator.azure.resources.items() if group in key]
    return {body["type"].partition("/")[2] for body in found}


def redirect_nodes_to_loopback(operator):
    """Replace the nodes' private addresses, which may be real hosts on the tester's network."""
    for name in ("nodes_info.json", "endpoints.json"):
        file = operator.state / name
        file.write_text(re.sub(r"\b10\.\d+\.\d+\.(\d+)", r"127.0.9.\1", file.read_text()))


def assert_cluster_works(operator):
    """Create a cluster, drain a node, and check that `plan` finds no differences."""
    run_up(operator)
    assert operator.run("plan").code == 0
    nodes = operator.read_state("nodes_info")
    assert {node["public_ip"] == node["private_ip"] for node in nodes.values()} == {True}
    redirect_nodes_to_loopback(operator)
    run_on_cluster(operator, "drain", "node2")
    assert operator.run("plan").code == 0


def assert_down_removes_everything(operator):
    down = operator.run("down", "--yes")
    assert down.code == 0, down.output
    assert list_resource_types(operator) == set(), down.output
    assert not operator.state.exists(), down.output


def test_cluster_without_public_node_addresses_uses_nat_gateway(operator):
    operator.azure.forbidden = "public addresses on interfaces"
    assert "--public-ips false --ssh-from" in operator.run("up", "--yes").expect_error()
    operator.write_settings(**PRIVATE_SETTINGS)
    fixed = operator.run("up", "--yes")
    assert_names(fixed.output, "--public-ips=true`", " azure down ")
    assert_down_removes_everything(operator)
    assert_cluster_works(operator)
    (subnet,) = operator.azure.get_resource("virtualNetworks", "network")["properties"]["subnets"]
    assert subnet["properties"]["natGateway"]["id"] == SCOPE.format_resource_id(
        "NAT gateway", "natGateway"
    )
    assert_down_removes_everything(operator)


@pytest.mark.wording
def test_output_says_that_private_cluster_is_reachable_only_from_its_network(operator):
    operator.write_settings(**PRIVATE_SETTINGS, frontend="internal")
    output = operator.run("up", "--yes").expect_success()
    assert "reachable at http://10.0.0.254/, only from inside its network, as" in output
    redirect_nodes_to_loopback(operator)
    assert "from inside their network" in run_on_cluster(operator, "drain", "node2").output


def test_existing_subnet_is_required_if_policy_forbids_public_ips(operator):
    operator.azure.forbidden = "public addresses"
    operator.write_settings(**PRIVATE_SETTINGS)
    refused = operator.run("up", "--yes").expect_error()
    assert_names(refused, "`az network vnet list ", "--subnet ID")
    assert list_resource_types(operator) == set()
    add_existing_network(operator)
    operator.write_settings(**PRIVATE_SETTINGS, frontend="internal", subnet=SUBNET)
    assert_cluster_works(operator)
    assert "publicIPAddresses" not in list_resource_types(operator)
    assert_down_removes_everything(operator)


def test_private_storage_account_requires_deploying_from_inside_its_network(operator):
    operator.azure.storage_closed = True
    add_existing_network(operator)
    operator.write_settings(**PRIVATE_SETTINGS, frontend="internal", subnet=SUBNET)
    refused = operator.run("up", "--yes")
    assert " --no-wait --web-site private`" in refused.output  # The configured subnet is kept.
    assert "azure down" not in refused.output
    operator.write_settings(
        **PRIVATE_SETTINGS, frontend="internal", subnet=SUBNET, web_site="private"
    )
    operator.azure.inside = False
    refused = operator.run("up", "--yes").expect_error()
    assert dict(ERROR_HINTS)["AuthorizationFailure"] in refused
    assert "virtualMachines" not in list_resource_types(operator)
    operator.azure.inside = True
    assert_cluster_works(operator)
    assert_down_removes_everything(operator)


def test_cluster_with_custom_web_server_has_no_storage_account(operator):
    operator.azure.storage_closed = True
    operator.write_settings(**PRIVATE_SETTINGS, web_site=CUSTOM_SITE_URL)
    up = operator.run("up", "--yes")
    assert_names(up.output, f"{operator.state}/site", f"{CUSTOM_SITE_URL}/bootstrap")
    assert f"bootstrap_url = {CUSTOM_SITE_URL}/bootstrap\n" in operator.azure.get_custom_data(
        "node1"
    )
    assert_cluster_works(operator)
    assert "storageAccounts" not in list_resource_types(operator)
    paths = [record.request.path for record in operator.azure.log.records]
    assert not any("/storageAccounts" in path for path in paths)  # Some clouds lack this API.
    operator.write_settings(**PRIVATE_SETTINGS)
    assert_names(operator.run("plan").output, f'web_site = "{CUSTOM_SITE_URL}"')
    operator.write_settings(**PRIVATE_SETTINGS, web_site="public")
    assert_names(operator.run("plan").output, f"--web-site={CUSTOM_SITE_URL}`", f"{NAME}-2`")
    operator.write_settings(**PRIVATE_SETTINGS, web_site=CUSTOM_SITE_URL)
    release = json.loads((operator.state / "site" / "bootstrap" / "release.json").read_text())
    assert release["drained"] == ["node2"]
    redirect_nodes_to_loopback(operator)
    run_on_cluster(operator, "undrain", "node2")
    assert operator.run("plan").code == 0
    assert_down_removes_everything(operator)
