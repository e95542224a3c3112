"""Tests of the Azure roles that the commands need, and of the errors without them."""

import re

import pytest

from deploy.azure.hints.error_hints import ERROR_HINTS
from tests.azure.support.helpers import create_cluster, run_up
from tests.azure.support.scenarios import VM_TYPE, read_documented_role, unregister_providers


def test_documented_role_has_exactly_the_required_actions(operator):
    operator.azure.allowed = tuple(read_documented_role("Actions"))
    operator.azure.allowed_data_actions = tuple(read_documented_role("DataActions"))
    unregister_providers(operator).azure.operation_seconds = 0.2
    for command in ("up", "plan", "down"):
        operator.run(command, *([] if command == "plan" else ["--yes"])).expect_success()
    assert sorted(operator.azure.actions_used) == sorted(read_documented_role("Actions"))
    assert sorted(operator.azure.data_actions_used) == sorted(read_documented_role("DataActions"))


DATA_ROLE_HINT = '`az role assignment create --role "Storage Blob Data Contributor" --assignee '


def test_deployment_creates_no_vm_if_user_lacks_blob_storage_role(operator):
    operator.azure.allowed_data_actions = ()  # The Owner role has no data actions.
    output = operator.run("up", "--yes").expect_error()
    assert "active-passive: release: AuthorizationPermissionMismatch: This request is not" in output
    assert DATA_ROLE_HINT in output
    assert not any(b["type"] == VM_TYPE for b in operator.azure.resources.values())
    operator.azure.allowed_data_actions = ("*",)
    run_up(operator)


def test_firewall_change_is_applied_even_if_blob_storage_is_unreadable(operator):
    """Each storage error has a new request ID, which must not count as a changed plan."""
    create_cluster(operator)
    operator.azure.allowed_data_actions = ()
    operator.write_settings(ssh_from="192.0.2.0/24")
    plan = operator.run("plan")
    assert plan.code == 3, plan.output
    assert "change    firewall node1-nsg" in plan.output
    assert re.search(r"upload +release\n .*AuthorizationPermissionMismatch", plan.output)
    assert DATA_ROLE_HINT in plan.output
    outcome = operator.run_with_delayed_answer(
        "up", "[y/N]: ", lambda: None, "y\nn"
    )  # Declines the role.
    output = outcome.expect_error()
    assert DATA_ROLE_HINT in output
    assert not re.search("RequestId|Time:", output)
    ssh = operator.azure.get_firewall_rules("node1")["AllowSshFromOperator"]
    assert ssh["sourceAddressPrefix"] == "192.0.2.0/24"


def test_publish_command_error_names_missing_blob_storage_role(operator):
    create_cluster(operator)
    operator.azure.allowed_data_actions = ()
    output = operator.deploy("publish").expect_error()
    assert re.search(r"active-passive: .* cluster\w+: AuthorizationPermissionMismatch", output)
    assert DATA_ROLE_HINT in output


@pytest.mark.wording
def test_hint_for_blob_storage_role_says_how_long_it_takes_to_apply():
    assert "after ten minutes" in dict(ERROR_HINTS)["AuthorizationPermissionMismatch"]
