"""Check that an outage beside a healthy node ends, with the services that `init` writes.

The simulator raises `NotServed` by itself. tests/protocol/simulator/liveness.py has the invariant.
"""

import random
import re
from dataclasses import replace

import pytest

from deploy.util.checkout import CHECKOUT_DIR
from tests.protocol.simulator.conditions import Database
from tests.protocol.simulator.faults import SERVICE_FAULTS, Faults
from tests.protocol.simulator.liveness import EXCEPTIONS, MAX_OUTAGE_SECONDS
from tests.protocol.simulator.units import CHECK, DISK, JOB_TIMER, MAIN, PART
from tests.protocol.support.clusters import SHOP, seeds, start_cluster
from tests.protocol.test_availability import (
    list_serving_nodes,
    measure_recovery,
    record_service_starts,
)
from tests.protocol.test_jobs import change_contexts
from tests.support.contexts import with_status

DATABASE = replace(SHOP, extra_units=(DISK, CHECK), restart_seconds=None, database=None)
"""What `init mariadb` writes. The database is the only server, and pulls in no other daemon."""


def move_role_from_stopped_node(simulation, unit):
    """Stop a unit on node1, forget it, and reboot that node."""
    simulation.stop_unit("node1", unit)
    simulation.run_for(6)
    simulation.crash("node1")
    simulation.boot("node1")
    simulation.run_for(40)
    assert list_serving_nodes(simulation) == ["node2"]


def test_manual_states_the_limit_and_exceptions_that_the_simulator_checks():
    manual = (CHECKOUT_DIR / "docs/outages.md").read_text()
    section = manual.partition("## How long an outage can last")[2].partition("\n## ")[0]
    assert f"within {MAX_OUTAGE_SECONDS} seconds" in section
    assert re.findall(r"\*\*(.+?)\.?\*\*", section) == [*EXCEPTIONS]


# A stopped unit on the active node


@pytest.mark.parametrize("how", ["fails", "hangs", "lacks a part"])
def test_stopped_timer_is_no_outage_and_blocks_no_failover(how):
    simulation = start_cluster(SHOP)
    simulation.stop_unit("node1", JOB_TIMER)
    simulation.run_for(10)
    assert simulation.nodes["node1"].state.node_outage is None
    simulation.set_service_fault(["node1"], how)
    simulation.run_for(60)
    assert list_serving_nodes(simulation) == ["node2"]


def test_stopped_timer_blocks_no_retry_and_stays_stopped():
    simulation = start_cluster(replace(SHOP, restart_seconds=None))
    change_contexts(simulation, drained=("node2", "node3"))
    simulation.stop_unit("node1", JOB_TIMER)
    simulation.run_for(10)
    simulation.fail_service("node1")
    assert measure_recovery(simulation, 60) < 30
    assert [*simulation.nodes["node1"].stopped_units] == [JOB_TIMER]


def test_stopped_timer_holds_back_planned_moves_but_not_a_drain():
    simulation = start_cluster(SHOP)
    simulation.stop_unit("node1", JOB_TIMER)
    simulation.run_for(6)
    change_contexts(simulation, order=("node2", "node1", "node3"))
    simulation.announced["node1"] = "its version is outdated"
    simulation.run_for(60)
    assert simulation.losses == []
    change_contexts(simulation, drained=("node1",))
    simulation.run_for(20)
    assert list_serving_nodes(simulation) == ["node2"]


@pytest.mark.parametrize(("unit", "how"), [(PART, "fails"), (PART, "waits"), (CHECK, "hangs")])
def test_stopped_server_or_check_holds_role_when_service_fails(unit, how):
    """A restore may be running. `Restart=` would start a stopped check again."""
    simulation = start_cluster(SHOP if unit == PART else DATABASE)
    simulation.stop_unit("node1", unit)
    simulation.run_for(6)
    simulation.set_service_fault(["node1"], how)
    simulation.run_for(120)
    assert simulation.losses == []


# A stopped unit on a passive node


