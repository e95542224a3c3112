"""Services live as real ones do. Once one node could serve, clients are served in time."""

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
SLOWLY = replace(SERVICE, restart_seconds=10)  # `Restart=always` that systemd's own limit allows
HOUR = 3600.0


def start_cluster(rough=SERVICE, *, seed=1, agent=AGENT):
    return clusters.start_cluster(rough, seed=seed, agent=agent)


def serving(simulation):
    """Which node answers clients."""
    return [name for name, node in simulation.nodes.items() if simulation.serves_clients(node)]


def served_after(simulation, most_seconds):
    """How long it takes until clients get answers for ten seconds in a row."""
    began = simulation.now
    since = None
    while simulation.now < began + most_seconds:
        simulation.run_for(0.5)
        since = (since or simulation.now) if serving(simulation) else None
        if since and simulation.now >= since + 10:
            return since - began
    pytest.fail(f"nobody serves {most_seconds:.0f} s later")


def starts(simulation):
    """Counts how often the agents start the service from now on."""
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
def test_a_service_comes_back_by_itself_once_its_database_does(
    rough, how, away_seconds, most_seconds
):
    simulation = start_cluster(rough)
    simulation.set_service_fault(simulation.order, how, away_seconds)
    simulation.run_for(away_seconds)
    assert served_after(simulation, 600) < most_seconds


def test_a_service_without_restart_may_crash_once_on_each_node():
    """Long apart, and nobody looks after the units that failed."""
    simulation = start_cluster()
    for _ in range(4):
        simulation.run_for(1000)
        (active,) = serving(simulation)
        simulation.fail_service(active)
        assert served_after(simulation, 60) < 15


def test_a_service_that_ends_after_each_start_moves_though_systemd_starts_it_again():
    simulation = start_cluster(SLOWLY)
    simulation.set_service_fault(["node1"], "ends")
    simulation.run_for(90)
    assert served_after(simulation, 60) == 0.5
    assert serving(simulation) == ["node2"]


def test_the_role_leaves_a_node_whose_apache_is_wrong_though_the_others_rest():
    simulation = start_cluster(DEFAULT_PACE)
    simulation.refuse_probe(simulation.order, 60)
    simulation.run_for(59)
    (wrong,) = [name for name, node in simulation.nodes.items() if node.probe]
    simulation.refuse_probe([wrong])
    simulation.run_for(1)
    assert served_after(simulation, 600) < 60


@pytest.mark.parametrize("how", ["ends", "fails", "waits", "hangs"])
def test_a_node_that_is_broken_for_good_does_not_take_the_role_back(how):
    simulation = start_cluster()
    simulation.set_service_fault(["node1"], how)
    simulation.run_for(HOUR / 3)
    assert simulation.active_history() == ["node1", "node2"]
    assert len(simulation.losses) == 1


def test_nor_does_one_whose_service_never_gets_ready():
    simulation = start_cluster()
    simulation.crash("node1")
    simulation.set_service_fault(["node1"], "waits")
    simulation.run_for(60)
    simulation.boot("node1")
    simulation.run_for(HOUR / 3)
    assert serving(simulation) == ["node2"]
    assert len(simulation.losses) == 2  # it has tried once


@pytest.mark.parametrize("how", ["ends", "fails"])
def test_a_service_that_is_broken_everywhere_is_tried_once_a_minute(how):
    simulation = start_cluster()
    simulation.set_service_fault(simulation.order, how)
    simulation.run_for(400)
    nodes_with_reason = starts(simulation)
    simulation.run_for(HOUR / 4)
    assert 10 <= len(nodes_with_reason) <= 16
    turns = [{*nodes_with_reason[first : first + 5]} for first in range(len(nodes_with_reason) - 4)]
    assert all(names == {*simulation.order} for names in turns)  # nobody is passed over for long


@pytest.mark.parametrize("names", [("node1",), ("node1", "node2", "node3")], ids=len)
def test_of_two_services_the_well_one_is_served_though_the_other_one_fails(names):
    simulation = start_cluster()
    simulation.set_service_fault(names, "lacks a part")
    served = 0
    for _ in range(900):
        simulation.run_for(1)
        served += bool(serving(simulation))
    assert served > 850
    assert len(simulation.losses) == min(len(names), 2)
    (active,) = serving(simulation)
    simulation.set_service_fault(names, "", 0)
    simulation.run_for(30)
    assert not simulation.nodes[active].part_failed


def test_a_unit_that_never_gets_ready_costs_the_others_one_start_on_each_node():
    simulation = start_cluster()
    (active,) = serving(simulation)
    simulation.set_service_fault(simulation.order, "a part hangs")
    simulation.fail_service(active)
    assert served_after(simulation, 300) < 2 * 70
    simulation.losses.clear()
    simulation.run_for(HOUR / 2)
    assert simulation.losses == []


@pytest.mark.parametrize("start_seconds", [62, 200])
def test_a_start_that_was_late_on_each_node_gets_more_time(start_seconds):
    slow = replace(SERVICE, service_starts_seconds=(start_seconds, start_seconds))
    simulation = Simulation(slow, 1, AGENT)
    simulation.compute_allowed_outage_seconds = lambda: float("inf")
    assert served_after(simulation, 1000) < 5 * start_seconds


def test_nodes_that_are_wrong_about_their_apache_seldom_move_the_role():
    simulation = start_cluster(DEFAULT_PACE)
    simulation.refuse_probe(simulation.order)
    simulation.run_for(HOUR)
    assert len(simulation.losses) < 16


@seeds(1, 10)
def test_the_only_node_that_could_serve_is_found(seed):
    simulation = start_cluster(seed=seed)
    simulation.set_service_fault(simulation.order, "ends")
    simulation.run_for(simulation.random.uniform(0, HOUR / 3))
    simulation.set_service_fault([simulation.random.choice(simulation.order)], "", 0)
    assert served_after(simulation, 600) < simulation.compute_allowed_outage_seconds()


# each rule, broken, must show


def lives(agent, seed):
    """It is broken everywhere for long, then on all nodes but one, each time in another way."""
    simulation = start_cluster(seed=seed, agent=agent)
    for how in ("ends", "waits"):
        simulation.set_service_fault(simulation.order, how)
        simulation.run_for(HOUR / 3)
        simulation.set_service_fault([simulation.order[-seed % 3]], "", 0)
        simulation.run_for(400)


@pytest.mark.parametrize("rule", AVAILABILITY)
def test_a_broken_rule_leaves_clients_alone_and_the_agent_does_not(rule):
    broken = load_agent(AVAILABILITY[rule])
    for seed in range(1, 4):
        try:
            lives(broken, seed)
        except NotServed:
            lives(load_agent(CONTROL), seed)
            return
    pytest.fail(f"no seed shows that {rule}")
