"""Looks on a virtual clock: the gap between two runs, processes that die, hang or come twice."""

from configparser import ConfigParser
from dataclasses import replace

import pytest

from tests.docs.timeline import tick_spread_seconds
from tests.protocol.simulate import simulate
from tests.protocol.simulator import runs
from tests.protocol.simulator.agents import CHECKOUT
from tests.protocol.simulator.conditions import Conditions, conditions_of
from tests.protocol.simulator.node import Degradation
from tests.protocol.simulator.simulation import Simulation
from tests.protocol.support.clusters import (
    AGENT,
    BOTH_PACES,
    DEFAULT_PACE,
    ONE_CYCLE_PER_RUN,
    seeds,
    start_cluster,
)

PERIOD = 20
CYCLE = 2
SEEDS = (1, 2)
WHOSE = pytest.mark.parametrize(
    "names",
    [
        ("node1",),
        ("node1", "node2", "node3"),
        pytest.param(("node2", "node3"), marks=pytest.mark.long),
    ],
    ids="-".join,
)


def looking(seed, agent=AGENT, **others):
    """A cluster in whose period node1 has looked six times, and node1."""
    simulation = start_cluster(replace(DEFAULT_PACE, **others), seed=seed, agent=agent)
    simulation.run_for(10.9)
    simulation.losses.clear()  # who is first after a boot may be another one
    del simulation.elections[:-1]
    return simulation, simulation.nodes["node1"]


def kept(simulation):
    """Whether node1 has served all the time."""
    found = simulation.active(), simulation.losses, simulation.refusals
    return found == (["node1"], [], [])


# the gap between two runs


@seeds(1, 50)
def test_crossing_twenty_boundaries_on_busy_machines_costs_no_role(seed):
    simulation, _ = looking(seed, nodes=3 if seed % 2 else 5, start_up_seconds=(0.15, 0.6))
    simulation.run_for(20 * PERIOD)
    assert kept(simulation)


@pytest.mark.parametrize("goes_on", [True, False], ids=["run after run", "a process for each run"])
def test_a_machine_so_busy_that_python_starts_seconds_late_keeps_the_role(monkeypatch, goes_on):
    simulation, node = looking(1)
    node.degradation = Degradation(late_periods=(0.15, 0.25))
    if not goes_on:
        monkeypatch.setattr(simulation, "_is_long_lived", lambda _: False)
    simulation.run_for(20 * PERIOD)
    assert kept(simulation) == goes_on


@WHOSE
@pytest.mark.parametrize("where", ["exit", "start-up"])
def test_a_process_that_dies_in_the_gap_and_is_started_again_costs_no_role(where, names):
    for seed in SEEDS:
        simulation, _ = looking(seed)
        for name in names:
            simulation.nodes[name].dies_at = where
            if where == "start-up":
                simulation.kill_agent(name)
        simulation.run_for(PERIOD)
        assert not any(simulation.nodes[name].dies_at for name in names)
        assert kept(simulation)


# A run may start so late: its look collects its votes in a round, before the fence of the last one.
TIMING = AGENT.derive_timing(PERIOD, CYCLE, 0)
START_UP = 0.2
UNTIL = TIMING.lease_seconds - TIMING.fence_margin_seconds
LATEST = UNTIL - AGENT.compute_renewal_seconds(TIMING) - START_UP


def late_by(seconds, seed, agent=AGENT):
    """node1's next run starts so late; its last look began at 18 s of its period."""
    simulation, node = looking(seed, agent, start_up_seconds=(START_UP, START_UP))
    simulation.run_until(3 * PERIOD - 0.01)
    node.late_seconds = seconds
    simulation.kill_agent("node1")
    simulation.run_for(PERIOD)
    return simulation


def test_a_run_that_starts_late_keeps_the_role_while_its_lease_lasts():
    for seed in SEEDS:
        assert kept(late_by(0.8, seed))
        assert late_by(LATEST, seed).losses == []
        simulation = late_by(5.5, seed)
        assert simulation.losses[0][1] == "node1"
        assert simulation.elections[1][1] != "node1"


# processes


def test_the_simulation_starts_a_run_that_fails_as_often_as_systemd_does():
    unit = ConfigParser(interpolation=None, strict=False)
    unit.read(CHECKOUT / "systemd/loader.service")
    assert unit.getint("Unit", "StartLimitBurst") == runs.START_LIMIT
    limit_seconds = unit.getfloat("Unit", "StartLimitIntervalSec")
    assert limit_seconds == runs.START_LIMIT_PERIODS * PERIOD


