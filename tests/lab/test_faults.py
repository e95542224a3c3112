"""A sequence of faults on real nodes, with the sampler running throughout.

The demo service takes 3 s to start and 4 s to stop. node2 has a second unit that ignores SIGTERM.
"""

import json
import socket
import time
from functools import partial
from pathlib import Path

import pytest

from agent.rules.ranking import LEAVING_REASON
from deploy.lab import demo
from tests.lab.prepare import NEEDRESTART
from tests.lab.support.cluster import run_cli, run_lab
from tests.lab.support.maintenance import (
    deploy_web_site,
    frozen_disk,
    move_to_own_disk,
    reload_systemd,
    upgrade_libc,
)
from tests.lab.support.marks import demo_lab, make_lab_spec, parametrize_lab
from tests.lab.support.slow_service import (
    START_SECONDS,
    install_slow_service,
    list_writers,
    wait_for_preferred_writer,
)
from tests.lab.support.upgrades import OLDEST
from tests.lab.support.writes import describe_overlaps
from tests.support.sampling import select_cases_for_run

pytestmark = pytest.mark.lab

CLUSTER_APACHE = "apache2@bootstrap.service"


def read_agent_pid(cluster):
    """Return the PID of node1's agent, or "0" if it is not running."""
    shown = cluster.shell("node1", "systemctl", "show", "--property=MainPID", "loader.service")
    return shown.strip().removeprefix("MainPID=")


def wait_for_agent_restart(cluster, before):
    cluster.wait_for("another run", lambda: read_agent_pid(cluster) not in ("0", before))


def crash_and_restart_active_node(cluster):
    cluster.power_off("node1")
    cluster.wait_until_settled("node2")
    cluster.power_on("node1")


def cut_outgoing_traffic_then_hang_agent(cluster):
    for peer in ("node2", "node3"):
        run_lab("cut", "node1", peer, "--one-way")
    cluster.wait_until_settled("node2")
    cluster.hang("node1")
    run_lab("heal")
    cluster.wait_until_settled("node2")
    cluster.thaw("node1")


def kill_agent_and_expect_restart(cluster):
    cluster.wait_for_phase(3, 11)
    killed = read_agent_pid(cluster)
    started_at = time.time()
    cluster.shell("node1", "systemctl", "kill", "--signal=KILL", "loader.service")
    wait_for_agent_restart(cluster, killed)
    cluster.wait_for(
        "three more cycles", lambda: cluster.has_cycled_since(started_at + 8, cluster.nodes)
    )


def kill_service_and_expect_reason_in_status(cluster):
    cluster.shell("node1", "systemctl", "kill", "--signal=KILL", demo.DEMO_UNIT_NAME)
    cluster.wait_until_settled("node2")
    status = " ".join(run_cli("status").split())
    assert demo.DEMO_UNIT_NAME in status
    assert "shell node1 -- systemctl reset-failed" in status
    cluster.shell("node1", "systemctl", "reset-failed")


def restart_service_and_expect_passive_node_to_refuse_start(cluster):
    cluster.shell("node1", "systemctl", "restart", demo.DEMO_UNIT_NAME)
    for unit in (demo.DEMO_UNIT_NAME, "active.target"):
        cluster.shell("node3", "systemctl", "start", unit)
    state = ("systemctl", "show", "--property=ActiveState", "--value", demo.DEMO_UNIT_NAME)
    assert cluster.shell("node3", *state) == "inactive\n"


def force_start_on_passive_node_and_expect_stop(cluster):
    """Forge the start guard as root, so that only the agent can stop the unit before it writes.

    A busy node reads systemd's answer one cycle late, and needs two cycles. The start takes four.
    """
    units = cluster.get_root("node3") / "etc/systemd/system"
    drop_in = units / f"{demo.DEMO_UNIT_NAME}.d/slower.conf"
    extra_seconds = 4 * cluster.look_seconds - START_SECONDS
    drop_in.write_text(f"[Service]\nExecStartPre=/bin/sleep {extra_seconds}\n")

    def is_stopped():
        show_state = ("systemctl", "show", "--property=ActiveState", "--value")
        states = cluster.shell("node3", *show_state, demo.DEMO_UNIT_NAME, "active.target")
        return set(states.split()) == {"inactive"}

    try:
        cluster.shell("node3", "systemctl", "daemon-reload")
        cluster.shell("node3", "touch", "/run/bootstrap/starts")
        cluster.shell("node3", "systemctl", "start", "--no-block", demo.DEMO_UNIT_NAME)
        cluster.wait_for("gone", is_stopped)
    finally:
        drop_in.unlink()
        cluster.shell("node3", "systemctl", "daemon-reload")


def restart_services_by_libc_upgrade(cluster):
    show_start = ("systemctl", "show", "--property=InvocationID", CLUSTER_APACHE)
    before = cluster.shell("node1", *show_start)
    upgrade_libc(cluster, "node1")
    assert cluster.shell("node1", *show_start) != before, "needrestart has not restarted Apache"


def restart_apache_during_slow_request(cluster):
    unit = "apache2.service" if cluster.port == 80 else CLUSTER_APACHE
    with socket.create_connection((cluster.nodes["node1"], cluster.port), timeout=10) as client:
        client.sendall(b"GET / HTTP/1.1\r\n")
        cluster.shell("node1", "systemctl", "restart", unit)
    restarted_at = time.time()
    cluster.wait_for(
        "two more cycles", lambda: cluster.has_cycled_since(restarted_at + 4, ["node1"])
    )


def deploy_site_into_shared_document_root(cluster):
    deploy_web_site(cluster, "node1")


