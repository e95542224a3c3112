"""Tests of how `azure plan` reports differences and `azure up` corrects them."""

import re

import pytest

from agent.config.settings import AgentSettings
from deploy.release.edit import build_agent
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import create_cluster, list_mutations, run_up, take_snapshot
from tests.azure.support.scenarios import (
    WITHOUT_LOOK_TAG,
    WITHOUT_PAUSE_TAG,
    add_extension,
    list_disks,
)
from tests.support.messages import assert_names


@pytest.mark.parametrize(
    ("prepare", "settings", "line"),
    [
        (WITHOUT_LOOK_TAG, {"look_seconds": 20}, "\nlook_seconds = 20\n"),
        (WITHOUT_PAUSE_TAG, {}, f"\npause_seconds = {AgentSettings().timing.pause_seconds}\n"),
    ],
)
def test_recreated_node_of_legacy_cluster_gets_same_config_as_peers(
    operator, prepare, settings, line
):
    prepare(operator)
    operator.write_settings(**settings)
    run_up(operator)  # The release records that the file now has the value of the option.
    assert operator.run("plan").code == 0
    operator.azure.remove_vm("node2")
    run_up(operator)
    first, second = (
        operator.azure.get_cloud_init_files(name)["/etc/bootstrap/first-boot/loader.conf"][
            "content"
        ]
        for name in ("node1", "node2")
    )
    assert line in second
    assert first == second


def test_azure_plan_command_signals_pending_changes_by_exit_code(operator):
    assert operator.run("plan").code == 3
    assert list_mutations(operator.azure) == []
    assert not operator.state.exists()
    run_up(operator)
    assert operator.run("plan").code == 0
    assert list_mutations(operator.azure) == []
    assert operator.run("plan", "--nodes", "2").code == 2


def test_declined_deployment_creates_nothing(operator):
    outcome = operator.run("up", typed="n\n")
    assert outcome.code == 130
    assert "create    virtual machine node3" in outcome.output
    assert list_mutations(operator.azure) == []
    assert operator.run("up", typed="y\n").code == 0
    assert len(operator.azure.resources) == 16 + len(list_disks(operator))


FOREIGN_RULE = {
    "name": "AllowTheirs",
    "properties": {
        "priority": 200,
        "direction": "Inbound",
        "access": "Allow",
        "protocol": "Tcp",
        "sourceAddressPrefix": "Internet",
        "sourcePortRange": "*",
        "destinationAddressPrefix": "*",
        "destinationPortRange": "443",
    },
}


def test_deployment_proceeds_despite_unrelated_change_during_confirmation_prompt(operator):
    """Someone adds a firewall rule, and the operator's address changes, as behind a NAT pool."""
    create_cluster(operator)
    operator.azure.own_address = b"198.51.100.7"

    def change_during_prompt():
        firewall = operator.azure.get_resource("networkSecurityGroups", "node1-nsg")["properties"]
        firewall["securityRules"].append(FOREIGN_RULE)
        operator.azure.own_address = b"198.51.100.8"

    operator.run_with_delayed_answer("up", "[y/N]: ", change_during_prompt, "y").expect_success()
    rules = operator.azure.get_firewall_rules("node1")
    assert rules["AllowSshFromOperator"]["sourceAddressPrefix"] == "198.51.100.7/32"
    assert "AllowTheirs" in rules


def test_deployment_aborts_if_vm_disappears_during_confirmation_prompt(operator):
    create_cluster(operator)
    operator.write_settings(ssh_from="192.0.2.0/24")
    outcome = operator.run_with_delayed_answer(
        "up", "[y/N]: ", lambda: operator.azure.remove_vm("node2"), "y"
    )
    assert_names(outcome.expect_error().splitlines()[-1], " azure up ")
    assert list_mutations(operator.azure) == []


