"""Check that clients are served in time whenever some node could run the service."""

from dataclasses import replace

import pytest

from tests.protocol.simulator.agents import load_agent
from tests.protocol.simulator.liveness import NotServed
from tests.protocol.simulator.simulation import Simulation
from tests.protocol.support import clusters
from tests.protocol.support.clusters import AGENT, DEFAULT_PACE, seeds
from tests.protocol.support.mutations import AVAILABILITY, CONTROL

SERVICE = replace(DEFAULT_PACE, pause_seconds=5, stop_seconds=10)
RESTARTS = replace(SERVICE, restart_seconds=0.1)
# Slow enough for systemd's default start limit.
SLOW_RESTARTS = replace(SERVICE, restart_seconds=10)
HOUR = 3600.0


def start_cluster(rough=SERVICE, *, seed=1, agent=AGENT):
    return clusters.start_cluster(rough, seed=seed, agent=agent)


def list_serving_nodes(simulation):
    """Return the nodes that serve clients."""
    return [name for name, node in simulation.nodes.items() if simulation.serves_clients(node)]


def measure_recovery(simulation, most_seconds):
    """Return the seconds until clients are served for ten seconds in a row."""
    began = simulation.now
    since = None
    while simulation.now < began + most_seconds:
        simulation.run_for(0.5)
        since = (since or simulation.now) if list_serving_nodes(simulation) else None
        if since and simulation.now >= since + 10:
            return since - began
    pytest.fail(f"nobody serves {most_seconds:.0f} s later")


def record_service_starts(simulation):
    """Return a list that receives the node's name whenever an agent starts the service."""
    nodes_with_reason = []
    start = simulation._handlers[simulation.agent.StartService]

    def counted(process, effect):
        nodes_with_reason.append(process.node.name)
        return start(process, effect)

    simulation._handlers[simulation.agent.StartService] = counted
    return nodes_with_reason


@pytest.mark.parametrize("how", ["ends", "fails", "hangs"])
@pytest.mark.parametrize("rough", [SERVICE, RESTARTS], ids=["no Restart=", "Restart="])
@pytest.mark.parametrize(("away_seconds", "most_seconds"), [(20, 30), (300, 75)])
def test_service_recovers_after_database_outage(rough, how, away_seconds, most_seconds):
    simulation = start_cluster(rough)
    simulation.set_service_fault(simulation.order, how, away_seconds)
    simulation.run_for(away_seconds)
    assert measure_recovery(simulation, 600) < most_seconds


def test_cluster_recovers_from_service_crashes_without_systemd_auto_restart():
    """The crashes are far apart, and nobody resets the failed units."""
    simulation = start_cluster()
    for _ in range(4):
        simulation.run_for(1000)
        (active,) = list_serving_nodes(simulation)
        simulation.fail_service(active)
        assert measure_recovery(simulation, 60) < 15


def test_crash_looping_service_fails_over_despite_systemd_restarts():
    simulation = start_cluster(SLOW_RESTARTS)
    simulation.set_service_fault(["node1"], "ends")
    simulation.run_for(90)
    assert measure_recovery(simulation, 60) == 0.5
    assert list_serving_nodes(simulation) == ["node2"]


def test_active_node_hands_over_if_its_health_probe_keeps_failing():
    simulation = start_cluster(DEFAULT_PACE)
    simulation.refuse_probe(simulation.order, 60)
    simulation.run_for(59)
    (wrong,) = [name for name, node in simulation.nodes.items() if node.probe]
    simulation.refuse_probe([wrong])
    simulation.run_for(1)
    assert measure_recovery(simulation, 600) < 60


@pytest.mark.parametrize("how", ["ends", "fails", "waits", "hangs"])
def test_no_failback_to_node_with_permanently_broken_service(how):
    simulation = start_cluster()
    simulation.set_service_fault(["node1"], how)
    simulation.run_for(HOUR / 3)
    assert simulation.active_history() == ["node1", "node2"]
    assert len(simulation.losses) == 1


def test_node_whose_service_never_starts_gets_only_one_failback():
    simulation = start_cluster()
    simulation.crash("node1")
    simulation.set_service_fault(["node1"], "waits")
    simulation.run_for(60)
    simulation.boot("node1")
    simulation.run_for(HOUR / 3)
    assert list_serving_nodes(simulation) == ["node2"]
    assert len(simulation.losses) == 2  # The crash, and one attempt to fail back.


