"""Test that a passive node knows beforehand whether it could serve."""

import json
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given

from agent.config.identity import Identity
from agent.features.port_warnings import (
    ServicePortsFeature,
    find_loopback_ports,
    find_port_conflicts,
    select_service_ports,
)
from agent.features.required_files import find_missing_files
from agent.protocol.local_status import LocalService, VersionStatus
from agent.protocol.rank import Tier
from agent.protocol.state import RolePhase
from agent.rules.rollout_canary import is_declining_takeover
from agent.service.listeners import FIRST_EPHEMERAL_PORT, parse_listeners
from agent.util.background import BackgroundTasks
from agent.util.files import hash_file
from agent.util.reason import parse_reason
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import run_periods
from tests.agent.support.patch_agent import patch_agent
from tests.agent.support.world import LOAD_BALANCER
from tests.agent.test_application_update import NEW, OLD, STEP, adopt_application
from tests.support.http_server import Page
from tests.support.mutants import (
    mutate,
    postpone_garbage_collection,  # noqa: F401 - a fixture
    seeded,
)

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
    listeners = parse_listeners(SS_OUTPUT, service_pids={"7", "9"})
    assert select_service_ports(listeners) == ("443/tcp", "5432/tcp")


def test_only_wildcard_tcp_listener_is_certain_to_block_takeover():
    listeners = parse_listeners(SS_OUTPUT, service_pids=set())
    conflicts = [*find_port_conflicts(listeners, ("443/tcp", "53/udp", "5432/tcp", "1/tcp"))]
    assert [conflict.blocks_takeover for conflict in conflicts] == [True, False, False]


@seeded(100)
@given(mutate(SS_OUTPUT.encode()))
def test_odd_output_of_ss_gives_only_valid_ports(output):
    for listener in parse_listeners(output.decode(errors="replace"), {"7"}):
        assert int(listener.port.partition("/")[0]) < FIRST_EPHEMERAL_PORT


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


@pytest.mark.slow
def test_passive_node_declines_planned_moves_while_service_port_is_taken(node2, monkeypatch):
    node2.join_unit(UNIT)
    node2.set_peer_active("node1", service_ports=("443/tcp",))
    calls = set_listeners(node2, monkeypatch, SS_OUTPUT, inode=1)
    run_periods(node2, 3)
    assert len(calls) == 1  # The sockets have not changed since.
    assert read_warnings(node2)["port_in_use"]["blocks_takeover"]
    unfit = {"code": "promotion_would_fail", "warning": "port_in_use"}
    assert node2.read_status()["codes"]["unfit"] == unfit
    assert node2.read_marker_for("node1").rank.tier == Tier.UNFIT
    set_listeners(node2, monkeypatch, SS_OUTPUT.replace(":443", ":444"), inode=2)
    run_periods(node2, 2)
    assert read_warnings(node2) == {}
    assert node2.read_marker_for("node1").rank.tier == Tier.NORMAL


@pytest.mark.slow
def test_ports_of_another_version_do_not_block_its_successor(open_node, monkeypatch):
    """The new version has moved port 443 from the service to a proxy that runs on all nodes."""
    node = open_node(me="node3")
    node.join_unit(UNIT)
    (node.paths.config_dir / "setup.done").touch()
    node.paths.setup_checksums.write_text(f"{OLD}\n")
    build = hash_file(node.paths.agent_file)[:12]
    node.peer_builds = dict.fromkeys(node.peers, (build, True))
    peer = {"proven_version": "1 0a0a0a0a", "installed_version": "", "service_ports": ("443/tcp",)}
    node.set_peer_active("node1", rollout_step=STEP, **peer)
    adopt_application(node, NEW)
    run_periods(node, 3)
    (node.paths.config_dir / "setup.done").touch()
    set_listeners(node, monkeypatch, SS_OUTPUT, inode=1)
    run_periods(node, 3)
    marker = node.read_marker_for("node1")
    assert marker.installed_version == STEP.version
    assert not is_declining_takeover(marker)
    node.set_peer_active("node1", rollout_step=STEP, **peer | {"installed_version": STEP.version})
    run_periods(node, 3)
    assert "port_in_use" in read_warnings(node)


