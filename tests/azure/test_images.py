"""Tests of VM images from the marketplace and from a company's gallery."""

import pytest

from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.helpers import run_up
from tests.azure.support.scenarios import NETWORK_GROUP, add_existing_network, read_documented_role
from tests.azure.support.templates import generate_template

GALLERY = (
    f"/subscriptions/{SUBSCRIPTION}/resourceGroups/{NETWORK_GROUP}/providers/Microsoft.Compute"
)
HARDENED = f"{GALLERY}/galleries/golden/images/hardened"
LEVEL_1 = "hardened:ubuntu:level-1:latest"
PLAN = {"publisher": "hardened", "product": "ubuntu", "name": "level-1"}


def add_gallery_image(operator):
    """Add a company image that is derived from a marketplace image with a purchase plan."""
    add_existing_network(operator)
    operator.azure.resources[HARDENED.lower()] = {
        "id": HARDENED,
        "name": "hardened",
        "type": "Microsoft.Compute/galleries/images",
        "location": "swedencentral",
        "properties": {"purchasePlan": PLAN},
    }


@pytest.mark.parametrize("image", [LEVEL_1, f"{HARDENED}/versions/1.0.0"])
def test_deployment_is_refused_until_vm_image_terms_are_accepted(operator, image):
    add_gallery_image(operator)
    operator.write_settings(image=image)
    refused = operator.run("up", "--yes")
    accept = "--publisher hardened --offer ubuntu --plan level-1"
    accept += f" --subscription {operator.azure.subscription}"
    assert f"`az vm image terms accept {accept}`" in refused.output
    assert refused.code == 2
    assert operator.azure.groups.keys() == {NETWORK_GROUP}
    operator.azure.accepted.add(("hardened", "ubuntu", "level-1"))
    run_up(operator)
    assert operator.azure.get_resource("virtualMachines", "node1")["plan"] == PLAN
    template = generate_template(operator)
    assert [one["plan"] for one in template["resources"] if "plan" in one] == [PLAN] * 3
    assert operator.run("plan").code == 0


def test_documented_role_suffices_for_image_without_purchase_plan(operator):
    operator.azure.allowed = tuple(read_documented_role("Actions"))
    operator.write_settings(image="Debian:debian-12:12-gen2:latest")
    run_up(operator)
