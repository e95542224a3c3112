"""Tests of the VM size that `azure up` and `azure prove` propose in place of an unusable one."""

import re

import pytest

from tests.azure.support.fake_azure.sizes import SIZES, Size
from tests.azure.support.hints import YES, follow_hint, get_hint
from tests.azure.support.prove import init_mariadb, install_ssh
from tests.support.messages import assert_names

DEFAULT = "Standard_B2als_v2"
DEBIAN_12 = "Debian:debian-12:12-gen2:latest"
NVME = {"generations": "V2", "controllers": "NVMe"}
MORE_SIZES = {
    "D2als_v7": Size("StandardDalsv7Family", 2, 4, **NVME),
    "D2alds_v7": Size("StandardDaldsv7Family", 2, 4, local_disk="NvmeDiskSizeInMiB", **NVME),
    "D4als_v7": Size("StandardDalsv7Family", 4, 8, **NVME),
    "D8als_v7": Size("StandardDalsv7Family", 8, 16, **NVME),
    "D2ds_v5": Size("standardDDSv5Family", 2, 8, local_disk="MaxResourceVolumeMB"),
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
    refused = newcomer.run("up", typed=YES)
    assert_names(get_hint(refused), "2 cores", "4 GiB", "price")
    follow_hint(newcomer, refused, [], 0)[0].expect_success()
    assert list_sizes(azure) == ["Standard_D2als_v7"] * 3
    azure.log.records.clear()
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
@pytest.mark.rotating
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