def test_changing_allowed_ip_ranges_keeps_firewall_rules_added_by_user(operator):
    create_cluster(operator)
    firewall = operator.azure.get_resource("networkSecurityGroups", "node2-nsg")["properties"]
    firewall["securityRules"].append(FOREIGN_RULE)
    assert operator.run("plan").code == 0
    operator.write_settings(
        http_from=["203.0.113.0/24", "198.51.100.0/24"], ssh_from="192.0.2.0/24"
    )
    plan = operator.run("plan")
    assert plan.code == 3
    assert "securityRules[AllowHttpFromInternet]: " in plan.output
    run_up(operator)
    rules = operator.azure.get_firewall_rules("node2")
    assert set(rules) == {
        "AllowHttpFromRanges",
        "AllowHttpFromPeers",
        "AllowSshFromOperator",
        "AllowPingFromNetwork",
        "AllowTheirs",
    }
    ranges = rules["AllowHttpFromRanges"]["sourceAddressPrefixes"]
    assert ranges == ["203.0.113.0/24", "198.51.100.0/24"]
    assert rules["AllowSshFromOperator"]["sourceAddressPrefix"] == "192.0.2.0/24"
    assert operator.run("plan").code == 0


def test_overlapping_ip_ranges_are_merged_in_ssh_firewall_rule(operator):
    """Azure refuses overlapping ranges in one rule."""
    lookup_url = f"{operator.azure.url}/my-address"
    for given, key, sent in (
        (
            [lookup_url, "192.0.2.77", "203.0.113.0/24", lookup_url],
            "sourceAddressPrefixes",
            ["192.0.2.77/32", "203.0.113.0/24"],
        ),
        (["192.0.2.0/24", lookup_url], "sourceAddressPrefix", "192.0.2.0/24"),
    ):
        operator.write_settings(ssh_from=given)
        run_up(operator)
        assert operator.azure.get_firewall_rules("node1")["AllowSshFromOperator"][key] == sent
        assert operator.run("plan").code == 0


def test_redeployment_reverts_manual_changes_to_azure_resources(operator):
    """test_diff.py covers more kinds of differences."""
    create_cluster(operator)
    before = take_snapshot(operator)
    probe = operator.azure.get_resource("loadBalancers", "loadBalancer")["properties"]["probes"][0]
    probe["properties"]["noHealthyBackendsBehavior"] = "AllProbedUp"
    nic = operator.azure.get_resource("networkInterfaces", "node3-nic")["properties"]
    nic["ipConfigurations"][0]["properties"]["loadBalancerBackendAddressPools"] = []
    plan = operator.run("plan")
    assert "probes[probe].noHealthyBackendsBehavior: AllProbedUp -> AllProbedDown" in plan.output
    assert "loadBalancerBackendAddressPools[nodes]: " in plan.output
    run_up(operator)
    assert take_snapshot(operator) == before


def test_redeployment_does_not_resize_existing_vm(operator):
    create_cluster(operator)
    operator.write_settings(size="Standard_D2s_v5")
    output = operator.run("up").expect_success()
    difference = "hardwareProfile.vmSize: Standard_B2als_v2 -> Standard_D2s_v5"
    assert re.search(f"virtual machine node1 .*{difference}", output)
    assert list_mutations(operator.azure) == []


def test_redeployment_enables_terminate_notification_on_existing_vm(operator):
    run_up(operator)
    add_extension(operator)
    before = take_snapshot(operator)
    del operator.azure.get_resource("virtualMachines", "node1")["properties"][
        "scheduledEventsProfile"
    ]
    operator.write_settings(size="Standard_D2s_v5")  # The size must not be applied.
    plan = operator.run("plan")
    assert "change    virtual machine node1\n          scheduledEventsProfile." in plan.output
    run_up(operator)
    assert take_snapshot(operator) == before
    operator.write_settings(scheduled_events=False)  # No node would approve the event.
    assert "scheduledEventsProfile" not in operator.run("plan").output


def test_redeployment_replaces_outdated_agent_in_blob_storage(operator):
    create_cluster(operator)
    operator.azure.web_files["bootstrap/loader.py"] = b"an older agent"
    plan = operator.run("plan")
    assert plan.code == 3
    assert "change    release\n          bootstrap/loader.py" in plan.output
    run_up(operator)
    assert operator.azure.web_files["bootstrap/loader.py"] == build_agent()


def test_redeployment_restores_deleted_local_state_files(operator):
    create_cluster(operator)
    before = (operator.state / "endpoints.json").read_text()
    for name in ("endpoints.json", "nodes_info.json"):
        (operator.state / name).unlink()
    assert operator.run("up").code == 0
    assert (operator.state / "endpoints.json").read_text() == before


def test_two_clusters_can_be_created_in_one_subscription(operator):
    run_up(create_cluster(operator), "--name", "second")
    assert {*operator.azure.groups} == {NAME, "second"}
