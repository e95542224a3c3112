"""Machines that are up and not well, in simulation: who serves then, and for how long nobody does.

A node that asks for votes and cannot serve must lose its preference, whoever notices; a fault that
passes before the fence is due must cost nothing; and what was recorded must move nobody.
"""

import itertools
from dataclasses import replace

import pytest

from tests.protocol.simulator.agents import load_agent
from tests.protocol.simulator.node import Degradation
from tests.protocol.simulator.safety import TwoActive
from tests.protocol.simulator.simulation import Simulation
from tests.protocol.support.clusters import AGENT, BOTH_PACES, ONE_CYCLE_PER_RUN, start_cluster
from tests.protocol.support.mutations import BELIEVES_OLD_MARKERS

PERIOD = 20.0
PACE = replace(ONE_CYCLE_PER_RUN, look_seconds=2, pause_seconds=5)
TIMING = AGENT.derive_timing(20, 20, 0)
ROUND = TIMING.request_timeout_seconds + TIMING.poll_interval_seconds
FENCE_AFTER_TICK = TIMING.lease_seconds - TIMING.fence_margin_seconds - PERIOD  # of the look before
EFFECTS = ("PollPeers", "SaveState", "Advertise", "RenewLease", "Demote", "Sleep")
LONG = pytest.mark.long
FAILS = pytest.mark.parametrize("kind", ["SaveState", "RenewLease", "Advertise"])


def at_effect(number):
    return lambda _run, before, _kind: before == number


def at_kind(kind, every=1):
    return lambda run, _before, this: this == kind and run % every == 0


SLOW = (0.05 * PERIOD, 0.15 * PERIOD)
SCHEDULES = {
    **{f"killed at effect {n}": Degradation(killed=at_effect(n)) for n in range(16)},
    **{f"killed at {kind}": Degradation(killed=at_kind(kind)) for kind in EFFECTS},
    **{
        f"every second run killed at {kind}": Degradation(killed=at_kind(kind, 2))
        for kind in EFFECTS
    },
    **{f"{kind} fails": Degradation(fails=at_kind(kind)) for kind in EFFECTS[1:5]},
    **{
        f"{kind} fails in every second run": Degradation(fails=at_kind(kind, 2))
        for kind in EFFECTS[1:5]
    },
    "late": Degradation(late_periods=(0.8, 0.9)),
    "late, slow and one request in ten lost": Degradation(
        late_periods=(0.8, 0.9), slow_seconds=SLOW, lost_share=0.1
    ),
    "half a period late": Degradation(late_periods=(0.3, 0.6)),
    "late by chance": Degradation(late_periods=(0.0, 0.9)),
    "slow": Degradation(slow_seconds=SLOW),
    "very slow": Degradation(slow_seconds=(0.15 * PERIOD, 0.3 * PERIOD)),
    "one request in four lost": Degradation(lost_share=0.25),
}
ALL = [*itertools.product(SCHEDULES, (True, False))]  # while node1 serves, or from the start
TWO_KINDS = [("every second run killed at RenewLease", True), ("late by chance", False)]


