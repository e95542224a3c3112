"""Test that the commands show units that were killed because they did not stop in time."""

import time

import pytest

from tests.deploy.support import fake_cluster

cluster = fake_cluster.cluster

KILLED = "redis.service was killed: raise `stop_seconds`"


@pytest.mark.slow
def test_switchover_command_warns_only_about_units_killed_during_it(cluster, monkeypatch):
    moves_at = time.monotonic() + 3

    def report_kills(name):
        if name == "node3":
            return {"killed_stop": "old.service was killed"}
        return {"killed_stop": KILLED} if name == "node1" and time.monotonic() > moves_at else {}

    cluster.extra_status = report_kills
    monkeypatch.setattr(
        cluster, "find_active_node", lambda: "node2" if time.monotonic() > moves_at + 2 else "node1"
    )
    output = cluster.run_checked("switchover", "--to", "node2")
    assert output.count(f"warning: node1: {KILLED}.") == 1
    assert "old.service" not in output