@pytest.mark.parametrize("how", ["ends", "fails"])
def test_service_broken_everywhere_is_retried_once_per_minute(how):
    simulation = start_cluster()
    simulation.set_service_fault(simulation.order, how)
    simulation.run_for(400)
    nodes_with_reason = record_service_starts(simulation)
    simulation.run_for(HOUR / 4)
    assert 10 <= len(nodes_with_reason) <= 16
    turns = [{*nodes_with_reason[first : first + 5]} for first in range(len(nodes_with_reason) - 4)]
    # Every node gets its turn.
    assert all(names == {*simulation.order} for names in turns)


@pytest.mark.parametrize("names", [("node1",), ("node1", "node2", "node3")], ids=len)
def test_healthy_unit_keeps_serving_while_another_unit_fails(names):
    simulation = start_cluster()
    simulation.set_service_fault(names, "lacks a part")
    served = 0
    for _ in range(900):
        simulation.run_for(1)
        served += bool(list_serving_nodes(simulation))
    assert served > 850
    assert len(simulation.losses) == min(len(names), 2)
    (active,) = list_serving_nodes(simulation)
    simulation.set_service_fault(names, "", 0)
    simulation.run_for(30)
    assert not simulation.nodes[active].part_failed


def test_failovers_cease_if_a_unit_hangs_at_startup_on_all_nodes():
    simulation = start_cluster()
    (active,) = list_serving_nodes(simulation)
    simulation.set_service_fault(simulation.order, "a part hangs")
    simulation.fail_service(active)
    assert measure_recovery(simulation, 300) < 2 * 70
    simulation.losses.clear()
    simulation.run_for(HOUR / 2)
    assert simulation.losses == []


@pytest.mark.parametrize("start_seconds", [62, 200, 500])
def test_start_timeout_grows_until_slow_service_starts(start_seconds):
    slow = replace(SERVICE, service_starts_seconds=(start_seconds, start_seconds))
    simulation = Simulation(slow, 1, AGENT)
    assert measure_recovery(simulation, 5 * start_seconds) < 5 * start_seconds


def test_no_node_is_blamed_for_recovery_that_was_slow_everywhere():
    slow = replace(SERVICE, service_starts_seconds=(200, 200))
    simulation = Simulation(slow, 1, AGENT)
    measure_recovery(simulation, 1000)
    states = [node.state for node in simulation.nodes.values()]
    # The turns had 60, 60, 60 and 120 seconds, before the next one had enough.
    assert [state.backoff.failures for state in states] == [2, 1, 1]
    assert [state.node_outage for state in states] == [None, None, None]


def test_health_probe_failing_on_all_nodes_causes_few_failovers():
    simulation = start_cluster(DEFAULT_PACE)
    simulation.refuse_probe(simulation.order)
    simulation.run_for(HOUR)
    assert len(simulation.losses) < 16


@seeds(1, 10)
def test_active_role_ends_up_on_the_one_node_whose_service_works(seed):
    simulation = start_cluster(seed=seed)
    simulation.set_service_fault(simulation.order, "ends")
    simulation.run_for(simulation.random.uniform(0, HOUR / 3))
    simulation.set_service_fault([simulation.random.choice(simulation.order)], "", 0)
    assert measure_recovery(simulation, 600) < simulation.compute_allowed_outage_seconds()


# Mutations


def break_and_repair_service(agent, seed):
    """Break the service everywhere for long, then repair one node. Do so for two faults."""
    simulation = start_cluster(seed=seed, agent=agent)
    for how in ("ends", "waits"):
        simulation.set_service_fault(simulation.order, how)
        simulation.run_for(HOUR / 3)
        simulation.set_service_fault([simulation.order[-seed % 3]], "", 0)
        simulation.run_for(400)


@pytest.mark.long
@pytest.mark.parametrize("rule", AVAILABILITY)
def test_liveness_check_catches_each_injected_availability_bug(rule):
    broken = load_agent(AVAILABILITY[rule])
    for seed in range(1, 4):
        try:
            break_and_repair_service(broken, seed)
        except NotServed:
            break_and_repair_service(load_agent(CONTROL), seed)
            return
    pytest.fail(f"no seed shows that {rule}")
