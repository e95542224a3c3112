"""`azure up` creates an empty disk in place of a lost one only with `--new-disk`."""

import copy
import re
import shlex
import shutil

import pytest

from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import list_mutations, run_up, send_request
from tests.azure.support.previous_release import run_previous_up
from tests.support.messages import assert_names

NODES = ("node1", "node2", "node3")


def list_data_disks(operator, node):
    machine = operator.azure.get_resource("virtualMachines", node)
    return machine["properties"]["storageProfile"]["dataDisks"]


def lose_disk(operator, *, with_vms=False):
    """Detach and delete the disk, as the restore of a snapshot does, and return its body."""
    disk = copy.deepcopy(operator.azure.get_resource("disks", "active"))
    for node in NODES:
        if with_vms:
            operator.azure.remove_vm(node)
        else:
            list_data_disks(operator, node).clear()
    operator.azure.forget(disk["id"].lower())
    operator.azure.log.records.clear()
    return disk


def assert_refused(operator):
    output = operator.run("up", "--yes").expect_error()
    assert_names(output, "'active'", "--new-disk`")
    assert list_mutations(operator.azure) == []
    return output


def run_printed_command(operator, output):
    (arguments,) = re.findall(r"`[^`]* (azure up [^`]*)`", output)
    return operator.deploy(*shlex.split(arguments))


@pytest.mark.parametrize("with_vms", [False, True])
def test_lost_disk_is_replaced_only_by_the_printed_command(operator, with_vms):
    operator.write_settings(disk_gib=4, image="Debian:debian-13:13-gen2:latest")
    run_up(operator)
    lose_disk(operator, with_vms=with_vms)
    assert_names(operator.run("plan").expect_error(), "--new-disk`")
    run_printed_command(operator, assert_refused(operator)).expect_success()
    assert all(list_data_disks(operator, node) for node in NODES)
    operator.run("plan").expect_success()


def test_disk_of_previous_release_is_missed_and_can_be_restored_and_grown(operator, tmp_path):
    operator.write_settings(
        disk_gib=4, image="Debian:debian-13:13-gen2:latest", http_from=["Internet"], cluster_port=80
    )
    run_previous_up(operator, tmp_path)
    disk = lose_disk(operator)
    assert_refused(operator)
    (operator.state / "settings.json").unlink()  # `recover` does not write this file.
    assert_refused(operator)

    body = {key: disk[key] for key in ("location", "sku", "tags")}
    body["properties"] = {
        "creationData": {"createOption": "Empty"},  # The fake has no snapshots.
        "diskSizeGB": 8,
        "maxShares": len(NODES),
    }
    assert send_request(operator, "PUT", disk["id"], body).ok
    operator.azure.settle()
    run_up(operator)
    assert all(list_data_disks(operator, node) for node in NODES)


def test_colleague_misses_a_disk_that_was_added_later(standing, tmp_path):
    shutil.copytree(standing.folder / "state", tmp_path / "colleague")
    standing.write_settings(disk_gib=4)
    run_up(standing)
    lose_disk(standing)
    standing.environment["XDG_STATE_HOME"] = str(tmp_path / "colleague")
    assert_refused(standing)


def test_disk_that_was_deleted_with_its_resource_group_is_missed(operator):
    operator.write_settings(disk_gib=4)
    run_up(operator)
    assert send_request(operator, "DELETE", operator.azure.groups[NAME]["id"]).ok
    operator.azure.settle()
    operator.azure.log.records.clear()
    run_printed_command(operator, assert_refused(operator)).expect_success()
