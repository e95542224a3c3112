"""The scenarios of the original design on real nodes, whose heartbeats use port 80.

The `cluster` fixture asserts after each test that two nodes were never active at once.
"""

import re
import time

import pytest

from tests.lab.support.marks import port_80_lab

pytestmark = pytest.mark.lab


def find_first_active_run(cluster, name):
    """Return the start time of the run in which the node first became active after booting."""
    log = (cluster.get_root(name) / "var/log/bootstrap/logfile.log").read_text()
    before, decided, _ = log.rpartition("bootup: ")[2].partition("set as active")
    assert decided, "the node has not been active"
    started_at = re.findall(r"^.* - INFO - Reading instance", before, re.MULTILINE)[-1]
    return cluster.parse_log_time(name, started_at)


@pytest.mark.wording
@port_80_lab
def test_highest_priority_node_is_active_only_while_quorum_exists(cluster):
    cluster.power_off("node1")
    failed = time.time()
    cluster.wait_until_settled("node2")
    assert (cluster.get_root("node1") / "var/www/html/probe.html").exists(), (
        "the stale probe is on disk"
    )
    cluster.power_on("node1")
    cluster.wait_until_settled("node1")
    first = cluster.find_first_active_time("node1", since=failed)
    assert first > find_first_active_run(cluster, "node1")
    cluster.power_off("node2", "node3")
    cluster.wait_until_settled()
    cluster.power_on("node2")
    cluster.wait_until_settled("node1")


@port_80_lab
def test_node_frozen_past_its_lease_stays_passive_after_thaw(cluster):
    cluster.freeze("node1")
    cluster.wait_until_settled("node2")
    cluster.thaw("node1")
    cluster.wait_until_settled("node2")  # node1 is in backoff.
