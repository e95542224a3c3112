"""Tests of the VM size that `azure up` and `azure prove` propose in place of an unusable one."""

import re

import pytest

from deploy.azure.capacity import QUOTA_INCREASE_HINT
from tests.azure.support.fake_azure.sizes import SIZES, Size
from tests.azure.support.hints import YES, follow_hint, get_hint
from tests.azure.support.prove import init_mariadb, install_ssh
from tests.support.messages import assert_names

pytestmark = pytest.mark.rotating

DEFAULT = "Standard_B2als_v2"
CONFIDENTIAL = "Standard_DC2as_v6"
DEBIAN_12 = "Debian:debian-12:12-gen2:latest"
NVME = {"generations": "V2", "controllers": "NVMe"}
MORE_SIZES = {
    "D2als_v7": Size("StandardDalsv7Family", 2, 4, **NVME),
    "D2alds_v7": Size("StandardDaldsv7Family", 2, 4, local_disk="NvmeDiskSizeInMiB", **NVME),
    "D4als_v7": Size("StandardDalsv7Family", 4, 8, **NVME),
    "D8als_v7": Size("StandardDalsv7Family", 8, 16, **NVME),
    "D2ds_v5": Size("standardDDSv5Family", 2, 8, local_disk="MaxResourceVolumeMB"),
    "DC2as_v6": Size("standardDCasv6Family", 2, 8, generations="V2", confidential_type="SNP"),
    "E2bs_v5": Size("standardEBSv5Family", 2, 16, controllers="SCSI, NVMe"),
}


@pytest.fixture(autouse=True)
def add_sizes(monkeypatch):
    for name, size in MORE_SIZES.items():
        monkeypatch.setitem(SIZES, f"Standard_{name}", size)


def offer_only(azure, names):
    azure.limits["cores"] = 100
    azure.restricted_sizes = tuple(SIZES.keys() - {f"Standard_{name}" for name in names.split()})


def parse_proposed_size(outcome):
    return re.findall(r"size Standard_(\w+)`", outcome.output)[-1]


def get_vm(azure, number):
    return azure.get_resource("virtualMachines", f"node{number}")["properties"]


def list_sizes(azure):
    return [get_vm(azure, number)["hardwareProfile"]["vmSize"] for number in (1, 2, 3)]


def test_first_advice_in_new_subscription_leads_to_three_vms_of_4_gib(newcomer):
    azure = newcomer.azure
    azure.allowed_data_actions = ()
    azure.limits |= {size.family: 10 if "v7" in size.family else 0 for size in SIZES.values()}
    azure.limits["cores"] = 10
    newcomer.write_settings()
    init_mariadb(newcomer)
    config = newcomer.folder / "cluster.toml"
    config.write_text(config.read_text().replace("192.0.2.0/24", "203.0.113.0/24"))
    refused = newcomer.run("up", typed=YES)
    assert_names(get_hint(refused), "2 cores", "4 GiB", "price")
    follow_hint(newcomer, refused, [], 0)[0].expect_success()
    assert list_sizes(azure) == ["Standard_D2als_v7"] * 3
    azure.log.records.clear()
    line = 'size = "Standard_D2als_v7"'
    assert line in newcomer.run("up", typed=YES).expect_error()
    config.write_text(f"{line}\n{config.read_text()}")
    newcomer.run("up", typed=YES).expect_success()
    assert not azure.log.list_requests("PUT", "PATCH", "DELETE")


@pytest.mark.parametrize(
    ("settings", "offered", "expected"),
    [
        ({}, "F1as_v7 D2ds_v5 D2s_v5 D4als_v7", "D2s_v5"),
        ({}, "F1als_v7 D4als_v7", "D4als_v7"),
        ({}, "F1als_v7 D8als_v7", "F1als_v7"),
        ({"size": DEFAULT}, "F1als_v7 D8als_v7", "D8als_v7"),
        ({"size": "Standard_D2s_v5"}, "F1als_v7 D2als_v7 D4als_v7", "D4als_v7"),
        ({"image": DEBIAN_12, "disk_gib": 4}, "D2als_v7 E2bs_v5", "E2bs_v5"),
    ],
)
def test_up_and_prove_propose_the_same_size(operator, settings, offered, expected):
    operator.write_settings(**settings)
    offer_only(operator.azure, offered)
    assert parse_proposed_size(operator.run("up")) == expected
    assert parse_proposed_size(operator.run("prove")) == expected


