"""Check the timing of cycles and runs, with agent processes that die, hang or start twice."""

from configparser import ConfigParser
from dataclasses import replace

import pytest

from tests.docs.timeline import compute_slack_seconds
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
AFFECTED_NODES = pytest.mark.parametrize(
    "names",
    [
        ("node1",),
        ("node1", "node2", "node3"),
        pytest.param(("node2", "node3"), marks=pytest.mark.long),
    ],
    ids="-".join,
)


def start_mid_run(seed, agent=AGENT, **others):
    """Return a cluster that is six cycles into a run, and its active node."""
    simulation = start_cluster(replace(DEFAULT_PACE, **others), seed=seed, agent=agent)
    simulation.run_for(10.9)
    simulation.losses.clear()  # Another node may have been active first after the boot.
    del simulation.elections[:-1]
    return simulation, simulation.nodes["node1"]


def stayed_active(simulation):
    """Return whether node1 has been active without interruption."""
    return simulation.active() == ["node1"] and not simulation.losses and not simulation.refusals


# the gap between two runs


@seeds(1, 50)
def test_high_vm_load_causes_no_failover(seed):
    simulation, _ = start_mid_run(seed, nodes=3 if seed % 2 else 5, start_up_seconds=(0.15, 0.6))
    simulation.run_for(20 * PERIOD)
    assert stayed_active(simulation)


@pytest.mark.parametrize("goes_on", [True, False], ids=["long-lived process", "process per run"])
def test_slow_python_startup_causes_no_failover_if_agent_is_long_lived(monkeypatch, goes_on):
    simulation, node = start_mid_run(1)
    node.degradation = Degradation(late_periods=(0.15, 0.25))
    if not goes_on:
        monkeypatch.setattr(simulation, "is_long_lived", False)
    simulation.run_for(20 * PERIOD)
    assert stayed_active(simulation) == goes_on


@AFFECTED_NODES
@pytest.mark.parametrize("where", ["exit", "start-up"])
def test_agent_crash_at_start_or_end_of_its_loop_causes_no_failover(where, names):
    for seed in SEEDS:
        simulation, _ = start_mid_run(seed)
        for name in names:
            simulation.nodes[name].dies_at = where
            if where == "start-up":
                simulation.kill_agent(name)
        simulation.run_for(PERIOD)
        assert not any(simulation.nodes[name].dies_at for name in names)
        assert stayed_active(simulation)


# A run may start this late and still collect its votes before the previous fence is due.
TIMING = AGENT.derive_timing(PERIOD, CYCLE, 0)
START_UP = 0.2
UNTIL = TIMING.lease_seconds - TIMING.fence_margin_seconds
LATEST = UNTIL - AGENT.compute_renewal_seconds(TIMING) - START_UP


def delay_next_run(seconds, seed, agent=AGENT):
    """Delay node1's next run by `seconds`. Its last cycle began 18 s into the period."""
    simulation, node = start_mid_run(seed, agent, start_up_seconds=(START_UP, START_UP))
    simulation.run_until(3 * PERIOD - 0.01)
    node.late_seconds = seconds
    simulation.kill_agent("node1")
    simulation.run_for(PERIOD)
    return simulation


def test_delayed_agent_loop_causes_failover_only_if_lease_expires():
    for seed in SEEDS:
        assert stayed_active(delay_next_run(0.8, seed))
        assert delay_next_run(LATEST, seed).losses == []
        simulation = delay_next_run(5.5, seed)
        assert simulation.losses[0][1] == "node1"
        assert simulation.elections[1][1] != "node1"


# Processes


def test_simulated_start_limit_matches_systemd_unit():
    unit = ConfigParser(interpolation=None, strict=False)
    unit.read(CHECKOUT / "systemd/loader.service")
    assert unit.getint("Unit", "StartLimitBurst") == runs.START_LIMIT
    limit_seconds = unit.getfloat("Unit", "StartLimitIntervalSec")
    assert limit_seconds == runs.START_LIMIT_PERIODS * PERIOD