def test_a_start_by_hand_finds_the_run_under_way_and_goes_away():
    for seed in SEEDS:
        simulation, node = looking(seed)
        simulation.run_until(3 * PERIOD - 0.4)
        simulation.start("node1")
        simulation.run_for(PERIOD)
        assert node.run is node.process is not None
        assert kept(simulation)


@WHOSE
@pytest.mark.parametrize("kind", ["PollPeers", "SaveState", "Advertise", "RenewLease", "Sleep"])
def test_a_process_killed_in_the_middle_of_a_look_is_started_again_and_the_role_kept(kind, names):
    simulation, _ = looking(1)
    killed = set()

    def once(name):
        def kills(_run, _before, this):
            first = this == kind and name not in killed
            killed.update({name} if first else ())
            return first

        return kills

    for name in names:
        simulation.nodes[name].degradation = Degradation(killed=once(name))
    simulation.run_for(2 * PERIOD)
    assert killed >= ({"node1"} & set(names) if kind == "RenewLease" else set(names))
    assert kept(simulation)


def test_a_process_that_is_not_started_again_before_the_next_tick_costs_one_failover():
    for seed in SEEDS:
        simulation, node = looking(seed)
        simulation.kill_agent("node1", restarted=False)
        killed_at = simulation.now
        simulation.run_until(3 * PERIOD - 0.5)
        assert node.process is None
        (taken_at, taker) = simulation.elections[-1]
        assert simulation.active() == [taker] != ["node1"]
        assert taken_at - killed_at < AGENT.compute_max_failover_seconds(simulation.timing)
        simulation.run_for(2 * PERIOD)
        assert simulation.active() == ["node1"]


def test_a_process_that_stands_still_loses_the_role_and_is_replaced_at_its_time_limit():
    for seed in SEEDS:
        simulation, node = looking(seed)
        stalled = node.process
        simulation.stall("node1")
        simulation.run_until(3 * PERIOD - 0.5)
        assert node.process is stalled
        assert simulation.active() not in (["node1"], [])
        simulation.run_until(6 * PERIOD)
        assert node.process is not stalled
        assert simulation.active() == ["node1"]


def leaves(simulation):
    """node1 is told to leave, and another node takes the role at once. When node1 lost it."""
    cycle_seconds = simulation.timing.look_seconds
    simulation.losses.clear()
    simulation.leave("node1")
    simulation.run_for(3 * cycle_seconds)
    (lost_at, loser) = simulation.losses[0]
    (taken_at, taker) = simulation.elections[-1]
    assert loser == "node1"
    assert taker in ("node2", "node3")
    assert taken_at - lost_at < (1.2 if cycle_seconds == CYCLE else 4)
    return lost_at


@BOTH_PACES
def test_a_handover_begins_with_the_next_look_and_is_over_within_it(calm):
    """Who is about to leave says so as it begins: its voters do not go before they are free."""
    for seed in SEEDS:
        simulation = start_cluster(calm, seed=seed)
        simulation.run_for(4)  # its look is over
        left_at = simulation.now
        assert left_at < leaves(simulation) < left_at + 1.5 * simulation.timing.look_seconds


