"""A new user's `azure prove` after `init mariadb`: roles, hints, logs and what remains.

The creation of the last VM fails in these tests, which skips the checks that need booted nodes.
"""

import re
import shlex
import textwrap

import pytest

from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.fake_azure.policies import GROUP, deny
from tests.azure.support.helpers import list_mutations
from tests.azure.support.matchers import is_delete, match_put
from tests.azure.support.prove import (
    assert_nothing_remains,
    init_mariadb,
    install_ssh,
    parse_cleanup_command,
)
from tests.support.messages import assert_names

LAST_VM_ERROR = "OSProvisioningTimedOut"
ALERT = "Microsoft.Insights/metricAlerts"
DISK = "Microsoft.Compute/disks"
NO_NVME_QUOTA = {"standardFalsv7Family": 0, "standardFasv7Family": 0}
is_last_vm = match_put("virtualMachines/node3")


@pytest.fixture
def user(operator):
    init_mariadb(operator)
    install_ssh(operator)
    operator.azure.faults.append(Fault(is_last_vm, "fails", times=99, code=LAST_VM_ERROR))
    return operator


def before_last_vm(azure, action):
    """Call a function once, when the first two VMs exist."""

    def gate(request):
        if is_last_vm(request):
            azure.gate = lambda _: None
            with azure.lock:
                action()

    azure.gate = gate


def add_resource(azure, resource_type, name):
    """Add a foreign resource, to which a policy has copied the group's tags. Return its ID."""
    (group,) = azure.groups.values()
    resource_id = f"{group['id']}/providers/{resource_type}/{name}"
    azure.resources[resource_id.lower()] = {
        "id": resource_id,
        "name": name,
        "type": resource_type,
        "location": group["location"],
        "tags": group["tags"],
        "sku": {"name": "Premium_ZRS"},
        "etag": "1",
        "properties": {
            "provisioningState": "Succeeded",
            "diskSizeGB": 4,
            "encryption": {"services": {}},
        },
    }
    return resource_id


def list_remaining(azure):
    return [body["name"] for body in azure.snapshot()["resources"].values()]


@pytest.mark.parametrize(("options", "typed"), [([], "y\n"), (["--yes"], "")])
def test_owner_gets_storage_role_on_temporary_account_only(user, options, typed):
    user.azure.allowed_data_actions = ()
    user.azure.role_seconds = 1
    assert LAST_VM_ERROR in user.run("prove", *options, typed=typed).output
    (path,) = [one.path for one in list_mutations(user.azure) if "/roleAssignments/" in one.path]
    assert re.search(r"/prove-\w+/providers/Microsoft.Storage/storageAccounts/\w+/providers", path)
    assert_nothing_remains(user)


@pytest.mark.parametrize(
    ("code", "status", "needs_owner"),
    [
        ("AuthorizationFailed", 403, True),
        ("InvalidPrincipalId", 400, True),
        ("RoleAssignmentLimitExceeded", 400, False),
    ],
)
def test_failed_role_assignment_shows_its_error(user, code, status, needs_owner):
    user.azure.allowed_data_actions = ()
    fault = Fault(match_put("/roleAssignments/"), "refused", 1, code, "The reason.", status=status)
    user.azure.faults.append(fault)
    output = user.run("prove", "--yes", "--page", "page.html").output
    assert f"{code}: The reason." in output
    assert ("az role assignment create" in output) == needs_owner
    assert code in (user.folder / "page.html").read_text()
    assert_nothing_remains(user)


@pytest.mark.parametrize(
    ("ssh_from", "is_refused"),
    [
        (["10.20.0.0/16", "192.168.1.5/32"], True),
        (["10.20.0.0/16", "198.51.100.0/24"], False),
        (["0.0.0.0/0"], False),
        (["Internet"], False),
    ],
)
def test_private_ssh_from_is_refused_before_anything_is_created(operator, ssh_from, is_refused):
    operator.write_settings(ssh_from=ssh_from)
    outcome = operator.run("prove", typed="n\n")
    assert outcome.code == (2 if is_refused else 130), outcome.output
    if is_refused:
        assert_names(outcome.output, "ssh_from", "cluster.toml", *ssh_from)
    assert list_mutations(operator.azure) == []


