"""A policy with the effect Modify makes the storage account private."""

import re
import shlex

import pytest

from deploy.azure.hints.error_hints import ERROR_HINTS
from tests.azure.support.helpers import create_cluster
from tests.azure.support.scenarios import SUBNET, add_existing_network
from tests.support.messages import assert_names

pytestmark = pytest.mark.rotating

POLICIES = {
    "publicNetworkAccess": {"publicNetworkAccess": "Disabled"},
    "networkAcls.defaultAction": {"networkAcls": {"defaultAction": "Deny", "bypass": "None"}},
}


def remediate(azure, name):
    """Assign a policy, and apply it to the existing account, as a remediation task does."""
    azure.storage_overrides = POLICIES[name]
    (account,) = azure.accounts
    azure.update_account(azure.get_resource("storageAccounts", account))


@pytest.mark.parametrize(
    ("name", "is_running"), [("publicNetworkAccess", False), ("networkAcls.defaultAction", True)]
)
def test_plan_and_up_name_the_cause_and_their_advice_reopens_the_account(
    operator, name, is_running
):
    azure = operator.azure
    if is_running:
        create_cluster(operator)
        remediate(azure, name)
    azure.storage_overrides = POLICIES[name]
    azure.inside = False
    output = operator.run("up", "--yes").expect_error()
    for text in (output, operator.run("plan").output):
        assert_names(text, name, "`az storage account update ")
        assert dict(ERROR_HINTS)["AuthorizationFailure"] not in text
        assert ("--web-site private" in text) != is_running
    azure.storage_overrides = {}  # The policy's owner grants the exemption.
    command = re.search(r"`az (storage [^`]+)`", output)[1]
    assert azure.az.run(azure, shlex.split(command))[0] == 0
    operator.run("up", "--yes").expect_success()


def test_cluster_in_existing_subnet_can_keep_the_account_private(operator):
    add_existing_network(operator)
    operator.write_settings(subnet=SUBNET, peer_address="private")
    operator.run("up", "--yes").expect_success()
    remediate(operator.azure, "publicNetworkAccess")
    operator.azure.inside = True
    output = operator.run("up", "--yes").expect_error()
    argv = shlex.split(re.search(r"`[^`]* (azure up [^`]*--web-site private)`", output)[1])
    operator.deploy(*argv).expect_success()
