"""`deploy azure` where a company's policies forbid what it makes by default."""

import json
import re

import pytest

from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import SCOPE, made
from tests.azure.test_releases import on_cluster
from tests.azure.test_service import NETWORKS, SUBNET, network_of_others
from tests.azure.test_verbs import role

INSIDE = {"public_ips": False, "ssh_from": "10.1.0.0/16"}
OWN_SITE = "http://releases.corp.example"


def kinds(operator):
    """The kinds of what the cluster's resource group holds."""
    group = f"/resourcegroups/{NAME}/"
    found = [body for key, body in operator.azure.resources.items() if group in key]
    return {body["type"].partition("/")[2] for body in found}


def at_home(operator):
    """Private addresses may be somebody's here: ask this machine's own instead, where nobody is."""
    for name in ("nodes_info.json", "endpoints.json"):
        file = operator.state / name
        file.write_text(re.sub(r"\b10\.\d+\.\d+\.(\d+)", r"127.0.9.\1", file.read_text()))


def lives(operator):
    """A cluster is made, and hears that a node is drained; nothing differs from the plan."""
    made(operator)
    assert operator.run("plan").code == 0
    nodes = operator.read_state("nodes_info")
    assert {node["public_ip"] == node["private_ip"] for node in nodes.values()} == {True}
    at_home(operator)
    assert "ask from inside their network" in on_cluster(operator, "drain", "node2").output
    assert operator.run("plan").code == 0


def goes(operator):
    down = operator.run("down", "--yes")
    assert (down.code, kinds(operator), operator.state.exists()) == (0, set(), False), down.output


def test_where_interfaces_may_have_no_public_address_a_nat_gateway_is_the_way_out(operator):
    operator.azure.forbidden = "public addresses on interfaces"
    assert "--public-ips false --ssh-from" in operator.run("up", "--yes").refused()
    operator.settings(**INSIDE)
    fixed = operator.run("up", "--yes")
    assert "was made with other settings: run `" in fixed.output
    assert "--public-ips=true`, or first run `" in fixed.output
    goes(operator)
    lives(operator)
    (subnet,) = operator.azure.body_of("virtualNetworks", "network")["properties"]["subnets"]
    assert subnet["properties"]["natGateway"]["id"] == SCOPE.format_resource_id(
        "NAT gateway", "natGateway"
    )
    goes(operator)


def test_where_no_public_address_may_be_made_nothing_is_until_there_is_a_subnet(operator):
    operator.azure.forbidden = "public addresses"
    operator.settings(**INSIDE)
    refused = operator.run("up", "--yes").refused()
    assert "choose a subnet that reaches the Internet, and run `" in refused
    assert kinds(operator) == set()
    network_of_others(operator)
    operator.settings(**INSIDE, frontend="internal", subnet=SUBNET)
    lives(operator)
    assert "publicIPAddresses" not in kinds(operator)
    goes(operator)


def test_a_storage_account_that_the_internet_does_not_reach_is_reached_from_inside(operator):
    operator.azure.storage_closed = True
    network_of_others(operator)
    operator.settings(**INSIDE, frontend="internal", subnet=SUBNET)
    refused = operator.run("up", "--yes")
    assert "--web-site private --subnet ID`" in refused.output
    operator.settings(**INSIDE, frontend="internal", subnet=SUBNET, web_site="private")
    operator.azure.inside = False
    refused = operator.run("up", "--yes").refused()
    assert "run this from inside, where its private name is known." in refused
    assert "virtualMachines" not in kinds(operator)
    operator.azure.inside = True
    lives(operator)
    goes(operator)


def test_with_a_web_server_of_their_own_there_is_no_storage_account(operator):
    operator.azure.storage_closed = True
    operator.settings(**INSIDE, web_site=OWN_SITE)
    up = operator.run("up", "--yes")
    assert f"let that serve {operator.state}/site, now and after each release" in up.output
    assert f"bootstrap_url = {OWN_SITE}/bootstrap\n" in operator.azure.custom_data("node1")
    lives(operator)
    assert "storageAccounts" not in kinds(operator)
    asked = [record.request.path for record in operator.azure.log.records]
    assert not any("/storageAccounts" in path for path in asked)  # not each cloud answers that
    operator.settings(**INSIDE)
    assert f"--web-site={OWN_SITE}`, or first run" in operator.run("plan").output
    operator.settings(**INSIDE, web_site=OWN_SITE)
    release = json.loads((operator.state / "site" / "bootstrap" / "release.json").read_text())
    assert release["drained"] == ["node2"]
    at_home(operator)
    on_cluster(operator, "keys", "rotate")
    assert operator.run("plan").code == 0
    goes(operator)


# ---------------------------------------------------------------- images

GALLERY = f"/subscriptions/{SUBSCRIPTION}/resourceGroups/{NETWORKS}/providers/Microsoft.Compute"
HARDENED = f"{GALLERY}/galleries/golden/images/hardened"
LEVEL_1 = "hardened:ubuntu:level-1:latest"
PLAN = {"publisher": "hardened", "product": "ubuntu", "name": "level-1"}


def gallery(operator):
    """An image of the company's own, made from one that is sold."""
    network_of_others(operator)
    operator.azure.resources[HARDENED.lower()] = {
        **{"id": HARDENED, "name": "hardened", "type": "Microsoft.Compute/galleries/images"},
        **{"location": "swedencentral", "properties": {"purchasePlan": PLAN}},
    }


@pytest.mark.parametrize("image", [LEVEL_1, f"{HARDENED}/versions/1.0.0"])
def test_the_terms_of_an_image_that_is_sold_are_asked_for_before_anything_is_made(operator, image):
    gallery(operator)
    operator.settings(image=image)
    refused = operator.run("up", "--yes")
    accept = "--publisher hardened --offer ubuntu --plan level-1`"
    assert f"run `az vm image terms accept {accept}" in refused.output
    assert (refused.code, operator.azure.groups.keys()) == (2, {NETWORKS})
    operator.azure.accepted.add(("hardened", "ubuntu", "level-1"))
    made(operator)
    assert operator.azure.body_of("virtualMachines", "node1")["plan"] == PLAN
    template = json.JSONDecoder().raw_decode(operator.run("template").output)[0]
    assert [one["plan"] for one in template["resources"] if "plan" in one] == [PLAN] * 3
    assert operator.run("plan").code == 0


def test_for_an_image_without_a_plan_the_role_of_before_is_enough(operator):
    operator.azure.allowed = tuple(role("Actions"))
    operator.settings(image="Debian:debian-12:12-gen2:latest")
    made(operator)
