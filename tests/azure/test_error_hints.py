"""Tests that following the hint in each error message leads to a working cluster."""

import re

import pytest

from deploy.azure.hints.error_hints import ERROR_HINTS
from tests.azure.support.credentials import OTHER_TENANT
from tests.azure.support.fake_azure.az import EXPIRED
from tests.azure.support.fake_azure.azure import TENANT
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.fake_nodes import boot_nodes, install_ssh
from tests.azure.support.hints import follow_hints_until_created
from tests.azure.support.matchers import match_put
from tests.azure.support.scenarios import IDENTITY, SUBNET, add_existing_network
from tests.support.messages import assert_names

pytestmark = pytest.mark.rotating


def with_subscription(**state):
    """Return a function that sets attributes of the fake subscription."""
    return lambda operator: vars(operator.azure).update(state)


def with_az_session(**state):
    """Return a function that sets attributes of the fake `az` session."""
    return lambda operator: vars(operator.azure.az).update(state)


def make_guest(operator):
    """Move the subscription to a tenant other than the operator's own."""
    operator.azure.tenant = OTHER_TENANT
    operator.environment["AZURE_SUBSCRIPTION_ID"] = operator.azure.subscription


def with_refused_put(path_fragment, **fault):
    """Return a function that makes Azure refuse one PUT request."""
    return lambda operator: operator.azure.faults.append(
        Fault(match_put(path_fragment), "refused", **fault)
    )


def use_wrong_secret(operator):
    wrong = {"AZURE_TENANT_ID": TENANT, "AZURE_CLIENT_ID": "x", "AZURE_CLIENT_SECRET": "y"}
    operator.environment |= wrong


def add_proxy_response(operator):
    operator.azure.faults.append(Fault(match_put("virtualNetworks/network"), "html"))


def forbid_public_storage(operator):
    add_existing_network(operator)
    operator.azure.storage_closed = True


def move_operator_outside_network(operator):
    add_existing_network(operator)
    operator.azure.inside = False
    operator.azure.providers["Microsoft.Network"] = "Registered"  # The network's owner did this.
    return ["--subnet", SUBNET, "--web-site", "private", "--peer-address", "private"]


def forbid_public_addresses(operator):
    add_existing_network(operator)
    operator.azure.forbidden = "public addresses"


def forbid_assigning_identity(operator):
    operator.azure.identities = {IDENTITY.lower()}
    operator.azure.denied = ("Microsoft.ManagedIdentity/*",)
    return ["--managed-identity", IDENTITY]


AZURE_ERROR_SETUPS = {
    "userAssignedIdentities": [forbid_assigning_identity],
    "FailedIdentityOperation": [lambda _: ["--managed-identity", IDENTITY]],
    "insufficient_claims": [with_az_session(factors=("pwd",))],
    "AADSTS": [with_az_session(failure_message=EXPIRED)],
    "SignInRefused": [with_az_session(failure_message="Can't get the attribute.")],
    "UnexpectedResponse": [add_proxy_response],
    "ServicePrincipalRefused": [use_wrong_secret],
    "Subscription": [make_guest],
    "AuthorizationPermissionMismatch": [
        with_subscription(allowed_data_actions=(), denied=("Microsoft.Auth*/write",))
    ],
    "AuthorizationFailed": [with_subscription(allowed=("*/read",))],
    "AuthorizationFailure": [move_operator_outside_network],
    "ScopeLocked": [with_refused_put("virtualNetworks/network", code="ScopeLocked", status=409)],
    "ReadOnlyDisabledSubscription": [with_subscription(is_disabled=True)],
    "ByAzure": [
        with_subscription(closed_regions=("swedencentral",), allowed_regions=("norwayeast",)),
    ],
    "AllocationFailed": [
        with_subscription(exhausted_zones={("Standard_B2als_v2", "2")}),
    ],
    "CountLimit": [
        with_refused_put("publicIPAddresses", code="PublicIPCountLimitReached", status=400),
    ],
}
"""The functions that provoke each error, by the start of its pattern in `ERROR_HINTS`."""


def find_setups(pattern):
    """Return the functions that provoke the error for a pattern of `ERROR_HINTS`."""
    (found,) = (each for prefix, each in AZURE_ERROR_SETUPS.items() if pattern.startswith(prefix))
    return found