@pytest.mark.parametrize(
    ("addresses", "is_reported"),
    [
        (["127.0.0.1", "[::1]"], True),
        (["[::ffff:127.0.0.1]"], True),
        (["127.0.0.1", "10.0.0.4"], False),
        (["*"], False),
    ],
)
def test_forwarded_port_needs_a_listener_beyond_loopback(addresses, is_reported):
    lines = [f'tcp LISTEN 0 80 {host}:3306 *:* users:(("a",pid=7,fd=5))' for host in addresses]
    listeners = parse_listeners(SS_OUTPUT + "\n".join(lines), service_pids={"7"})
    warnings = [*find_loopback_ports(listeners, ("443/tcp", "3306/tcp", "53/udp"))]
    assert ["3306" in warning.message for warning in warnings] == ([True] if is_reported else [])


def move_cgroup_root(root):
    patch_agent(None, CGROUP_ROOT=root / "sys/fs/cgroup")


@pytest.mark.slow
def test_active_node_warns_of_forwarded_port_on_loopback(world, monkeypatch):
    cgroup = Path(world.root, "sys/fs/cgroup/active.slice", UNIT)
    cgroup.mkdir(parents=True)
    (cgroup / "cgroup.procs").write_text("7\n")
    world.join_unit(UNIT)
    world.systemd.properties[UNIT] = {"ControlGroup": f"/active.slice/{UNIT}"}
    private_ip = world.nodes["node1"]["private_ip"]
    rule = {"protocol": "Tcp", "backendPort": 5432, "privateIpAddress": private_ip}
    document = {"loadbalancer": {"inboundRules": [rule]}}
    world.serve_metadata(LOAD_BALANCER, Page(json.dumps(document)))
    prepare = [partial(move_cgroup_root, Path(world.root))]
    world.run(prepare=prepare)
    world.serve_metadata(LOAD_BALANCER, Page("no JSON"))  # The ports are remembered.
    set_listeners(world, monkeypatch, SS_OUTPUT, inode=1)
    for _ in range(2):
        world.run(prepare=prepare)
    assert "5432" in read_warnings(world)["port_loopback_only"]["message"]


def test_ports_are_scanned_again_in_the_pass_in_which_the_service_starts(world, monkeypatch):
    identity = Identity("node1", "")
    node = SimpleNamespace(paths=world.paths, settings=None, identity=identity, role="")
    context = SimpleNamespace(application=VersionStatus(), service=LocalService(units=(UNIT,)))
    result = SimpleNamespace(context=context, view=SimpleNamespace(markers={}))
    feature = ServicePortsFeature(node, BackgroundTasks(), 0)
    scan_counts = []
    for inode, role in enumerate(("PASSIVE", "SERVING", "SERVING")):
        calls = set_listeners(world, monkeypatch, SS_OUTPUT, inode)
        node.role = RolePhase[role]
        feature.after_cycle(result)
        feature.checker.result(timeout_seconds=60)
        scan_counts.append(len(calls))
    feature.checker.shutdown()
    assert scan_counts == [1, 1, 0]


@pytest.mark.parametrize(("unit", "is_certain"), [(UNIT, True), ("backup.service", False)])
def test_missing_file_blocks_takeover_only_if_service_cannot_start(world, unit, is_certain):
    world.join_unit(UNIT)
    world.paths.managed_units.write_text(f"backup.service {UNIT}\n")
    world.paths.agent_unit.with_name(unit).write_text("EnvironmentFile=/etc/shop.env\n")
    (warning,) = find_missing_files(world.paths)
    assert warning.blocks_takeover == is_certain


def test_active_node_reports_that_no_peer_could_take_over(world):
    world.set_peer_voting("node2", unfit=True, node_outage=parse_reason("port 443 is taken"))
    run_periods(world)
    assert world.read_status()["no_failover"] == ""
    world.set_peer_voting("node3", unfit=True)
    run_periods(world)
    assert world.read_status()["codes"]["no_failover"] == {"code": "no_failover"}
    assert "on node2, port 443 is taken" in world.read_status()["no_failover"]
    assert "active_passive_no_failover 1\n" in world.paths.metrics.read_text()
