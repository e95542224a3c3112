"""A command that waits for a move of the active role says what holds the move up."""

import pytest

from deploy.operations.change import apply_release, wait_notices
from tests.deploy.support import fake_cluster
from tests.support.messages import assert_names

cluster = fake_cluster.cluster

ON_TRIAL = {"codes": {"application_due": {"code": "application_on_trial", "version": "v2"}}}
BROKEN = {
    "reason": "node2 stays passive because db.service failed",
    "codes": {"reason": {"code": "leaves_role"}},
}


@pytest.mark.parametrize(
    ("command", "active", "status", "obstacle"),
    [("undrain", "node2", ON_TRIAL, "v2 is on trial"), ("drain", "node1", BROKEN, "db.service")],
    ids=["undrain during a trial", "drain beside a broken peer"],
)
def test_obstacle_is_named_once_during_the_wait(
    cluster, monkeypatch, *, command, active, status, obstacle
):
    monkeypatch.setattr(apply_release, "APPLY_TIMEOUT_PERIODS", 0)
    monkeypatch.setattr(apply_release, "APPLY_SLACK_SECONDS", 2)
    monkeypatch.setattr(wait_notices, "QUIET_SECONDS", 0)
    cluster.forced_active = active
    cluster.extra_status = lambda name: status if name == "node2" else {}
    output = cluster.run_checked(command, "node1", code=1)
    (notice,) = (line for line in output.splitlines() if "Waiting" in line)
    assert_names(notice, obstacle)


@pytest.mark.wording
def test_drain_of_a_passive_node_in_an_outage_awaits_no_takeover_from_it(cluster, monkeypatch):
    monkeypatch.setattr(apply_release, "APPLY_TIMEOUT_PERIODS", 0)
    monkeypatch.setattr(apply_release, "APPLY_SLACK_SECONDS", 0.5)
    monkeypatch.setattr(wait_notices, "QUIET_SECONDS", 0)
    cluster.forced_active = ""
    output = cluster.run_checked("drain", "node2", code=1)
    assert output.count("node2 is drained, but no other node serves clients yet") == 2
    assert "taken over" not in output