@pytest.mark.parametrize(
    ("pattern", "number"),
    [
        (pattern, number)
        for pattern, _ in ERROR_HINTS
        for number in range(len(find_setups(pattern)))
    ],
)
def test_following_hint_resolves_azure_error(newcomer, pattern, number):
    options = find_setups(pattern)[number](newcomer)
    (error,) = follow_hints_until_created(newcomer, *(options or []))
    assert re.search(pattern, error)


POLICY_ERROR_SETUPS = {
    "location NotIn": with_subscription(company_regions=("norwayeast", "francecentral")),
    "sku.name In": with_subscription(company_sizes=("Standard_M8ms", "Standard_D2s_v5")),
    "tags[stage]": with_subscription(required_tags=("CostCenter", "Cost owner", "stage=test")),
    "type Equals Microsoft.Network/publicIPAddresses": forbid_public_addresses,
    "network interface": with_subscription(forbidden="public addresses on interfaces"),
    "storage account": forbid_public_storage,
    "encryptionAtHost": with_subscription(requires_encryption=True),
}


@pytest.mark.parametrize("message", POLICY_ERROR_SETUPS)
def test_following_hint_resolves_policy_error(newcomer, message):
    POLICY_ERROR_SETUPS[message](newcomer)
    (error,) = follow_hints_until_created(newcomer)
    assert "RequestDisallowedByPolicy" in error
    assert message in error
    assert bool(newcomer.azure.exemptions) == (message == "encryptionAtHost")


# ---------------------------------------------------------------- errors from preflight checks


def add_foreign_group(operator, state="Succeeded"):
    resource_id = f"/subscriptions/{operator.azure.subscription}/resourceGroups/{NAME}"
    group = {"id": resource_id, "name": NAME, "location": "swedencentral", "tags": {}}
    operator.azure.groups[NAME] = group | {"properties": {"provisioningState": state}}


def add_nonempty_foreign_group(operator):
    add_foreign_group(operator)
    resource_id = (
        f"{operator.azure.groups[NAME]['id']}/providers/Microsoft.Network/virtualNetworks/theirs"
    )
    body = {"id": resource_id, "name": "theirs", "type": "Microsoft.Network/virtualNetworks"}
    operator.azure.resources[resource_id.lower()] = {
        **body,
        "location": "westeurope",
        "properties": {},
    }


def change_immutable_settings(operator):
    follow_hints_until_created(operator)
    return ["--region", "norwayeast", "--nodes", "5", "--frontend", "internal"]


def delete_cluster_key(operator):
    follow_hints_until_created(operator)
    boot_nodes(operator.azure, operator.folder / "disks")
    install_ssh(operator, operator.folder / "disks")
    (operator.state / "cluster.key").unlink()


def delete_vm_with_shared_disk(operator):
    follow_hints_until_created(operator, "--disk-gib", "64")
    operator.azure.remove_vm("node2")
    return ["--disk-gib", "0"]


def use_image_with_unaccepted_terms(operator):
    operator.azure.providers = dict.fromkeys(operator.azure.providers, "Registered")
    return ["--image", "hardened:ubuntu:level-1:latest"]


def use_subnet_in_other_region(operator):
    add_existing_network(operator, location="norwayeast")
    operator.azure.providers["Microsoft.Network"] = "Registered"
    return ["--subnet", SUBNET, "--peer-address", "private"]


PREFLIGHT_ERRORS = {
    # The function that provokes the error, and what the error names.
    "empty foreign group": (add_foreign_group, [NAME, "--adopt`"]),
    "foreign group with resources": (add_nonempty_foreign_group, ["theirs", 1, f"{NAME}-2`"]),
    "group being deleted": (
        lambda operator: add_foreign_group(operator, "Deleting"),
        ["`az group wait --deleted "],
    ),
    "other settings": (change_immutable_settings, ["--region=swedencentral", "--nodes=3"]),
    "missing key": (delete_cluster_key, ["cluster.key", "`active-passive recover "]),
    "VM without the shared disk": (delete_vm_with_shared_disk, ["node2", "--disk-gib 64`"]),
    "unaccepted terms": (use_image_with_unaccepted_terms, ["`az vm image terms accept "]),
    "subnet elsewhere": (
        use_subnet_in_other_region,
        [SUBNET, "swedencentral", "--region norwayeast`"],
    ),
    "unavailable size": (lambda _: ["--size", "Standard_M8ms"], ["Standard_M8ms", "node2"]),
    "too few cores": (lambda operator: operator.azure.limits.update(cores=4), [6, 4]),
}


