"""The steps of docs/replace-node.md for two or all lost VMs keep the disk and the addresses.

tests/lab/test_lost_vms.py boots the new VMs.
"""

import copy

import pytest

from deploy.cluster.operating_systems import DEBIAN_13
from tests.azure.support.helpers import run_up
from tests.azure.support.lost_vms import delete_vms, replace_vms
from tests.azure.support.templates import deploy_template, generate_template

NODES = ["node1", "node2", "node3"]


def read_disk(operator):
    return operator.azure.get_resource("disks", "active")


def assert_disk_is_attached_and_untouched(operator, disk):
    assert read_disk(operator) == disk
    changes = operator.azure.log.list_requests("PUT", "PATCH", "DELETE")
    assert [request.path for request in changes if "/disks/" in request.path] == []
    for name in NODES:
        profile = operator.azure.get_resource("virtualMachines", name)["properties"]
        (attached,) = profile["storageProfile"]["dataDisks"]
        assert attached["managedDisk"]["id"] == disk["id"]


def test_all_vms_are_created_again_on_the_old_disk(operator):
    operator.write_settings(disk_gib=64, image=DEBIAN_13.image)
    run_up(operator)
    disk = copy.deepcopy(read_disk(operator))
    nodes = operator.read_state("nodes_info")
    replace_vms(operator, NODES)
    assert_disk_is_attached_and_untouched(operator, disk)
    assert operator.read_state("nodes_info") == nodes


@pytest.mark.long
@pytest.mark.parametrize("lost", [NODES[:2], NODES], ids=["two", "all"])
def test_template_creates_the_lost_vms_on_the_old_disk(operator, lost):
    operator.write_settings(disk_gib=64, image=DEBIAN_13.image)
    assert deploy_template(operator, generate_template(operator)).status_code == 201
    run_up(operator)
    disk = copy.deepcopy(read_disk(operator))
    delete_vms(operator, lost)
    assert deploy_template(operator, generate_template(operator), newNodes=lost).status_code == 201
    assert_disk_is_attached_and_untouched(operator, disk)
    operator.run("plan").expect_success()
