"""Tests of the `managed_identity` setting."""

import pytest

from tests.azure.support.fake_azure.identities import list_user_identities
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.fake_azure.policies import VM, deny
from tests.azure.support.helpers import create_cluster, list_mutations, run_up
from tests.azure.support.scenarios import IDENTITY, read_documented_role
from tests.azure.support.templates import deploy_template, generate_template
from tests.support.messages import assert_names

MONITORING = IDENTITY.replace("/shop", "/monitoring").lower()


def list_vms(operator):
    return [operator.azure.get_resource("virtualMachines", f"node{n}") for n in (1, 2, 3)]


def configure_identity(operator):
    operator.azure.identities = {IDENTITY.lower(), MONITORING}
    operator.write_settings(managed_identity=IDENTITY)


def assert_all_vms_have_identity(operator):
    assert [list_user_identities(vm) for vm in list_vms(operator)] == [[IDENTITY.lower()]] * 3


def test_new_vms_get_configured_managed_identity(operator):
    configure_identity(operator)
    operator.run("up", "--yes").expect_success()
    assert_all_vms_have_identity(operator)
    assert operator.azure.log.list_requests("PATCH") == []
    assert IDENTITY not in operator.azure.get_custom_data("node1")
    assert operator.run("plan").code == 0


def test_arm_template_assigns_managed_identity_to_vms(operator):
    configure_identity(operator)
    response = deploy_template(operator, generate_template(operator))
    assert response.status_code == 201, response.text
    assert_all_vms_have_identity(operator)


def test_adding_managed_identity_to_vm_keeps_its_other_identities(operator):
    """The documented role and permission for this one identity are enough."""
    configure_identity(create_cluster(operator))
    operator.azure.allowed = tuple(read_documented_role("Actions"))
    operator.azure.assignable = {IDENTITY.lower()}
    list_vms(operator)[0]["identity"] = {
        "type": "SystemAssigned, UserAssigned",
        "userAssignedIdentities": {MONITORING: {}},
    }
    list_vms(operator)[1]["identity"] = {"type": "SystemAssigned"}
    plan = operator.run("plan")
    assert plan.code == 3, plan.output
    _, _, details = plan.output.partition("change    identity of virtual machine node1\n")
    assert_names(details.partition("\n")[0], "shop")

    operator.run("up", "--yes").expect_success()
    assert [request.method for request in list_mutations(operator.azure)] == ["PATCH"] * 3
    assert [(vm["identity"]["type"], list_user_identities(vm)) for vm in list_vms(operator)] == [
        ("SystemAssigned, UserAssigned", [MONITORING, IDENTITY.lower()]),
        ("SystemAssigned, UserAssigned", [IDENTITY.lower()]),
        ("UserAssigned", [IDENTITY.lower()]),
    ]
    assert operator.run("plan").code == 0


def test_vm_keeps_managed_identity_after_setting_is_removed(operator):
    configure_identity(create_cluster(operator))
    run_up(operator)
    operator.write_settings(disk_gib=64)
    run_up(operator)
    assert_all_vms_have_identity(operator)


@pytest.mark.parametrize("kind", ["busy", "cut after"])
def test_managed_identity_is_assigned_despite_transient_azure_error(operator, kind):
    configure_identity(create_cluster(operator))
    fault = Fault(lambda request: request.method == "PATCH", kind)
    operator.azure.faults.append(fault)
    run_up(operator)
    assert fault.times == 0
    assert_all_vms_have_identity(operator)


def test_error_suggests_exemption_if_policy_blocks_assigning_managed_identity(operator):
    configure_identity(create_cluster(operator))
    operator.azure.policies = [deny("owner", VM, ("tags[Owner]", "Exists", "false"))]
    assert "`az policy exemption create" in operator.run("up", "--yes").expect_error()


def test_malformed_managed_identity_id_is_rejected(operator):
    output = operator.run("up", "--yes", "--managed-identity", "shop").expect_error()
    assert_names(output, "managed_identity = shop", "/userAssignedIdentities/")
    assert list_mutations(operator.azure) == []
