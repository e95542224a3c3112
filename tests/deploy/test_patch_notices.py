"""Test what `patch` does and says if a node is off, or if the service is down."""

import pytest

from deploy.operations.change import apply_release, patch
from tests.deploy.support import fake_cluster
from tests.support.messages import assert_names

cluster = fake_cluster.cluster

SKIP_COMMAND = "`patch --without node3`"


@pytest.fixture
def node3_is_off(cluster):
    cluster.sites.nodes["node3"].pages.clear()


@pytest.mark.usefixtures("node3_is_off")
def test_patch_suggests_starting_or_skipping_unreachable_node(cluster):
    output = cluster.run_checked("patch")
    assert output.count(SKIP_COMMAND) == 1
    assert "lab on" not in output


@pytest.mark.usefixtures("node3_is_off")
def test_patch_in_lab_names_command_that_starts_node(cluster, monkeypatch):
    monkeypatch.setattr(patch, "LAB_STATE_DIR", cluster.state)
    output = cluster.run_checked("patch")
    assert_names(output, "`lab on node3`", SKIP_COMMAND)
    assert_names(output, "`lab on NODE`")


@pytest.mark.slow
@pytest.mark.usefixtures("node3_is_off")
def test_patch_does_not_announce_wait_for_skipped_or_drained_node(cluster):
    assert SKIP_COMMAND not in cluster.run_checked("patch", "--without", "node3")
    cluster.run_checked("drain", "node3")
    assert SKIP_COMMAND not in cluster.run_checked("patch")


@pytest.mark.slow
def test_patch_does_not_blame_nodes_if_none_is_reachable(cluster):
    for site in cluster.sites.nodes.values():
        site.pages.clear()
    assert SKIP_COMMAND not in cluster.run_checked("patch", code=1)


FAILED = {"code": "nobody_active", "cause": {"code": "service_failed"}}
STOPPED_MANUALLY = {"code": "unserved", "cause": {"code": "service_ended"}}


@pytest.mark.parametrize(
    ("outages", "skips_trial"),
    [
        ({}, False),
        ({"node3": FAILED}, False),  # Only this node has lost contact with the others.
        (dict.fromkeys(("node1", "node2", "node3"), STOPPED_MANUALLY), False),
        (dict.fromkeys(("node1", "node2", "node3"), FAILED), True),
    ],
)
def test_patch_skips_trial_only_during_outage(cluster, monkeypatch, outages, skips_trial):
    monkeypatch.setattr(apply_release, "BALANCER_WAIT_SECONDS", 0)
    cluster.extra_status = lambda name: (
        {"outage": "down", "codes": {"outage": outages[name]}} if name in outages else {}
    )
    output = cluster.run_checked("patch")
    release = cluster.read_release()
    assert release.patch_during_outage_at == (release.patch_requested_at if skips_trial else 0)
    assert ("`patch off`" in output) == skips_trial