OBSTACLES = {
    "contributor": {"allowed_data_actions": (), "denied": ("Microsoft.Authorization/*/write",)},
    "encryption": {"requires_encryption": True},
    "no public addresses": {"forbidden": "public addresses on interfaces"},
    "no public storage": {"storage_closed": True},
    "group name": {"policies": [deny("names", GROUP, ("name", "NotLike", "rg-*"))]},
    "tag": {"required_tags": ("team=web",)},
    "region": {"company_regions": ("norwayeast",)},
    "closed region": {"closed_regions": ("swedencentral",)},
    "size": {"company_sizes": ("Standard_D2s_v5",)},
    "capacity": {"exhausted_zones": {("Standard_B2als_v2", "1")}},
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
@pytest.mark.rotating
def test_advice_of_prove_command_works_for_next_run(user, obstacle):
    vars(user.azure).update(OBSTACLES[obstacle])
    argv = user.build_arguments("prove", "--yes")
    output = user.deploy(*argv).output
    assert_nothing_remains(user)
    # The advice is in the unindented lines between the error and the check's result.
    advice = re.search(r"\n((?:\S.*\n)*)  different:", output)[1]
    assert advice
    assert not re.search(r"prove-[0-9a-f]{8}|\$ azure", advice)
    for words in map(shlex.split, re.findall("`([^`]+)`", advice)):
        if words[0] == "az":
            assert user.azure.az.run(user.azure, words[1:])[0] == 0
        else:
            argv = words[words.index("azure") :]
    config = user.folder / "cluster.toml"
    config.write_text("\n".join([*re.findall("tags = {.*}", advice), config.read_text()]))
    assert LAST_VM_ERROR in user.deploy(*argv).output


@pytest.mark.parametrize(
    ("limits", "size", "has_other_disks"),
    [
        ({"cores": 4}, "Standard_F1als_v7", True),
        ({"standardBasv2Family": 4, **NO_NVME_QUOTA}, "Standard_D2s_v5", False),
    ],
)
def test_quota_advice_warns_of_size_with_other_disks(operator, limits, size, has_other_disks):
    init_mariadb(operator)
    operator.azure.limits |= limits  # A default cluster leaves four of ten cores.
    output = operator.run("prove", "--yes").expect_error()
    assert f"--size {size}" in output
    assert ("quota-portal" in output.partition("--size")[0]) == has_other_disks
    assert ("NVMe" in output) == has_other_disks


@pytest.mark.parametrize("cause", ["standardbasv2family", LAST_VM_ERROR, "InvalidParameter"])
def test_last_screen_of_failed_creation_has_cause_and_next_command(user, cause):
    """The creation fails before any resource, after most of them, or without a known fix."""
    if cause == "standardbasv2family":
        user.azure.providers["Microsoft.Compute"] = "NotRegistered"
        user.azure.limits |= {"standardBasv2Family": 0, "standardDSv5Family": 0}
    if cause == "InvalidParameter":
        user.azure.faults.append(Fault(match_put("/disks/"), "refused", code=cause, status=400))
    outcome = user.run("prove", "--yes")
    assert outcome.code == 1, outcome.output
    rows = [row for line in outcome.output.splitlines() for row in textwrap.wrap(line, 100)]
    screen = " ".join(rows[-24:])
    assert cause in screen
    assert re.search("`[^`]+ azure prove [^`]+`", screen)
    assert "CommandError" not in outcome.output


def test_advice_for_closed_storage_does_not_name_temporary_group(user):
    user.azure.storage_overrides = {"publicNetworkAccess": "Disabled"}
    output = user.run("prove", "--yes").output
    advice = output.partition("publicNetworkAccess")[2].partition("  different:")[0]
    assert user.azure.subscription in advice
    assert not re.search("prove-[0-9a-f]{8}|--web-site", advice)


def test_temporary_cluster_has_cluster_port_of_settings_file(user):
    user.run("prove", "--yes")
    (request,) = filter(match_put("/loadBalancers/"), list_mutations(user.azure))
    assert request.body["properties"]["probes"][0]["properties"]["port"] == 8001


def test_failure_leaves_logs_in_private_file_only(user):
    install_ssh(user, "echo 'E: Unable to locate package'")
    output = user.run("prove", "--yes", "--page", "page.html").output
    logs = user.folder / "page.private.log"
    assert logs.name in output
    assert logs.read_text().count("Unable to locate") == 3
    assert logs.stat().st_mode & 0o077 == 0
    for name in ("page.html", "page.json"):
        assert "Unable to locate" not in (user.folder / name).read_text()


def test_alert_rule_of_policy_is_deleted_with_temporary_group(user):
    before_last_vm(user.azure, lambda: add_resource(user.azure, ALERT, "availability"))
    user.run("prove", "--yes")
    assert_nothing_remains(user)


def test_deleted_disk_that_azure_still_lists_does_not_prevent_cleanup(user):
    azure = user.azure
    azure.lists_deleted_disks = True
    before_last_vm(
        azure, lambda: azure.forget(azure.get_resource("virtualMachines", "node2")["id"].lower())
    )
    user.run("prove", "--yes")
    assert azure.stale_listings
    assert_nothing_remains(user)


@pytest.mark.parametrize(
    "resource_type", ["Microsoft.RecoveryServices/vaults", "Microsoft.Storage/storageAccounts"]
)
def test_foreign_resource_that_may_hold_data_stays_and_is_named(user, resource_type):
    before_last_vm(user.azure, lambda: add_resource(user.azure, resource_type, "payroll"))
    output = user.run("prove", "--yes", "--page", "page.html").output
    assert list_remaining(user.azure) == ["payroll"], output
    assert "payroll" in output
    assert "payroll" not in (user.folder / "page.json").read_text()
    assert "payroll" in user.deploy(*parse_cleanup_command(output)).expect_success()
    assert list_remaining(user.azure) == ["payroll"]


@pytest.mark.parametrize("resource_type", [DISK, "Microsoft.Storage/storageAccounts"])
def test_foreign_data_that_the_group_does_not_list_yet_stays(user, resource_type):
    user.azure.listing_seconds = 600
    before_last_vm(user.azure, lambda: add_resource(user.azure, resource_type, "payroll"))
    output = user.run("prove", "--yes").output
    assert list_remaining(user.azure) == ["payroll"], output
    assert "payroll" in output


def test_own_resources_are_deleted_if_azure_changes_the_case_of_their_names(user):
    def change_case():
        for kind, name in (("publicIPAddresses", "node1PublicIp"), ("disks", "active")):
            user.azure.get_resource(kind, name)["name"] = name.swapcase()

    user.azure.gate = lambda request: request.path.endswith("/resources") and change_case()
    user.run("prove", "--yes")
    assert user.azure.log.list_requests("DELETE")
    assert_nothing_remains(user)


def test_foreign_disk_is_not_deleted_with_its_vm(user):
    def attach_disk():
        vm = user.azure.get_resource("virtualMachines", "node1")
        disk = {"lun": 1, "createOption": "Attach", "deleteOption": "Delete"}
        disk["managedDisk"] = {"id": add_resource(user.azure, DISK, "payroll")}
        vm["properties"]["storageProfile"]["dataDisks"].append(disk)

    before_last_vm(user.azure, attach_disk)
    output = user.run("prove", "--yes").output
    assert list_remaining(user.azure) == ["payroll"], output


def test_lock_on_foreign_resource_leaves_no_vm_and_printed_command_works(user):
    before_last_vm(user.azure, lambda: add_resource(user.azure, ALERT, "availability"))
    user.azure.faults.append(Fault(is_delete, "refused", code="ScopeLocked"))
    output = user.run("prove", "--yes").output
    assert list_remaining(user.azure) == ["availability"], output
    user.deploy(*parse_cleanup_command(output.partition("ScopeLocked")[2])).expect_success()
    assert_nothing_remains(user)


def test_ordinary_cluster_with_similar_name_keeps_guards_of_down_command(operator):
    operator.write_settings(name="prove-20261229")
    operator.run("up", "--yes").expect_success()
    add_resource(operator.azure, ALERT, "availability")
    assert "availability" in operator.run("down", "--disk", "--yes").expect_error()
    assert not operator.azure.log.list_requests("DELETE")