def test_manually_started_second_agent_exits_without_effect():
    for seed in SEEDS:
        simulation, node = start_mid_run(seed)
        simulation.run_until(3 * PERIOD - 0.4)
        simulation.start("node1")
        simulation.run_for(PERIOD)
        assert node.run is node.process is not None
        assert stayed_active(simulation)


@AFFECTED_NODES
@pytest.mark.parametrize("kind", ["PollPeers", "SaveState", "Advertise", "RenewLease", "Sleep"])
def test_killed_agent_causes_no_failover_if_restarted_at_once(kind, names):
    simulation, _ = start_mid_run(1)
    killed = set()

    def kill_once(name):
        def kills(_run, _before, effect_kind):
            first = effect_kind == kind and name not in killed
            killed.update({name} if first else ())
            return first

        return kills

    for name in names:
        simulation.nodes[name].degradation = Degradation(killed=kill_once(name))
    simulation.run_for(2 * PERIOD)
    assert killed >= ({"node1"} & set(names) if kind == "RenewLease" else set(names))
    assert stayed_active(simulation)


def test_killed_agent_causes_failover_if_not_restarted_at_once():
    for seed in SEEDS:
        simulation, node = start_mid_run(seed)
        simulation.kill_agent("node1", restarted=False)
        killed_at = simulation.now
        simulation.run_until(3 * PERIOD - 0.5)
        assert node.process is None
        (taken_at, taker) = simulation.elections[-1]
        assert simulation.active() == [taker] != ["node1"]
        assert taken_at - killed_at < AGENT.compute_max_failover_seconds(simulation.timing)
        simulation.run_for(2 * PERIOD)
        assert simulation.active() == ["node1"]


def test_hung_agent_is_restarted_by_watchdog():
    for seed in SEEDS:
        simulation, node = start_mid_run(seed)
        stalled = node.process
        simulation.stall("node1")
        simulation.run_until(3 * PERIOD - 0.5)
        assert node.process is stalled
        assert simulation.active() not in (["node1"], [])
        simulation.run_until(6 * PERIOD)
        assert node.process is not stalled
        assert simulation.active() == ["node1"]


def assert_quick_handover(simulation):
    """Stop node1 gracefully, assert a quick takeover, and return when node1 lost the role."""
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
def test_graceful_shutdown_hands_over_in_next_election_round(calm):
    """The node announces the stop as its cycle begins, so its voters wait to be released."""
    for seed in SEEDS:
        simulation = start_cluster(calm, seed=seed)
        simulation.run_for(4)  # Its current cycle has ended by then.
        left_at = simulation.now
        assert (
            left_at
            < assert_quick_handover(simulation)
            < left_at + 1.5 * simulation.timing.look_seconds
        )


