"""Test that a passive node knows beforehand whether it could serve."""

from pathlib import Path

import pytest
from hypothesis import given

from tests.agent.support import loader
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import run_periods
from tests.support.mutants import mutate, seeded

UNIT = "shop.service"
SS_OUTPUT = """\
udp UNCONN 0      0      127.0.0.53%lo:53    0.0.0.0:* users:(("systemd-resolve",pid=60,fd=13))
udp UNCONN 0      0            0.0.0.0:53    0.0.0.0:* users:(("named",pid=7,fd=5))
udp UNCONN 0      0            0.0.0.0:40123 0.0.0.0:* users:(("named",pid=7,fd=6))
tcp LISTEN 0      511                *:80          *:* users:(("apache2",pid=71,fd=4))
tcp LISTEN 0      511          0.0.0.0:443   0.0.0.0:* users:(("a",pid=8,fd=6),("a",pid=9,fd=6))
tcp LISTEN 0      128             [::]:22       [::]:* users:(("sshd",pid=77,fd=4))
tcp LISTEN 0      244        127.0.0.1:5432  0.0.0.0:* users:(("postgres",pid=7,fd=5))
"""
TCP_TABLE = """\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:01BB 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 {} 1
   1: 0400000A:01BB 0500000A:D2F0 01 00000000:00000000 00:00000000 00000000     0        0 99 1
"""


def test_service_ports_leave_out_other_programs_shared_and_ephemeral_ports():
    listeners = loader.parse_listeners(SS_OUTPUT, service_pids={"7", "9"})
    assert loader.select_service_ports(listeners) == ("443/tcp", "5432/tcp")


def test_only_wildcard_tcp_listener_is_certain_to_block_takeover():
    listeners = loader.parse_listeners(SS_OUTPUT, service_pids=set())
    conflicts = [*loader.find_port_conflicts(listeners, ("443/tcp", "53/udp", "5432/tcp", "1/tcp"))]
    assert [conflict.blocks_takeover for conflict in conflicts] == [True, False, False]


@seeded(100)
@given(mutate(SS_OUTPUT.encode()))
def test_odd_output_of_ss_gives_only_valid_ports(output):
    for listener in loader.parse_listeners(output.decode(errors="replace"), {"7"}):
        assert int(listener.port.partition("/")[0]) < loader.FIRST_EPHEMERAL_PORT


def set_listeners(world, monkeypatch, output, inode):
    """Make the node's kernel and `ss` show these sockets. Return the list of `ss` calls."""
    table = Path(world.root, "proc/net/tcp")
    table.parent.mkdir(parents=True, exist_ok=True)
    table.write_text(TCP_TABLE.format(inode))
    calls = []

    def run_ss(argv):
        calls.append(argv)
        (world.paths.runtime_dir / "listeners.said").write_text(output)
        return ""

    monkeypatch.setattr(world.systemd, "_run_transient_unit", run_ss)
    return calls


def test_passive_node_declines_planned_moves_while_service_port_is_taken(node2, monkeypatch):
    node2.join_unit(UNIT)
    node2.set_peer_active("node1", service_ports=("443/tcp",))
    calls = set_listeners(node2, monkeypatch, SS_OUTPUT, inode=1)
    run_periods(node2, 3)
    assert len(calls) == 1  # The sockets have not changed since.
    assert read_warnings(node2)["port_in_use"]["blocks_takeover"]
    unfit = {"code": "promotion_would_fail", "warning": "port_in_use"}
    assert node2.read_status()["codes"]["unfit"] == unfit
    assert node2.read_marker_for("node1").rank.tier == loader.Tier.UNFIT
    set_listeners(node2, monkeypatch, SS_OUTPUT.replace(":443", ":444"), inode=2)
    run_periods(node2, 2)
    assert read_warnings(node2) == {}
    assert node2.read_marker_for("node1").rank.tier == loader.Tier.NORMAL


@pytest.mark.parametrize(("unit", "is_certain"), [(UNIT, True), ("backup.service", False)])
def test_missing_file_blocks_takeover_only_if_service_cannot_start(world, unit, is_certain):
    world.join_unit(UNIT)
    world.paths.managed_units.write_text(f"backup.service {UNIT}\n")
    world.paths.agent_unit.with_name(unit).write_text("EnvironmentFile=/etc/shop.env\n")
    (warning,) = loader.find_missing_files(world.paths)
    assert warning.blocks_takeover == is_certain


def test_active_node_reports_that_no_peer_could_take_over(world):
    world.set_peer_voting("node2", unfit=True, node_outage=loader.parse_reason("port 443 is taken"))
    run_periods(world)
    assert world.read_status()["no_failover"] == ""
    world.set_peer_voting("node3", unfit=True)
    run_periods(world)
    assert world.read_status()["codes"]["no_failover"] == {"code": "no_failover"}
    assert "on node2, port 443 is taken" in world.read_status()["no_failover"]
    assert "active_passive_no_failover 1\n" in world.paths.metrics.read_text()
