"""Tests of what `azure down` deletes, keeps and refuses."""

import pytest

from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import create_cluster, list_mutations, run_up
from tests.azure.support.scenarios import (
    VM_TYPE,
    add_extension,
    add_group,
    add_nonempty_foreign_group,
    add_resource,
    list_disks,
    unregister_providers,
)
from tests.support.messages import assert_names


def test_deleting_empty_resource_group_registers_no_resource_providers(operator):
    add_group(operator, tags={"made-by": "azure-active-passive-cluster"})
    unregister_providers(operator).run("down", "--yes").expect_success()
    assert [request.method for request in list_mutations(operator.azure)] == ["DELETE"]


def write_partial_files(operator):
    """Write the temporary files that a killed command leaves in the state directory."""
    operator.state.mkdir(parents=True, exist_ok=True)
    for name in ("cluster.key", "endpoints.json"):
        (operator.state / f".{name}.4711").write_text("half of it")


def test_temp_file_cleanup_keeps_user_files_in_state_directory(
    operator,
):
    write_partial_files(operator)
    run_up(operator)
    assert sorted(file.name for file in operator.state.iterdir()) == [
        ".lock",
        "cluster.key",
        "endpoints.json",
        "nodes_info.json",
        "region",
        "release.json",
        "settings.json",
    ]
    write_partial_files(operator)
    assert operator.run("down", "--yes").code == 0
    assert not operator.state.exists()
    run_up(operator)
    write_partial_files(operator)
    notes = [operator.state / name for name in ("notes.txt", ".cluster.key", ".notes.1")]
    for note in notes:
        note.write_text("mine")
    assert operator.run("down", "--yes").code == 0
    assert {*operator.state.iterdir()} - {operator.state / ".lock"} == {*notes}


def test_deleting_cluster_requires_typing_resource_group_name(operator):
    create_cluster(operator)
    output = operator.run("down", typed="yes\n").expect_error()
    assert "node3-nic" in output  # The command got as far as the prompt.
    assert list_mutations(operator.azure) == []
    assert operator.run("down", typed=f"{NAME}\n").code == 0
    assert operator.azure.groups == {}


def test_azure_down_command_refuses_resource_group_it_does_not_own(operator):
    add_nonempty_foreign_group(operator)
    output = operator.run("down", "--yes").expect_error()
    assert_names(output, NAME, "`azure up`")
    assert "payroll-db" not in output  # The group is refused, whatever it contains.
    assert list_mutations(operator.azure) == []


def test_deleting_cluster_also_deletes_resources_added_by_azure(operator):
    create_cluster(operator)
    assert len(list_disks(operator)) == 3
    add_extension(operator)
    (account,) = operator.azure.accounts
    add_resource(
        operator, "Microsoft.EventGrid/systemTopics", f"{account}-7f1c"
    )  # As Defender does.
    operator.run("down", "--yes").expect_success()
    assert operator.azure.resources == {}


def build_attachment(operator):
    return {"managedBy": operator.azure.get_resource("virtualMachines", "node1")["id"]}


def build_tagged_attachment(operator):
    """Return the fields of a disk from `az vm disk attach --new`, which copies the VM's tags."""
    return {**build_attachment(operator), "tags": list_disks(operator)[0]["tags"]}


@pytest.mark.parametrize(
    ("kind", "name", "more"),
    [
        ("Microsoft.Sql/servers", "payroll-db", lambda _: {}),
        ("Microsoft.Compute/disks", "billing-data", build_attachment),
        ("Microsoft.Compute/disks", "billing-data", build_tagged_attachment),
        ("Microsoft.Compute/disks", "node1_OsDisk_1_0123456789abcdef", lambda _: {}),
        ("Microsoft.Compute/disks", "node1_disk2", lambda _: {}),
        (f"{VM_TYPE}/node1-of-others/extensions", "Monitor", lambda _: {}),
        ("Microsoft.EventGrid/systemTopics", "billing-7f1c", lambda _: {}),
        ("Microsoft.Compute/snapshots", "node1_snapshot", build_tagged_attachment),
    ],
)
def test_cluster_is_not_deleted_if_resource_group_has_unrelated_resource(
    operator, kind, name, more
):
    create_cluster(operator)
    add_resource(operator, kind, name, **more(operator))
    output = operator.run("down", "--yes").expect_error()
    assert_names(output, f"{name} ({kind})", "`azure up`")
    assert list_mutations(operator.azure) == []
    assert operator.state.exists()


@pytest.mark.parametrize("tagged", [False, True])
def test_deletion_aborts_if_resource_is_added_during_confirmation_prompt(operator, *, tagged):
    create_cluster(operator)
    address = operator.azure.get_resource("publicIPAddresses", "node1PublicIp")
    tags = {"tags": address["tags"]} if tagged else {}

    def add_address():
        add_resource(operator, "Microsoft.Network/publicIPAddresses", "shop", **tags)

    output = operator.run_with_delayed_answer("down", ": ", add_address).expect_error()
    assert "shop (Microsoft.Network/publicIPAddresses)" in output
    assert list_mutations(operator.azure) == []


def test_azure_down_command_keeps_cluster_key_if_resource_group_is_missing(operator):
    create_cluster(operator)
    operator.azure.groups.clear()  # As if the wrong subscription were selected.
    assert_names(operator.run("down", "--yes").expect_success(), NAME, operator.azure.subscription)
    assert (operator.state / "cluster.key").exists()