@pytest.mark.parametrize("drained", [(), ("node3",)], ids=["three", "witness"])
@seeds(2, 10)
def test_node_with_stopped_server_takes_no_turn(seed, drained):
    simulation = start_cluster(DATABASE, seed=seed)
    change_contexts(simulation, drained=drained)
    move_role_from_stopped_node(simulation, MAIN)
    starts = record_service_starts(simulation)
    simulation.set_service_fault(simulation.order, "fails", 60)
    assert measure_recovery(simulation, 150) < 130
    assert "node1" not in starts
    assert MAIN in simulation.nodes["node1"].recorded_manual_stops


def test_node_with_stopped_server_is_elected_if_no_other_node_may_be():
    simulation = start_cluster(replace(SHOP, pages=True))
    move_role_from_stopped_node(simulation, MAIN)
    change_contexts(simulation, drained=("node2", "node3"))
    simulation.run_for(30)
    assert simulation.active() == ["node1"]
    assert list_serving_nodes(simulation) == []


def test_node_with_stopped_timer_takes_its_turn_from_two_broken_nodes():
    simulation = start_cluster(SHOP)
    move_role_from_stopped_node(simulation, JOB_TIMER)
    simulation.set_service_fault(["node2", "node3"], "fails")
    measure_recovery(simulation, 240)
    assert list_serving_nodes(simulation) == ["node1"]


# Turns


@pytest.mark.parametrize("units", [(DISK, CHECK), (DISK,)], ids=["check", "no check"])
def test_mounted_disk_does_not_keep_role_on_node_whose_server_has_failed(units):
    simulation = start_cluster(replace(DATABASE, extra_units=units))
    for name, context in simulation.contexts.items():
        simulation.contexts[name] = with_status(context, start_seconds=300)  # As in `init mariadb`.
    simulation.set_service_fault(["node2", "node3"], "fails")
    simulation.fail_service("node1")
    assert measure_recovery(simulation, 60) < 40


@pytest.mark.parametrize(
    "how", ["waits", "ends", "fails"], ids=["restart hangs", "crash loop", "restart fails"]
)
def test_second_server_does_not_keep_role_on_node_whose_main_server_is_broken(how):
    """The only other node has failed before, so it is a last resort."""
    simulation = start_cluster(replace(SHOP, service_starts_seconds=(1.5, 2)))
    change_contexts(simulation, drained=("node3",))
    simulation.set_service_fault(["node1"], "fails", 30)
    simulation.run_for(60)
    simulation.set_service_fault(["node2"], how)
    assert measure_recovery(simulation, 120) < 80
    assert list_serving_nodes(simulation) == ["node1"]


@pytest.mark.parametrize("is_listed", [True, False], ids=["listed", "pulled in"])
def test_last_node_to_fail_beside_running_database_keeps_its_turn_for_start_seconds(is_listed):
    """Nothing tells an application that is broken everywhere from one whose database recovers."""
    simulation = start_cluster(replace(DATABASE, database=Database(is_listed)))
    starts = record_service_starts(simulation)
    simulation.set_service_fault(simulation.order, "fails")
    simulation.run_for(30)
    assert starts == ["node2", "node3", "node1"]
    simulation.set_service_fault(["node2"], "")
    assert 30 < measure_recovery(simulation, 90) < 60 + 10
    assert list_serving_nodes(simulation) == ["node2"]


@seeds(3, 12)
def test_failing_nodes_take_turns_in_order(seed):
    simulation = start_cluster(DATABASE, seed=seed)
    change_contexts(simulation, drained=("node3",))
    starts = record_service_starts(simulation)
    simulation.set_service_fault(["node1"], "fails")
    simulation.set_service_fault(["node2"], "waits")
    simulation.run_for(250)
    assert starts == ["node2", "node1", "node2", "node1", "node2"]


def test_one_hanging_node_does_not_get_the_time_of_three():
    simulation = start_cluster(replace(DATABASE, extra_units=()))
    simulation.set_service_fault(["node3"], "waits")
    simulation.set_service_fault(["node1", "node2"], "fails", 100)
    assert measure_recovery(simulation, 300) < 260


