"""Tests of creating, attaching and deleting the shared disk."""

from tests.support.messages import assert_names

NODES = ("node1", "node2", "node3")


def get_disk_luns(operator, node):
    profile = operator.azure.get_resource("virtualMachines", node)["properties"]["storageProfile"]
    return {one["name"]: one["lun"] for one in profile["dataDisks"]}


def test_shared_disk_is_deleted_only_on_explicit_request(operator):
    operator.write_settings(disk_gib=64)
    operator.azure.operation_seconds = 0.3  # Azure refuses concurrent attachments.
    operator.run("up", "--yes").expect_success()
    disk = operator.azure.get_resource("disks", "active")
    properties = disk["properties"]
    assert disk["sku"]["name"] == "Premium_ZRS"
    assert properties["maxShares"] == 3
    assert [get_disk_luns(operator, node) for node in NODES] == [{"active": 0}] * 3
    assert 409 not in {record.status for record in operator.azure.log.records}
    operator.run("plan").expect_success()

    operator.write_settings()  # Like a colleague whose cluster.toml lacks the disk.
    assert_names(operator.run("plan").expect_error(), "disk_gib = 64")
    operator.write_settings(disk_gib=0)
    operator.azure.remove_vm("node2")
    refused = operator.run("up", "--yes")
    assert_names(refused.output, "node2", "'active'", "node1", "--disk-gib 64`")
    assert refused.code == 2
    operator.write_settings(disk_gib=64)
    assert operator.run("up", "--yes").code == 0
    assert [get_disk_luns(operator, node) for node in NODES] == [{"active": 0}] * 3

    refused = operator.run("down", "--yes")
    assert refused.code == 2, refused.output
    assert "--disk" in refused.output, refused.output
    assert operator.azure.get_resource("disks", "active")
    operator.run("down", "--yes", "--disk").expect_success()
    assert operator.azure.snapshot()["resources"] == {}


def test_shared_disk_added_later_keeps_existing_data_disks(standing):
    machine = standing.azure.get_resource("virtualMachines", "node2")
    existing_disk = {"lun": 0, "name": "mine", "createOption": "Empty", "diskSizeGB": 4}
    machine["properties"]["storageProfile"]["dataDisks"] = [existing_disk]
    standing.write_settings(disk_gib=64)
    standing.run("up", "--yes").expect_success()
    assert [get_disk_luns(standing, node) for node in NODES] == [
        {"active": 0},
        {"active": 1, "mine": 0},
        {"active": 0},
    ]
    assert standing.run("plan").code == 0
