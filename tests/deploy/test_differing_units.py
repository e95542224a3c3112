"""`status` warns of nodes that would start another instance of the service after a failover."""

import pytest

from agent.util.reason import Reason
from tests.deploy.support import fake_nodes
from tests.deploy.support.fake_nodes import NODES
from tests.deploy.test_status_screen import list_commands, read_status
from tests.support.messages import assert_names

cluster = fake_nodes.cluster

OLD = ["postgresql.service", "postgresql@9-main.service"]
UPGRADED = ["postgresql.service", "postgresql@17-main.service"]


def set_units(cluster, node, units, active="node1", **fields):
    defaults = {"application": "3f2a9c01", "version_hashes": {"key": "a1", "os": "debian"}}
    role = "active" if node == active else "passive"
    cluster.set_status(node, role, units=units, **(defaults | fields))


def list_drains(cluster):
    assert cluster.run_status().exit_code == 0
    return [command for command in list_commands(cluster) if command.startswith("drain")]


@pytest.mark.parametrize(
    "units",
    [UPGRADED, [*OLD, "postgresql@9-scratch.service"], [OLD[0], "postgresql@9-a.service"]],
    ids=["upgraded", "added", "renamed"],
)
def test_standbys_with_the_old_instance_are_to_be_drained(cluster, units):
    set_units(cluster, "node1", units)
    set_units(cluster, "node2", OLD)
    set_units(cluster, "node3", OLD)
    assert list_drains(cluster) == ["drain node2", "drain node3"]
    assert_names(read_status(cluster), units[-1], "old copy")

    set_units(cluster, "node2", OLD, drained=True)
    assert list_drains(cluster) == ["drain node3"]
    set_units(cluster, "node3", OLD, drained=True)
    assert "old copy" not in read_status(cluster)


def test_upgraded_node_is_not_to_be_drained_after_a_failover_to_the_old_copy(cluster):
    set_units(cluster, "node1", UPGRADED, active="node2")
    set_units(cluster, "node2", OLD, active="node2")
    set_units(cluster, "node3", OLD, active="node2")
    cluster.serve("node2")
    assert list_drains(cluster) == ["drain node3", "drain node2"]
    assert_names(read_status(cluster), "node2 is active, so first save")


def test_failed_rollout_on_another_node_does_not_hide_the_difference(cluster):
    codes = {"application_due": {"code": "application_failed", "node": "node3"}}
    failure = {"application_due": "the version failed on node3", "codes": codes}
    set_units(cluster, "node1", UPGRADED, **failure)
    set_units(cluster, "node2", OLD, **failure)
    set_units(cluster, "node3", [*UPGRADED, "worker.service"], **failure)
    assert list_drains(cluster) == ["drain node2"]


@pytest.mark.parametrize(
    "fields",
    [
        {"application": "77aa0b1c"},
        {
            "application_due": Reason(
                "application_set_up", "the node is installing version 77aa0b1c"
            )
        },
        {"setup": Reason("setup_unfinished", "the setup script is running")},
        {"version_hashes": {"key": "a1", "os": "newer debian"}},
        {"version_hashes": None},
        {"drained": True},
    ],
    ids=["other version", "rollout", "replaced node", "other OS", "unknown OS", "drained"],
)
def test_node_that_is_meant_to_differ_causes_no_warning(cluster, fields):
    set_units(cluster, "node1", OLD)
    set_units(cluster, "node2", OLD)
    set_units(cluster, "node3", UPGRADED, **fields)
    assert "different units" not in read_status(cluster)


def test_instances_that_are_named_after_their_nodes_cause_no_warning(cluster):
    for name in NODES:
        set_units(cluster, name, [f"worker@{name}.service"])
    assert "different units" not in read_status(cluster)