def test_debian_12_without_shared_disk_is_offered_nvme(operator):
    offer_only(operator.azure, "D2als_v7 E2bs_v5")
    assert parse_proposed_size(operator.run("up", "--image", DEBIAN_12)) == "D2als_v7"


def test_default_size_that_the_region_does_not_list_gets_an_equal(operator, monkeypatch):
    monkeypatch.delitem(SIZES, DEFAULT)
    assert parse_proposed_size(operator.run("up")) == "D2als_v7"


def test_advice_on_another_region_describes_its_size(operator):
    offer_only(operator.azure, "F1als_v7")
    hint = get_hint(operator.run("up", "--region", "westus"))
    assert_names(hint, "--region swedencentral --size Standard_F1als_v7", "1 core ", "2 GiB")


@pytest.mark.parametrize("command", ["up", "prove"])
def test_advice_on_a_policy_describes_its_size(operator, command):
    install_ssh(operator)
    operator.azure.company_sizes = ("Standard_F1als_v7", "Standard_D2s_v5")
    assert_names(operator.run(command, "--yes").output, "2 cores", "8 GiB", "price")


def test_vm_without_host_is_offered_a_size_with_its_disk_controller(operator):
    operator.azure.exhausted_zones = {(DEFAULT, "3")}
    refused = operator.run("up", "--yes")
    with_nvme = operator.run("up", "--yes", "--size", "Standard_D2als_v7")
    assert "DiskControllerType" in with_nvme.expect_error()
    follow_hint(operator, refused, [], 0)[0].expect_success()
    assert list_sizes(operator.azure) == [DEFAULT, DEFAULT, "Standard_D2s_v5"]


@pytest.mark.parametrize(
    ("size", "reported", "expected"),
    [
        ("B2als_v2", None, "D2s_v5"),
        ("F1als_v7", None, "D4als_v7"),
        ("E2bs_v5", None, "D2s_v5"),
        ("E2bs_v5", "NVMe", "D4als_v7"),
    ],
)
def test_size_for_missing_vm_also_fits_vm_without_host(standing, size, reported, expected):
    """The first size on offer is smaller than the expected one, but has the other controller."""
    azure = standing.azure
    azure.remove_vm("node2")
    azure.unplaced.add("node3")
    vm = get_vm(azure, 3)
    vm["provisioningState"] = "Failed"
    vm["hardwareProfile"]["vmSize"] = f"Standard_{size}"
    del vm["storageProfile"]["diskControllerType"]
    if reported:
        vm["storageProfile"]["diskControllerType"] = reported
    offer_only(azure, "D2als_v7 D2s_v5" if expected == "D2s_v5" else "D2s_v5 D4als_v7")
    assert parse_proposed_size(standing.run("up")) == expected


def test_deleted_vms_of_prove_command_do_not_limit_the_next_size(operator):
    install_ssh(operator)
    offer_only(operator.azure, "B2als_v2 D2als_v7")
    operator.azure.exhausted_zones = {(DEFAULT, "3")}
    assert parse_proposed_size(operator.run("prove", "--yes")) == "D2als_v7"


# ---------------------------------------------------------------- restrictions and quotas


def allow_quota_only_for(azure, **cores_by_size):
    """Set the quota of every family to zero, except for the families of the named sizes."""
    azure.limits |= {size.family: 0 for size in SIZES.values()}
    for name, cores in cores_by_size.items():
        azure.limits[SIZES[f"Standard_{name}"].family] = cores


@pytest.mark.parametrize("command", ["up", "prove"])
@pytest.mark.parametrize("offered", [CONFIDENTIAL, "Standard_D8als_v7"])
def test_crowded_region_gets_another_region_instead_of_a_quota(operator, command, offered):
    operator.azure.crowded_regions = {"northeurope": (offered,)}
    allow_quota_only_for(operator.azure, D2s_v5=10, DC2as_v6=10)
    output = operator.run(command, "--region", "northeurope").expect_error()
    assert "--region swedencentral --size Standard_D2s_v5`" in output
    assert "quota" not in output.partition("active-passive: ")[2].partition("`")[0]


@pytest.mark.parametrize("command", ["up", "prove"])
def test_confidential_size_is_not_proposed(operator, command):
    offer_only(operator.azure, "DC2as_v6 E2bs_v5")
    assert parse_proposed_size(operator.run(command)) == "E2bs_v5"


def test_prove_command_does_not_advise_a_quota_for_an_unavailable_size(operator):
    offer_only(operator.azure, "D2als_v7")
    allow_quota_only_for(operator.azure, D2als_v7=10)
    refused = operator.run("prove")
    assert parse_proposed_size(refused) == "D2als_v7"
    assert QUOTA_INCREASE_HINT not in refused.output