@pytest.mark.parametrize("pace", [(20, 2), (20, 20), (60, 60)])
@pytest.mark.parametrize("late", [0.02, 0.3, 1.5])
def test_a_stop_at_the_full_minute_when_all_look_leaves_no_gap_either(pace, late):
    """As `shutdown -r 02:00` does. The run that it ends may not have renewed the lease yet."""
    conditions = replace(
        ONE_CYCLE_PER_RUN, period_seconds=pace[0], look_seconds=pace[1], pause_seconds=5
    )
    for seed in SEEDS:
        simulation = start_cluster(conditions, seed=seed)
        simulation.run_until((simulation.now // 60 + 1) * 60 + late)
        leaves(simulation)


# the grid of looks


@pytest.mark.parametrize("pause", [0, 5])
@pytest.mark.parametrize("pace", [(20, 2), (20, 20), (10, 5)])
def test_looks_that_are_apart_by_what_is_stated_cost_no_answer_of_the_probe(pace, pause):
    """Apache's limit is a whole second, cut."""
    conditions = replace(
        ONE_CYCLE_PER_RUN, period_seconds=pace[0], look_seconds=pace[1], pause_seconds=pause
    )
    apart = 0.95 * tick_spread_seconds(AGENT.derive_timing(*pace, pause))
    for late in (["node1"], ["node2", "node3"]):
        simulation = Simulation(conditions, 1, AGENT)
        for name, node in simulation.nodes.items():
            node.skew = apart if name in late else 0.0
        simulation.run_until(6 * pace[0] + 1)
        (active,) = simulation.active()
        for _ in range(20 * pace[0]):
            simulation.run_for(0.1)
            assert simulation.active() == [active], (late, simulation.now % pace[0])


def looks_of(simulation, name, seconds):
    """How long each look of a node takes, of those that begin and end in so many seconds."""
    lengths = []
    cycle_seconds = simulation.agent.run_cycle

    def noted(context, *rest):
        began = simulation.now
        cycle_result = yield from cycle_seconds(context, *rest)
        lengths.extend([simulation.now - began] if context.node_name == name else [])
        return cycle_result

    simulation.agent.run_cycle = noted
    simulation.run_for(seconds)
    simulation.agent.run_cycle = cycle_seconds
    return lengths


@pytest.mark.parametrize("pace", [(20, 2), (10, 5), (60, 20), (60, 30)])
def test_every_look_begins_once_whatever_the_rates_of_the_clocks(pace):
    """A pause that ends a little early would begin the same look twice."""
    period, cycle_seconds = pace
    for drift in (-0.0005, 0.0005):
        simulation = Simulation(
            replace(ONE_CYCLE_PER_RUN, period_seconds=period, look_seconds=cycle_seconds), 1, AGENT
        )
        for node in simulation.nodes.values():
            node.drift = drift
        simulation.run_for(2 * period + cycle_seconds / 2)
        assert len(looks_of(simulation, "node2", 3 * period)) == 3 * period / cycle_seconds
        assert kept(simulation)


def looks_after_a_restart(agent, seed):
    """How long node1's longest look is after one that was killed; whether it was never refused."""
    simulation, node = looking(seed, agent)
    node.degradation = Degradation(killed=lambda _run, _before, kind: kind == "PollPeers")
    process = node.process
    while process.alive:
        simulation.run_for(0.01)
    node.degradation = Degradation()
    simulation.run_for(2 * CYCLE)
    return max(looks_of(simulation, "node1", PERIOD)), kept(simulation)


def test_an_active_node_that_was_late_once_is_not_late_for_good():
    """Else a voter whose clock is ahead reads its last stamp, takes it for new, and is gone."""
    for seed in SEEDS:
        seconds, was_kept = looks_after_a_restart(AGENT, seed)
        assert seconds < CYCLE / 2
        assert was_kept


# the bound that is stated


def seconds_without(seed, pace, phase):
    """From the crash of the active node at this moment of a period to its successor."""
    busy = (0.15, 0.6) if pace[1] < pace[0] else (0.15, 0.3)
    conditions = Conditions(3 if seed % 4 else 5, *pace, start_up_seconds=busy)
    simulation = start_cluster(conditions, seed=seed)
    simulation.run_for((phase - 1) % pace[0])
    simulation.crash("node1")
    crashed_at = simulation.now
    before = len(simulation.elections)
    while len(simulation.elections) == before:
        simulation.run_for(0.1)
        assert simulation.now < crashed_at + 100
    return simulation.elections[-1][0] - crashed_at


@pytest.mark.parametrize("crashes", [8, pytest.param(300, marks=pytest.mark.long)])
@pytest.mark.parametrize("pace", [(20, 2), (20, 20), (2, 2), (10, 5)])
def test_whenever_the_active_node_crashes_another_serves_within_the_time_that_is_stated(
    pace, crashes
):
    """Most of the moments lie in the last look before a tick, the worst to crash in."""
    period, cycle_seconds = pace
    spread = [0.618034 * number % 1 for number in range(crashes)]
    moments = [period - cycle_seconds * x if n % 3 else period * x for n, x in enumerate(spread)]
    found = [(seconds_without(n, pace, at), n, at) for n, at in enumerate(moments, 1)]
    bound = AGENT.compute_max_failover_seconds(AGENT.derive_timing(*pace, 0))
    print(f"{pace}: longest {max(found)}, stated {bound:g}")
    assert 0.5 * bound < max(found)[0] <= bound


# what is made up


def test_markers_that_are_handed_over_do_as_pages_that_are_signed_and_parsed_do():
    conditions = conditions_of(4, (2, 2))
    handed, written = (
        simulate(4, conditions=replace(conditions, pages=pages)) for pages in (False, True)
    )
    assert handed == replace(written, conditions=handed.conditions)
    assert handed.successions > 1