@pytest.mark.parametrize(("provoke", "facts"), PREFLIGHT_ERRORS.values(), ids=PREFLIGHT_ERRORS)
def test_following_hint_resolves_preflight_error(newcomer, provoke, facts):
    options = provoke(newcomer)
    (error,) = follow_hints_until_created(newcomer, *(options or []))
    assert_names(error, *facts)


def test_error_hint_leads_to_second_cluster_if_immutable_setting_changes(newcomer):
    follow_hints_until_created(newcomer, *change_immutable_settings(newcomer), alternative=1)
    assert newcomer.azure.get_resource("virtualMachines", "node5")["location"] == "norwayeast"
    assert newcomer.azure.get_resource("virtualMachines", "node1")["location"] == "swedencentral"


# ---------------------------------------------------------------- several errors in a row


def test_user_without_azure_cli_or_mfa_can_create_cluster_by_following_hints(newcomer):
    """The Azure CLI is not installed, and signing in asks only for a password."""
    azure = newcomer.azure
    azure.az.run(azure, ["logout"])
    azure.az.prompted_factors = ("pwd",)
    azure.allowed_data_actions = ()
    azure.role_seconds = 1
    (newcomer.folder / "bin" / "az").rename(newcomer.folder / "az")
    no_az, no_second_factor = follow_hints_until_created(newcomer)
    assert_names(no_az, "https://aka.ms/azure-cli", "--subscription", "AZURE_SUBSCRIPTION_ID")
    assert "insufficient_claims" in no_second_factor


def test_free_trial_user_can_create_cluster_by_following_error_hints(newcomer):
    newcomer.azure.offer = "FreeTrial_2014-09-01"
    newcomer.azure.limits |= {"cores": 4, "PublicIPAddresses": 3}
    newcomer.azure.allowed_regions = ("norwayeast", "francecentral")
    too_small, elsewhere = follow_hints_until_created(newcomer)
    assert_names(too_small, 6, 4)  # The cores that are needed and allowed.
    assert "RequestDisallowedByAzure" in elsewhere


def test_student_subscription_can_create_cluster_by_following_error_hints(newcomer):
    """The quotas are those publicly reported for Azure for Students on 2026-11-27."""
    newcomer.azure.offer = "AzureForStudents_2018-01-01"
    newcomer.azure.limits = {"cores": 6, "standardBasv2Family": 10, "PublicIPAddresses": 3}
    newcomer.azure.limits |= {"IPv4StandardSkuPublicIpAddresses": 3}
    (error,) = follow_hints_until_created(newcomer)
    assert_names(error, 4, 3)  # The public addresses that are needed and allowed.
    assert newcomer.azure.get_resource("publicIPAddresses", "loadBalancerPublicIp")


def test_guest_of_another_tenant_can_create_cluster_by_following_error_hints(newcomer):
    make_guest(newcomer)
    newcomer.azure.allowed = ("*/read",)
    newcomer.azure.az.prompted_factors = ("pwd",)
    unknown, no_second_factor, no_role = follow_hints_until_created(newcomer)
    assert "Subscription '" in unknown
    assert "insufficient_claims" in no_second_factor
    assert "AuthorizationFailed" in no_role


def test_user_under_company_policies_can_create_cluster_by_following_hints(newcomer):
    add_existing_network(newcomer, location="norwayeast")
    newcomer.azure.required_tags = ("CostCenter",)
    newcomer.azure.company_regions = ("norwayeast",)
    newcomer.azure.forbidden = "public addresses"
    tags, addresses = follow_hints_until_created(newcomer)
    assert tags.startswith(f"resource group {NAME}: PolicyViolation: tags[CostCenter]")
    # One refusal names both the region policy and the ban on public addresses.
    assert "location NotIn norwayeast" in addresses
    assert "type Equals Microsoft.Network/publicIPAddresses" in addresses
    assert addresses.startswith("public address")