def test_quota_advice_names_the_family_of_an_available_size(operator):
    """No region offers the default size, and the subscription has no quota for any other."""
    offer_only(operator.azure, "D2s_v5")
    allow_quota_only_for(operator.azure)
    output = operator.run("up").expect_error()
    assert_names(output, "Standard_D2s_v5", "standarddsv5family", QUOTA_INCREASE_HINT)
    assert "standardbasv2family" not in output
    allow_quota_only_for(operator.azure, D2s_v5=6)
    assert parse_proposed_size(operator.run("up")) == "D2s_v5"


def test_quota_for_addresses_is_still_advised_if_the_size_is_unavailable(operator):
    offer_only(operator.azure, "D2als_v7 D2s_v5")
    allow_quota_only_for(operator.azure, D2s_v5=6)
    operator.azure.limits["PublicIPAddresses"] = 3
    hint = get_hint(operator.run("up"))
    assert_names(hint, "public addresses", QUOTA_INCREASE_HINT)
    assert "family" not in hint


# ---------------------------------------------------------------- counting cores


def test_vms_without_host_get_a_size_that_needs_their_own_cores(operator):
    operator.azure.limits["cores"] = 6
    operator.azure.exhausted_zones = {(DEFAULT, zone) for zone in "123"}
    follow_hint(operator, operator.run("up", "--yes"), [], 0)[0].expect_success()
    assert list_sizes(operator.azure) == ["Standard_D2s_v5"] * 3


def leave_without_host(azure, name):
    azure.unplaced.add(name)
    azure.get_resource("virtualMachines", name)["properties"]["provisioningState"] = "Failed"
    azure.exhausted_zones = {(DEFAULT, name[-1])}


def test_vm_without_host_frees_the_quota_of_its_family(standing, monkeypatch):
    monkeypatch.setitem(SIZES, "Standard_B2as_v2", Size("standardBasv2Family", 2, 8))
    leave_without_host(standing.azure, "node3")
    allow_quota_only_for(standing.azure, B2als_v2=6)
    assert parse_proposed_size(standing.run("up", "--yes")) == "B2as_v2"


def test_vm_without_host_is_first_offered_a_size_without_local_disk_like_its_own(standing):
    leave_without_host(standing.azure, "node3")
    offer_only(standing.azure, "B2als_v2 D2ds_v5 E2bs_v5")
    assert parse_proposed_size(standing.run("up", "--yes")) == "E2bs_v5"


def test_resize_beyond_the_quota_gets_a_size_that_fits(standing):
    """Repeating the command would fail in the same way, because it has no VM to create."""
    leave_without_host(standing.azure, "node3")
    allow_quota_only_for(standing.azure, B2als_v2=6, E2bs_v5=2)
    refused = standing.run("up", "--yes", "--size", "Standard_D2s_v5")
    assert "exceeding approved" in refused.output
    assert parse_proposed_size(refused) == "E2bs_v5"


def test_size_for_missing_vm_has_quota_for_vm_without_host(standing):
    standing.azure.remove_vm("node2")
    leave_without_host(standing.azure, "node3")
    offer_only(standing.azure, "D2s_v5 E2bs_v5")
    allow_quota_only_for(standing.azure, B2als_v2=6, D2s_v5=2, E2bs_v5=4)
    assert parse_proposed_size(standing.run("up")) == "E2bs_v5"


@pytest.mark.parametrize(
    ("settings", "cores"),
    [
        ({"witness_size": "Standard_F1als_v7"}, 5),
        ({"size": "Standard_F1als_v7", "witness_size": DEFAULT}, 4),
    ],
)
def test_node_that_keeps_its_size_counts_with_that_size(operator, settings, cores):
    operator.write_settings(**settings)
    offer_only(operator.azure, "F1als_v7 D2s_v5")
    operator.azure.limits["cores"] = cores
    assert parse_proposed_size(operator.run("up")) == "D2s_v5"


def test_prove_command_proposes_a_size_for_three_new_vms(operator):
    """The next run needs quota for all of its VMs, and has the cores of the deleted ones."""
    install_ssh(operator)
    allow_quota_only_for(operator.azure, B2als_v2=6, D2als_v7=2, D2s_v5=6)
    operator.azure.limits["cores"] = 6
    operator.azure.exhausted_zones = {(DEFAULT, "3")}
    assert parse_proposed_size(operator.run("prove", "--yes")) == "D2s_v5"
