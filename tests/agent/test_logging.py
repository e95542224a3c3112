"""Tests for what a run writes to the log file and the journal."""

import re

import pytest

from agent.features.log_file import find_log_file_problem
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import run_periods

EXPECTED_LOG_LINES = [
    "Local node name: {me}",
    "Local node public IP: 198.51.100.4",
    "There are total: 3 nodes in the cluster",
    "Require minimum 2 majority nodes",
    "HTTP Connectivity is successful to {ip}",
    "Confirmed {ip} can see {me}",
    "Both {me} and {peer} can see each other",
    "All reachable nodes (including local node): ",
    "Total reachable nodes 3 is more than or equal to majority nodes 2",
    "Node {me} reachability reach quorum {verdict}",
]
"""The log lines that operators search for, in order."""


@pytest.mark.wording
@pytest.mark.parametrize(
    ("me", "peer", "verdict"),
    [
        ("node1", "node3", "and is preferred, set as active"),
        ("node2", "node3", "but not preferred, set as passive"),
    ],
)
def test_log_has_documented_lines_in_order_with_timestamps(open_node, me, peer, verdict):
    node = open_node(me=me)
    if me == "node1":
        node.start_as_active()
    else:
        node.start_as_passive()
        node.set_peer_active("node1")
    result = node.run()
    assert result.seconds < 0.5  # There are no faults and no release site to wait for.
    log = "\n".join(result.log)
    ip = node.nodes[peer]["public_ip"]
    positions = [
        log.find(text.format(me=me, peer=peer, ip=ip, verdict=verdict))
        for text in EXPECTED_LOG_LINES
    ]
    assert -1 not in positions, log
    assert positions == sorted(positions)
    line_prefix = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} - (INFO|WARNING) - .")
    assert all(map(line_prefix.match, node.paths.logfile.read_text().splitlines()))


@pytest.mark.slow
def test_agent_logs_to_journal_only_when_its_state_changes(world, monkeypatch):
    monkeypatch.setenv("JOURNAL_STREAM", "8:1")
    assert [world.run().journal for _ in range(2)] == [f"<4>{world.format_role_line()}", ""]
    world.paths.last_logged_role.write_text(
        '"passive"'
    )  # An older agent wrote this during a rollback.
    assert world.run().journal == f"<4>{world.format_role_line()}"
    key = world.paths.cluster_key.rename(world.paths.cluster_key.with_suffix(".kept"))
    for _ in range(2):  # Every failed run is logged.
        assert world.run().journal.startswith("<4>passive: ")
    key.rename(world.paths.cluster_key)
    world.take_offline(*world.peers)
    assert [world.run().journal for _ in range(2)] == [f"<5>{world.format_role_line()}", ""]
    assert world.read_codes() == ["no_majority"]
    changes = re.findall(
        r"(?m)^WARNING - .* (active|passive) \w+ (active|passive)$", "\n".join(world.read_log())
    )
    assert changes == [("passive", "active"), ("passive", "active"), ("active", "passive")]


@pytest.mark.slow
def test_status_and_check_report_log_file_that_cannot_be_written(world):
    world.paths.logfile.mkdir(parents=True)
    run_periods(world, 2)
    assert world.is_active
    assert str(world.paths.logfile) in read_warnings(world)["log_unwritable"]["message"]
    result = world.run("check")
    assert result.code == 2
    assert str(world.paths.logfile) in result.errors
    world.paths.logfile.rmdir()
    run_periods(world, 2)
    assert read_warnings(world) == {}


def test_rotated_log_file_is_no_problem(tmp_path):
    assert find_log_file_problem(tmp_path / "bootstrap/logfile.log") is None
