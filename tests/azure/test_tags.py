"""Tests of the tags that `azure up` puts on the resource group and its resources."""

import re

from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import create_cluster, run_up


def test_configured_tags_are_set_on_all_resources(operator):
    operator.azure.required_tags = ("cost-center", "Owner")
    assert "RequestDisallowedByPolicy" in operator.run("up", "--yes").expect_error()
    operator.write_settings(tags={"cost-center": "42", "Owner": "web team"})
    run_up(operator)
    expected = {"cost-center": "42", "Owner": "web team", "made-by": "azure-active-passive-cluster"}
    everything = [operator.azure.groups[NAME], *operator.azure.resources.values()]
    assert [body["id"] for body in everything if not expected.items() <= body["tags"].items()] == []
    assert operator.run("plan").code == 0
    assert operator.run("down", "--yes").code == 0
    assert operator.azure.groups == {}


def test_adding_a_tag_keeps_existing_tags_of_resource_group(operator):
    create_cluster(operator)
    operator.azure.groups[NAME]["tags"]["team"] = "payroll"
    before = dict(operator.azure.groups[NAME]["tags"])
    plan = operator.run("plan", "--tags", "owner=web")
    assert plan.code == 3
    assert f"change    resource group {NAME}\n          tags.owner: nothing -> web" in plan.output
    run_up(operator, "--tags", "owner=web")
    assert operator.azure.groups[NAME]["tags"] == {**before, "owner": "web"}
    address = operator.azure.get_resource("publicIPAddresses", "node1PublicIp")
    assert address["tags"]["owner"] == "web"
    again = operator.run("plan", "--tags", "owner=web").expect_success()
    assert re.search(r"virtual machine node1 .*tags\.owner", again)