def test_late_starts_of_an_earlier_outage_lengthen_no_turn():
    simulation = start_cluster(DATABASE)
    change_contexts(simulation, drained=("node3",))
    simulation.set_service_fault(["node2"], "waits")
    for _ in range(3):
        simulation.fail_service("node1")
        assert measure_recovery(simulation, 120) < 90


def test_long_recovery_ends_although_the_other_nodes_fail_at_once():
    simulation = start_cluster(DATABASE)
    start_target = simulation._start_target

    def start_slowly_on_node3(node):
        seconds = 200 if node.name == "node3" else 1
        simulation.conditions = replace(DATABASE, service_starts_seconds=(seconds, seconds))
        start_target(node)

    simulation._start_target = start_slowly_on_node3
    simulation.set_service_fault(["node1", "node2"], "fails")
    measure_recovery(simulation, 600)
    assert list_serving_nodes(simulation) == ["node3"]


def test_lengthened_turn_is_reported_and_drain_ends_it():
    simulation = start_cluster(DATABASE)
    simulation.set_service_fault(simulation.order, "waits")
    simulation.run_for(220)
    assert simulation.nodes["node2"].state.node_outage.fields["extended_seconds"] == "120"
    simulation.set_service_fault(["node3"], "")
    change_contexts(simulation, drained=("node2",))
    assert measure_recovery(simulation, 60) < 15


# Random faults


def run_until_served(simulation):
    """Run until clients have been served for a while, or a manual stop rightly holds the role."""
    deadline = simulation.now + 3600
    settled_seconds = 0
    while settled_seconds < 40:
        simulation.run_for(1)
        nodes = [simulation.nodes[name] for name in simulation.active()]
        is_held = any(map(simulation.is_held_by_manual_stop, nodes))
        can_serve = any(map(simulation.could_serve, simulation.order))
        is_settled = list_serving_nodes(simulation) or is_held or not can_serve
        settled_seconds = settled_seconds + 1 if is_settled else 0
        assert simulation.now < deadline


def break_service_on_all_but_one(simulation):
    """Give each node's service another fault. That of one undrained node ends soon."""
    names = [name for name in simulation.order if simulation.is_eligible(name)]
    simulation.random.shuffle(names)
    repaired_seconds = simulation.random.choice([1, 30, 200])
    for name in names:
        seconds = repaired_seconds if name == names[0] else float("inf")
        simulation.set_service_fault([name], simulation.random.choice(SERVICE_FAULTS), seconds)
    simulation.run_for(repaired_seconds)


def draw_database(draw):
    """Return no database, or one whose recovery fits into `start_seconds`."""
    database = Database(
        is_listed=draw.random() < 0.25,
        recovery_seconds=draw.choice([0, 20]),
        recovery_state=draw.choice(["active", "activating"]),
        server_fault=draw.choice(["is not ready", "fails"]),
    )
    return database if draw.random() < 0.8 else None


@seeds(3, 200)
@pytest.mark.sample(None)
def test_outage_beside_healthy_node_ends_after_random_faults(seed):
    draw = random.Random(seed)
    conditions = replace(
        SHOP,
        nodes=draw.choice([3, 3, 3, 3, 5]),
        extra_units=draw.choice([*4 * [SHOP.extra_units], (DISK, CHECK), (DISK, JOB_TIMER), ()]),
        restart_seconds=draw.choice([0.1, None]),
    )
    if CHECK in conditions.extra_units:
        conditions = replace(conditions, database=draw_database(random.Random(f"database {seed}")))
    simulation = start_cluster(conditions, seed=seed)
    change_contexts(simulation, drained=draw.choice([(), (), ("node3",)]))
    faults = Faults(simulation, every_seconds=10)
    faults.stop_any_unit("node1")
    simulation.run_for(draw.uniform(0, 20))
    draw.choice([faults.reboot, simulation.fail_service])("node1")
    faults.start()
    simulation.run_for(150)
    faults.stop()
    run_until_served(simulation)
    break_service_on_all_but_one(simulation)
    run_until_served(simulation)