def ails(name, count, running, hours):
    """One node of three, or two of five, are not well, from the start or while node1 serves.

    In which share of the time nobody is active, and how often the role moves in each of `hours`,
    which may be parts of one.
    """
    simulation = Simulation(replace(PACE, nodes=count), 1, AGENT)
    if running:
        simulation.run_until(8 * PERIOD + 1)
    for number in range(1, count // 2 + 1):
        node = simulation.nodes[f"node{number}"]
        node.degradation = SCHEDULES[name]
        node.degraded_runs = 0
    if not running:
        simulation.run_until(2 * PERIOD)  # nobody votes before the hold after boot is over
    simulation.samples = simulation.outage_samples = 0
    moves = []
    for length in hours:
        before = len(simulation.elections)
        simulation.run_for(length * 3600)
        moves.append(len(simulation.elections) - before)
    return simulation.outage_samples / simulation.samples, moves


@pytest.mark.parametrize(
    ("count", "cases", "hours"),
    [
        pytest.param(3, TWO_KINDS, [0.25], id="three"),
        pytest.param(3, ALL, [1, 1, 1], id="three, all", marks=LONG),
        pytest.param(5, ALL, [1], id="five, all", marks=LONG),
    ],
)
def test_whatever_ails_the_preferred_nodes_another_one_serves_and_the_role_rests(
    count, cases, hours
):
    """Who loses it again and again is preferred only once in an hour."""
    for name, running in cases:
        share, (first, *later) = ails(name, count, running, hours)
        assert share <= 0.07, (name, running, share)
        assert first <= 6, (name, running, first)
        assert max(later, default=0) <= 2, (name, running, later)


def test_a_node_that_lost_the_role_once_takes_it_back_soon_and_after_a_reboot_at_once():
    simulation = start_cluster(PACE)
    for seconds, reboots in ((30, False), (900, False), (10, True)):
        simulation.hang("node1")
        simulation.run_for(20)
        assert simulation.active() == ["node2"]
        simulation.thaw("node1")
        if reboots:
            simulation.crash("node1")
            simulation.boot("node1")
        well_at = simulation.now
        while simulation.active() != ["node1"]:
            simulation.run_for(1)
            assert simulation.now < well_at + 1000
        assert seconds - 20 <= simulation.now - well_at <= seconds + 25


@BOTH_PACES
def test_a_disk_that_the_probe_fills_gives_the_role_to_another_node_once(calm):
    """Without the probe there is room to show markers: it must not come back for that."""
    simulation = start_cluster(calm)
    full = simulation.nodes["node1"]
    full.degradation = Degradation(
        fails=lambda _run, _before, kind: kind == "Advertise" and (full.probe or full.staged)
    )
    simulation.run_for(1.5 * PERIOD)
    assert simulation.active() == ["node2"]
    elections = len(simulation.elections)
    simulation.run_for(30 * PERIOD)
    assert len(simulation.elections) - elections <= 2


@FAILS
def test_one_failed_call_on_each_node_of_a_cluster_that_starts_costs_no_period(kind):
    simulation = Simulation(ONE_CYCLE_PER_RUN, 1, AGENT)
    failed = set()

    def once(name):
        def fails(_run, _before, this):
            first = this == kind and name not in failed and simulation.now > 30
            failed.update({name} if first else ())
            return first

        return fails

    for name, node in simulation.nodes.items():
        node.degradation = Degradation(fails=once(name))
    simulation.run_until(60)
    assert "node1" in failed
    assert simulation.elections[0][0] < 42


@pytest.mark.parametrize("period", [2, 20])
def test_a_run_that_fails_on_every_node_at_one_tick_leaves_nobody_for_two_periods_at_most(period):
    """As with a bad agent that all take at once; a run that fails removes its probe.

    Each time again, while all remember the last one: nobody may be left to wait for.
    """
    simulation = Simulation(replace(ONE_CYCLE_PER_RUN, period_seconds=period), 1, AGENT)
    crashes_until = 0.0

    def crashing(name):
        node = simulation.nodes[name]

        def killed(_run, _before, _kind):
            crashes = simulation.now < crashes_until
            node.probe = node.staged = node.probe and not crashes
            return crashes

        return killed

    for name, node in simulation.nodes.items():  # starting Python takes a quarter of a second
        node.degradation = Degradation(
            (0.12, 0.15) if period == 2 else (0, 0), killed=crashing(name)
        )
    simulation.run_until(8 * period - 0.1)
    assert simulation.active() == ["node1"]
    for _ in range(4):
        crashes_until = simulation.now + 0.6 * period
        assert 0 < simulation.measure_longest_outage(6 * period) <= 2 * period
        assert simulation.elections
        assert simulation.active()


@pytest.mark.parametrize(("names", "most"), [(["node1"], 5), (["node1", "node2", "node3"], 10)])
@pytest.mark.parametrize("stop", [0, pytest.param(10, marks=LONG)])
def test_a_health_check_that_fails_under_the_load_of_the_service_moves_the_role_a_few_times(
    names, most, stop
):
    """Where it fails on every node, the role goes on to whoever has rested, and stays there."""
    simulation = start_cluster(replace(PACE, stop_seconds=stop))
    for name in names:
        simulation.fail_health_under_load(name)
    moves = []
    for _ in range(2):
        before = len(simulation.elections)
        simulation.run_for(3600)
        moves.append(len(simulation.elections) - before)
    assert 1 <= moves[0] <= most
    assert moves[1] <= len(names) + 1


def test_a_firewall_that_lets_nobody_in_is_no_failure_of_the_node():
    for calm in (PACE, ONE_CYCLE_PER_RUN):
        simulation = start_cluster(calm)
        for name in ("node2", "node3"):
            simulation.cut(name, "node1", one_way=True)
        simulation.run_for(5 * PERIOD)
        assert simulation.active() == ["node2"]
        assert simulation.nodes["node1"].state.failures == 0
        simulation.heal()
        simulation.run_for(4 * PERIOD)
        assert simulation.active() == ["node1"]


@pytest.mark.parametrize("stop", [0, 10])
def test_nor_is_a_long_pause_of_its_host(stop):
    simulation = start_cluster(replace(PACE, stop_seconds=stop))
    simulation.pause("node1", 15, step_after=0.5)
    simulation.run_for(35)
    assert simulation.active_history() == ["node1", "node2", "node1"]
    assert simulation.nodes["node1"].state.failures == 0


# a fault at the renewal


def renewal_fault(kind, seconds, seed):
    """`kind` fails on the active node from a tick on for so many seconds."""
    simulation = start_cluster(seed=seed)
    simulation.run_for(PERIOD - 2)
    simulation.losses.clear()  # who is first after a boot may be another one
    over = simulation.now + 1 + seconds
    simulation.nodes["node1"].degradation = Degradation(
        fails=lambda _run, _before, this: this == kind and simulation.now < over
    )
    simulation.run_for(4 * PERIOD)
    return simulation


@FAILS
@pytest.mark.parametrize("seconds", [0.5, 2, FENCE_AFTER_TICK - ROUND])
def test_a_fault_that_passes_before_the_fence_is_due_leaves_no_gap(kind, seconds):
    """The fence that is armed runs until 3.7 s after the tick, and the last try takes a round."""
    for seed in (1, 2):
        simulation = renewal_fault(kind, seconds, seed)
        assert simulation.active() == ["node1"]
        assert simulation.losses == []


@FAILS
def test_a_fault_that_outlasts_the_lease_ends_it_and_another_serves(kind):
    for seed in (1, 2):
        simulation = renewal_fault(kind, 1000, seed)
        assert simulation.active() == ["node2"]
        (lost, _) = simulation.losses[0]
        (taken, _) = simulation.elections[-1]
        assert taken - lost < 1.2 * PERIOD


# markers of the past


@pytest.mark.parametrize("share", [0.1, 0.3])
def test_whatever_old_markers_are_mixed_in_the_node_that_would_be_active_is(share):
    """Of every age, of earlier boots too: who stands between the nodes has recorded them all."""
    simulation = Simulation(replace(ONE_CYCLE_PER_RUN, replayed_share=1e-9), 1, AGENT)
    for name in ("node1", "node3", "node2", "node1"):
        simulation.run_for(6 * PERIOD)
        simulation.crash(name)
        simulation.boot(name)
    simulation.run_for(6 * PERIOD)
    simulation.conditions = replace(ONE_CYCLE_PER_RUN, replayed_share=share)
    simulation.samples = simulation.outage_samples = 0
    simulation.run_for(40 * PERIOD)
    assert simulation.outage_samples / simulation.samples < 0.05
    simulation.crash("node1")
    simulation.run_for(4 * PERIOD)
    assert simulation.active() == ["node2"]


def answers_with_its_past(agent, seed):
    """node1 is gone; at its address somebody answers with the markers of its boot before."""
    simulation = Simulation(replace(ONE_CYCLE_PER_RUN, replayed_share=1e-9), seed, agent)
    simulation.run_until(40 * PERIOD)
    recorded = {
        peer: [marker for marker in simulation.marker_history["node1", peer] if marker.is_candidate]
        for peer in ("node2", "node3")
    }
    simulation.crash("node1")
    simulation.boot("node1")
    simulation.run_for(6 * PERIOD)
    assert simulation.active() == ["node1"]
    simulation.crash("node1")
    impostor = simulation.nodes["node1"]
    began = simulation.now
    honest = simulation._select_marker
    impostor.up = True
    impostor.hung = True
    impostor.probe = False

    def content(target, reader):
        """Each for a second and a half, oldest first."""
        past = recorded.get(reader.name, []) if target is impostor else []
        number = int((simulation.now - began) / 1.5)
        return past[number] if number < len(past) else honest(target, reader)

    simulation._select_marker = content
    simulation.run_for(6 * PERIOD)
    return simulation.active()


def test_who_answers_in_a_nodes_place_with_its_markers_of_the_past_moves_nobody():
    """Were they not to answer a request, the past would stop the cluster."""
    credulous = load_agent(BELIEVES_OLD_MARKERS)
    assert {*(answers_with_its_past(AGENT, seed)[0] for seed in range(1, 4))} == {"node2"}
    assert any(answers_with_its_past(credulous, seed) == [] for seed in range(1, 11))


# clocks, and settings that differ


def test_a_wall_clock_that_is_slewed_fast_costs_no_role():
    """chrony moves it by up to 83,333 ppm: 1.7 s from one run to the next."""
    simulation = start_cluster()
    for _ in range(40):  # in a longer time its looks would leave those of the others
        simulation.run_for(PERIOD / 20)
        simulation.nodes["node1"].wall_offset += 0.0833 * PERIOD / 20
    assert simulation.active() == ["node1"]
    assert simulation.losses == []


def voters_reboot_with_a_shorter_period(kept_seconds):
    """They promised themselves for 27 s, are set to a period of 2 s, and reboot."""
    simulation = start_cluster()
    simulation.isolate("node1")
    for name in ("node2", "node3"):
        simulation.set_pace(name, 2, 2)
        simulation.crash(name)
        simulation.boot(name)
        simulation.nodes[name].promised_seconds = kept_seconds
    simulation.run_for(2 * PERIOD)


def test_a_node_with_another_period_holds_its_vote_for_what_it_promised_before_its_boot():
    voters_reboot_with_a_shorter_period(TIMING.promise_seconds)
    with pytest.raises(TwoActive):
        voters_reboot_with_a_shorter_period(0.0)


@pytest.mark.parametrize(("bound_seconds", "noted"), [(4.0, "4.5"), (24.0, "27")])
def test_a_shorter_promise_is_noted_only_when_no_vote_binds_longer(tmp_path, bound_seconds, noted):
    paths = AGENT.Paths(str(tmp_path))
    now = 1000.0
    paths.config_dir.mkdir(parents=True)
    paths.promise_duration.write_text("27")
    vote = AGENT.Vote("node1", "an epoch", 1, now + bound_seconds, 4.5)
    state = AGENT.ElectionState(incarnation_id="mine", holdoff_ends_at=0.0, vote=vote)
    AGENT.save_promise_duration(paths, state, AGENT.derive_timing(2, 2, 0), now)
    assert paths.promise_duration.read_text() == noted


OTHER_ORDERS = [
    pytest.param(order, marks=LONG) for order in ((10, 0, 5), (5, 10, 0), (5, 0, 10), (0, 10, 5))
]


def with_pauses(pauses, cycle_seconds=2):
    """A cluster, long after its start, of nodes that absorb pauses of different lengths."""
    simulation = Simulation(
        replace(ONE_CYCLE_PER_RUN, nodes=len(pauses), look_seconds=cycle_seconds), 1, AGENT
    )
    for (name, context), pause in zip(simulation.contexts.items(), pauses, strict=True):
        timing = AGENT.derive_timing(PERIOD, cycle_seconds, pause)
        simulation.contexts[name] = context._replace(timing=timing)
    simulation.run_for(100)
    return simulation


@pytest.mark.parametrize(
    ("pauses", "cycle_seconds"),
    [
        ((5, 0, 0), 2),
        ((2, 0, 0), 2),
        ((5, 0, 0), 20),
        ((10, 5, 5), 20),
        pytest.param((10, 10, 0, 5, 0), 2, marks=LONG),
    ],
)
def test_a_node_for_which_its_voters_promise_too_little_leaves_the_role_to_another(
    pauses, cycle_seconds
):
    simulation = with_pauses(pauses, cycle_seconds)
    losses = len(simulation.losses)
    assert simulation.measure_longest_outage(100) == 0
    assert simulation.active() not in ([], ["node1"])
    assert len(simulation.losses) == losses


@pytest.mark.parametrize("pauses", [(10, 5, 0), (0, 5, 10), *OTHER_ORDERS], ids=str)
def test_whoever_is_lost_of_nodes_with_three_settings_another_one_serves(pauses):
    simulation = with_pauses(pauses)
    for gone in simulation.order:
        simulation.crash(gone)
        simulation.run_for(60)
        assert simulation.measure_longest_outage(60) <= 0.5
        simulation.boot(gone)
        simulation.run_for(60)


@pytest.mark.parametrize("gone", ["node1", "node2"])
@pytest.mark.parametrize("pace", [(20, 20), (60, 60), pytest.param((10, 5), marks=LONG)])
def test_whoever_is_lost_while_one_node_looks_at_another_pace_the_others_go_on(pace, gone):
    """An operator has published other times, and the first node has taken them."""
    simulation = start_cluster(PACE)
    simulation.set_pace("node3", *pace)
    simulation.run_for(200)
    assert simulation.active() == ["node1"]
    assert simulation.losses == []
    simulation.crash(gone)
    simulation.run_for(200)
    assert simulation.measure_longest_outage(400) == 0


def test_a_node_takes_the_role_back_when_its_voters_have_its_settings():
    simulation = with_pauses((5, 0, 0))
    for name in ("node2", "node3"):
        timing = AGENT.derive_timing(PERIOD, 2, 5)
        simulation.contexts[name] = simulation.contexts[name]._replace(timing=timing)
    assert simulation.measure_longest_outage(60) <= 1.5
    assert simulation.active() == ["node1"]


@pytest.mark.parametrize(("pauses", "announced"), [((0, 5, 5), "node1"), ((5, 0, 5), "node2")])
def test_such_a_node_is_nobodys_heir(pauses, announced):
    simulation = with_pauses(pauses)
    simulation.crash("node3")
    simulation.run_for(60)
    assert simulation.active() == [announced]
    simulation.announced[announced] = "Freeze"
    assert simulation.measure_longest_outage(120) == 0
    assert simulation.active() == [announced]