@pytest.mark.parametrize("pace", [(20, 2), (20, 20), (60, 60)])
@pytest.mark.parametrize("late", [0.02, 0.3, 1.5])
def test_graceful_shutdown_hands_over_quickly_even_before_lease_renewal(pace, late):
    """`shutdown -r 02:00` stops a run that may not have renewed its lease yet."""
    conditions = replace(
        ONE_CYCLE_PER_RUN, period_seconds=pace[0], look_seconds=pace[1], pause_seconds=5
    )
    for seed in SEEDS:
        simulation = start_cluster(conditions, seed=seed)
        simulation.run_until((simulation.now // 60 + 1) * 60 + late)
        assert_quick_handover(simulation)


# Alignment of cycles


@pytest.mark.parametrize("pause", [0, 5])
@pytest.mark.parametrize("pace", [(20, 2), (20, 20), (10, 5)])
def test_clock_skew_within_documented_limit_never_interrupts_active_node(pace, pause):
    """Apache's limit is truncated to whole seconds."""
    conditions = replace(
        ONE_CYCLE_PER_RUN, period_seconds=pace[0], look_seconds=pace[1], pause_seconds=pause
    )
    apart = 0.95 * compute_slack_seconds(AGENT.derive_timing(*pace, pause))
    for late in (["node1"], ["node2", "node3"]):
        simulation = Simulation(conditions, 1, AGENT)
        for name, node in simulation.nodes.items():
            node.skew = apart if name in late else 0.0
        simulation.run_until(6 * pace[0] + 1)
        (active,) = simulation.active()
        for _ in range(20 * pace[0]):
            simulation.run_for(0.1)
            assert simulation.active() == [active], (late, simulation.now % pace[0])


def measure_cycles(simulation, name, seconds):
    """Run for `seconds`, and return the duration of each complete cycle of one node."""
    lengths = []
    cycle_seconds = simulation.agent.run_cycle

    def run_timed_cycle(context, *rest):
        began = simulation.now
        cycle_result = yield from cycle_seconds(context, *rest)
        if context.node_name == name:
            lengths.append(simulation.now - began)
        return cycle_result

    simulation.agent.run_cycle = run_timed_cycle
    simulation.run_for(seconds)
    simulation.agent.run_cycle = cycle_seconds
    return lengths


@pytest.mark.parametrize("pace", [(20, 2), (10, 5), (60, 20), (60, 30)])
def test_clock_drift_neither_skips_nor_repeats_election_rounds(pace):
    """A sleep that ends slightly early must not start the same cycle twice."""
    period, cycle_seconds = pace
    for drift in (-0.0005, 0.0005):
        simulation = Simulation(
            replace(ONE_CYCLE_PER_RUN, period_seconds=period, look_seconds=cycle_seconds), 1, AGENT
        )
        for node in simulation.nodes.values():
            node.drift = drift
        simulation.run_for(2 * period + cycle_seconds / 2)
        assert len(measure_cycles(simulation, "node2", 3 * period)) == 3 * period / cycle_seconds
        assert stayed_active(simulation)


def measure_cycles_after_restart(agent, seed):
    """Kill node1's agent. Return its longest cycle afterwards, and whether it stayed active."""
    simulation, node = start_mid_run(seed, agent)
    node.degradation = Degradation(killed=lambda _run, _before, kind: kind == "PollPeers")
    process = node.process
    while process.alive:
        simulation.run_for(0.01)
    node.degradation = Degradation()
    simulation.run_for(2 * CYCLE)
    return max(measure_cycles(simulation, "node1", PERIOD)), stayed_active(simulation)


def test_election_rounds_return_to_normal_length_after_agent_restart():
    """Otherwise a voter whose clock is ahead takes the old request for new and stops polling."""
    for seed in SEEDS:
        seconds, was_kept = measure_cycles_after_restart(AGENT, seed)
        assert seconds < CYCLE / 2
        assert was_kept


# The documented failover time


def measure_failover(seed, pace, phase):
    """Crash the active node at `phase` in its period, and return the seconds until a takeover."""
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
def test_failover_after_crash_stays_within_documented_time(pace, crashes):
    """Most crashes fall into the last cycle of a period, which is the worst case."""
    period, cycle_seconds = pace
    spread = [0.618034 * number % 1 for number in range(crashes)]
    moments = [period - cycle_seconds * x if n % 3 else period * x for n, x in enumerate(spread)]
    found = [(measure_failover(n, pace, at), n, at) for n, at in enumerate(moments, 1)]
    bound = AGENT.compute_max_failover_seconds(AGENT.derive_timing(*pace, 0))
    print(f"{pace}: longest {max(found)}, stated {bound:g}")
    assert 0.5 * bound < max(found)[0] <= bound


# The simulator's shortcuts


def test_simulation_gives_same_result_with_or_without_serializing_heartbeats():
    conditions = conditions_of(4, (2, 2))
    handed, written = (
        simulate(4, conditions=replace(conditions, pages=pages)) for pages in (False, True)
    )
    assert handed == replace(written, conditions=handed.conditions)
    assert handed.successions > 1
