"""Tests that clusters created by earlier releases keep their settings when defaults change."""

import json

import pytest

from tests.azure.support.helpers import list_mutations, run_up, take_snapshot
from tests.azure.support.released_commands import released
from tests.azure.support.scenarios import PRIVATE_SETTINGS
from tests.azure.support.templates import deploy_template, generate_template
from tests.support.messages import assert_names
from tests.support.printed_lines import paste_printed_lines

__all__ = ["released"]  # Makes the fixture available here.


@pytest.fixture(params=["0.4.0", "0.6.0"])
def old_cluster(operator, released, request):
    """Return an operator whose cluster an earlier release created in its default region."""
    operator.write_settings(**PRIVATE_SETTINGS)
    released.create_cluster(request.param)
    released.publish_upgrades(request.param)
    refusal = operator.run("plan").expect_error()
    assert "region" in paste_printed_lines(refusal, operator.folder / "cluster.toml")
    operator.azure.log.records.clear()
    return operator


def test_redeployment_leaves_resources_created_by_older_version_unchanged(old_cluster):
    before = take_snapshot(old_cluster)["resources"]
    assert deploy_template(old_cluster, generate_template(old_cluster)).status_code == 201
    old_cluster.azure.log.records.clear()
    old_cluster.deploy("publish").expect_success()
    changed = {request.path.split("/")[1] for request in list_mutations(old_cluster.azure)}
    assert changed <= {"blob"}  # Only the agent is uploaded; no resource changes.
    plan = old_cluster.run("plan")
    assert plan.code == 0, plan.output
    assert_names(plan.output.splitlines()[0], "westeurope")
    assert json.loads(old_cluster.deploy("plan", "--json").output)["region"] == "westeurope"
    assert old_cluster.run("up").code == 0
    assert take_snapshot(old_cluster)["resources"] == before


def test_deleted_vm_is_recreated_in_region_of_other_vms(old_cluster):
    """The VMs' region wins even if the state directory names another one."""
    (old_cluster.state / "region").write_text("norwayeast")
    azure = old_cluster.azure
    azure.remove_vm("node2")
    run_up(old_cluster)
    assert {body["location"] for body in azure.resources.values()} == {"westeurope"}
    refused = old_cluster.run("plan", "--region", "swedencentral")
    assert "--region=westeurope`" in refused.output