def reload_systemd_slowly(cluster):
    # At a period boundary, the reload would delay the next run and could cost the role.
    cluster.wait_for_phase(3, 11)
    reload_systemd(cluster, "node1")


def freeze_disk_of_active_node(cluster):
    with frozen_disk(cluster, "node1"):
        cluster.wait_for("node2 active", lambda: cluster.get_active_nodes() == {"node2"})
    cluster.wait_until_settled("node1")


def shut_down_active_node_and_expect_handover(cluster):
    cluster.wait_for_phase(3, 11)
    # A timer can queue a job at any moment, but none may stay in the queue.
    list_jobs = partial(cluster.shell, "node1", "systemctl", "list-jobs")
    cluster.wait_for("an empty job queue", lambda: list_jobs() == "No jobs running.\n", 2)
    cluster.shell("node1", "systemctl", "--no-block", "poweroff")
    cluster.wait_until_settled("node2")
    cluster.wait_for("off", lambda: cluster.sampler.get_latest("node1").status is None)
    assert LEAVING_REASON.message in cluster.read_log("node1")
    cluster.power_on("node1")


MOVES = "the role moves, and comes back"
STAYS = "the role stays"
MAX_RELIABLE_SLOWDOWN = 3
"""On a host that is slower than this, an agent may miss a lease renewal."""
EXPECTED_OUTCOMES = {
    crash_and_restart_active_node: MOVES,
    cut_outgoing_traffic_then_hang_agent: MOVES,
    kill_agent_and_expect_restart: STAYS,
    kill_service_and_expect_reason_in_status: MOVES,
    restart_service_and_expect_passive_node_to_refuse_start: STAYS,
    force_start_on_passive_node_and_expect_stop: STAYS,
    reload_systemd_slowly: STAYS,
    freeze_disk_of_active_node: MOVES,
    shut_down_active_node_and_expect_handover: MOVES,
}
OUTCOMES_OF_RESTARTS = {
    restart_services_by_libc_upgrade: STAYS,
    restart_apache_during_slow_request: STAYS,
}
OUTCOMES_ON_PORT_80 = {
    deploy_site_into_shared_document_root: STAYS,
    crash_and_restart_active_node: MOVES,
}


@demo_lab
def test_service_never_runs_on_two_nodes_through_sequence_of_faults(scenario, request):
    cluster = scenario.cluster
    for name in cluster.nodes:
        assert cluster.shell(name, "systemctl", "is-system-running") == "running\n"
    install_slow_service(cluster, stubborn="node2")
    faults = dict(select_cases_for_run(request.config, [*EXPECTED_OUTCOMES.items()]))
    if Path("/dev/loop-control").exists():
        move_to_own_disk(cluster, "node1")
    else:
        faults.pop(freeze_disk_of_active_node, None)
    run_faults(scenario, faults)


@parametrize_lab(make_lab_spec(20, demo=True, port=80), "port 80")
def test_service_on_port_80_survives_deployment_and_crash(scenario):
    install_slow_service(scenario.cluster, stubborn="node2")
    run_faults(scenario, OUTCOMES_ON_PORT_80)


@pytest.mark.long
@parametrize_lab(make_lab_spec(20, demo=True, port=80), "port 80")
def test_service_on_port_80_recovers_if_apache_restart_costs_the_lease(cluster):
    """The manual names this limit: the heartbeats wait while Apache waits for its client."""
    started_at = time.time()
    term = cluster.fetch_status("node1")["term"]
    restart_apache_during_slow_request(cluster)
    wait_for_preferred_writer(cluster)
    assert cluster.fetch_status("node1")["term"] > term
    assert describe_overlaps(cluster.read_writes(started_at)) == []


@parametrize_lab(make_lab_spec(20, demo=True, suite=OLDEST, packages=NEEDRESTART), "needrestart")
def test_restarts_after_library_upgrade_cause_no_failover(scenario):
    """Debian 12 with needrestart stands in for Ubuntu."""
    cluster = scenario.cluster
    cluster.shell("node1", "sh", "-ec", "apt-get update -qq; apt-get install -qq needrestart")
    install_slow_service(cluster, stubborn="node2")
    run_faults(scenario, OUTCOMES_OF_RESTARTS)


def inject_fault(cluster, fault, outcome):
    """Inject one fault, wait for the recovery, and assert the outcome."""
    wait_for_preferred_writer(cluster)
    started_at = time.time()
    fault(cluster)
    wait_for_preferred_writer(cluster)
    writers = list_writers(cluster, started_at)
    assert writers[-1] == "node1"
    if outcome == MOVES or cluster.slowdown < MAX_RELIABLE_SLOWDOWN:
        assert (len({*writers}) > 1) == (outcome == MOVES), run_cli("history")
    assert cluster.measure_gap_seconds(started_at) < cluster.failover_seconds
    if outcome == STAYS:
        cluster.assert_served(started_at)


def run_faults(scenario, faults):
    """Inject each fault, and assert its outcome and that the service never ran on two nodes."""
    cluster = scenario.cluster
    wait_for_preferred_writer(cluster)
    since = time.time()
    for fault, outcome in faults.items():
        with scenario.step(fault.__name__.replace("_", " ")):
            cluster.repeat_if_lease_expires(partial(inject_fault, cluster, fault, outcome))
    assert describe_overlaps(cluster.read_writes(since)) == []
    moves = json.loads(run_cli("history", "--json", "--since", f"{time.time() - since:.0f}s"))[
        "moves"
    ]
    # The history also lists terms whose service never became ready, which no client saw.
    assert len(moves) >= len(cluster.list_role_holders(since - 1)) - 1
