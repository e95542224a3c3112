"""Simulate nodes that are up but degraded, and check who serves and for how long nobody does.

A candidate that cannot serve must lose its preference. A fault that ends before the fence is due
must cause no outage. Replayed markers must not move the active role.
"""

import itertools
from dataclasses import replace

import pytest

from tests.protocol.simulator.agents import load_agent
from tests.protocol.simulator.node import Degradation
from tests.protocol.simulator.safety import TwoActive
from tests.protocol.simulator.simulation import Simulation
from tests.protocol.support.clusters import AGENT, BOTH_PACES, ONE_CYCLE_PER_RUN, start_cluster
from tests.protocol.support.mutations import ACCEPTS_REPLAYED_MARKERS

PERIOD = 20.0
PACE = replace(ONE_CYCLE_PER_RUN, look_seconds=2, pause_seconds=5)
TIMING = AGENT.derive_timing(20, 20, 0)
POLL_SECONDS = TIMING.request_timeout_seconds + TIMING.poll_interval_seconds
# The fence of the previous cycle.
FENCE_AFTER_TICK = TIMING.lease_seconds - TIMING.fence_margin_seconds - PERIOD
EFFECTS = ("PollPeers", "SaveState", "Advertise", "RenewLease", "Demote", "Sleep")
LONG = pytest.mark.long
FAILING_EFFECTS = pytest.mark.parametrize("kind", ["SaveState", "RenewLease", "Advertise"])


def match_effect_number(number):
    return lambda _run, before, _kind: before == number


def match_effect_kind(kind, every=1):
    return lambda run, _before, effect_kind: effect_kind == kind and run % every == 0


SLOW = (0.05 * PERIOD, 0.15 * PERIOD)
DEGRADATIONS = {
    **{f"killed at effect {n}": Degradation(killed=match_effect_number(n)) for n in range(16)},
    **{f"killed at {kind}": Degradation(killed=match_effect_kind(kind)) for kind in EFFECTS},
    **{
        f"every second run killed at {kind}": Degradation(killed=match_effect_kind(kind, 2))
        for kind in EFFECTS
    },
    **{f"{kind} fails": Degradation(fails=match_effect_kind(kind)) for kind in EFFECTS[1:5]},
    **{
        f"{kind} fails in every second run": Degradation(fails=match_effect_kind(kind, 2))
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
# Each degradation, with and without an active node1.
ALL_CASES = [*itertools.product(DEGRADATIONS, (True, False))]
QUICK_CASES = [("every second run killed at RenewLease", True), ("late by chance", False)]


def run_degraded_cluster(name, count, running, hours):
    """Degrade the most preferred minority of nodes, from boot or while node1 is active.

    Return the share of time without an active node, and the number of role changes in each of the
    intervals in `hours`.
    """
    simulation = Simulation(replace(PACE, nodes=count), 1, AGENT)
    if running:
        simulation.run_until(8 * PERIOD + 1)
    for number in range(1, count // 2 + 1):
        node = simulation.nodes[f"node{number}"]
        node.degradation = DEGRADATIONS[name]
        node.degraded_runs = 0
    if not running:
        simulation.run_until(2 * PERIOD)  # Wait for the vote holdoff to end.
    simulation.samples = simulation.outage_samples = 0
    moves = []
    for length in hours:
        before = len(simulation.elections)
        simulation.run_for(length * 3600)
        moves.append(len(simulation.elections) - before)
    return simulation.outage_samples / simulation.samples, moves


def assert_little_downtime(name, count, running, hours):
    """A node that keeps losing the active role is preferred only once per hour."""
    share, (first, *later) = run_degraded_cluster(name, count, running, hours)
    assert share <= 0.07
    # Each degraded node gains and loses the role three times before its backoff reaches an hour.
    assert first <= 6 * (count // 2)
    assert max(later, default=0) <= 2


@pytest.mark.parametrize(("name", "running"), QUICK_CASES)
def test_unreliable_preferred_node_causes_little_downtime(name, running):
    assert_little_downtime(name, 3, running, [0.25])


@LONG
@pytest.mark.parametrize(("name", "running"), ALL_CASES)
@pytest.mark.parametrize(("count", "hours"), [(3, 3), (5, 1)])
@pytest.mark.sample(16)
def test_unreliable_minority_causes_little_downtime_for_hours(count, hours, name, running):
    assert_little_downtime(name, count, running, [1] * hours)


def test_failback_delay_grows_with_repeated_failures():
    simulation = start_cluster(PACE)
    for seconds, reboots in ((30, False), (900, False), (10, True)):
        simulation.hang("node1")
        simulation.run_for(20)
        assert simulation.active() == ["node2"]
        simulation.thaw("node1")
        if reboots:
            simulation.crash("node1")
            simulation.boot("node1")
        recovered_at = simulation.now
        while simulation.active() != ["node1"]:
            simulation.run_for(1)
            assert simulation.now < recovered_at + 1000
        assert seconds - 20 <= simulation.now - recovered_at <= seconds + 25


@BOTH_PACES
def test_full_disk_causes_failover_without_flapping(calm):
    """Removing the probe frees enough space for markers, which must not cause a failback."""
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


@FAILING_EFFECTS
def test_one_failed_file_write_on_each_node_does_not_delay_first_election(kind):
    simulation = Simulation(ONE_CYCLE_PER_RUN, 1, AGENT)
    failed = set()

    def fail_once(name):
        def fails(_run, _before, effect_kind):
            first = effect_kind == kind and name not in failed and simulation.now > 30
            failed.update({name} if first else ())
            return first

        return fails

    for name, node in simulation.nodes.items():
        node.degradation = Degradation(fails=fail_once(name))
    simulation.run_until(60)
    assert "node1" in failed
    assert simulation.elections[0][0] < 42


@pytest.mark.parametrize("period", [2, 20])
def test_cluster_recovers_quickly_after_all_agents_crash(period):
    """All nodes crash as with a bad agent update, and each failed run removes its probe.

    The crash repeats, to check that the backoff from earlier crashes does not delay recovery.
    """
    simulation = Simulation(replace(ONE_CYCLE_PER_RUN, period_seconds=period), 1, AGENT)
    crashes_until = 0.0

    def make_crash_rule(name):
        node = simulation.nodes[name]

        def killed(_run, _before, _kind):
            crashes = simulation.now < crashes_until
            node.probe = node.staged = node.probe and not crashes
            return crashes

        return killed

    # Python takes a quarter of a second to start.
    for name, node in simulation.nodes.items():
        node.degradation = Degradation(
            (0.12, 0.15) if period == 2 else (0, 0), killed=make_crash_rule(name)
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
def test_health_check_failing_under_load_causes_few_failovers(names, most, stop):
    """If it fails everywhere, the role moves to a node whose backoff has ended and stays there."""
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


def test_failover_when_inbound_traffic_is_blocked():
    for calm in (PACE, ONE_CYCLE_PER_RUN):
        simulation = start_cluster(calm)
        for name in ("node2", "node3"):
            simulation.cut(name, "node1", one_way=True)
        simulation.run_for(5 * PERIOD)
        assert simulation.active() == ["node2"]
        assert simulation.nodes["node1"].state.backoff.failures == 0
        simulation.heal()
        simulation.run_for(4 * PERIOD)
        assert simulation.active() == ["node1"]


@pytest.mark.parametrize("stop", [0, 10])
def test_long_vm_pause_causes_temporary_failover(stop):
    simulation = start_cluster(replace(PACE, stop_seconds=stop))
    simulation.pause("node1", 15, step_after=0.5)
    simulation.run_for(35)
    assert simulation.active_history() == ["node1", "node2", "node1"]
    assert simulation.nodes["node1"].state.backoff.failures == 0


# Faults during a lease renewal


def simulate_renewal_fault(kind, seconds, seed):
    """Make the effect `kind` fail on the active node for `seconds` from a period boundary."""
    simulation = start_cluster(seed=seed)
    simulation.run_for(PERIOD - 2)
    simulation.losses.clear()  # Another node may have been active first after the boot.
    over = simulation.now + 1 + seconds
    simulation.nodes["node1"].degradation = Degradation(
        fails=lambda _run, _before, effect_kind: effect_kind == kind and simulation.now < over
    )
    simulation.run_for(4 * PERIOD)
    return simulation


@FAILING_EFFECTS
@pytest.mark.parametrize("seconds", [0.5, 2, FENCE_AFTER_TICK - POLL_SECONDS])
def test_write_failure_shorter_than_lease_causes_no_outage(kind, seconds):
    """The fence is due 3.7 s after the period boundary, and the last attempt takes one poll."""
    for seed in (1, 2):
        simulation = simulate_renewal_fault(kind, seconds, seed)
        assert simulation.active() == ["node1"]
        assert simulation.losses == []


@FAILING_EFFECTS
def test_write_failure_longer_than_lease_causes_failover(kind):
    for seed in (1, 2):
        simulation = simulate_renewal_fault(kind, 1000, seed)
        assert simulation.active() == ["node2"]
        (lost, _) = simulation.losses[0]
        (taken, _) = simulation.elections[-1]
        assert taken - lost < 1.2 * PERIOD


# Replayed markers


@pytest.mark.parametrize("share", [0.1, 0.3])
def test_replayed_heartbeats_do_not_disturb_election_or_failover(share):
    """The replayed markers are of any age, including those of earlier boots."""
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


def replay_markers_of_dead_node(agent, seed):
    """Crash node1 and serve the markers of its previous boot. Return the active nodes."""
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
        """Serve each recorded marker for 1.5 s, oldest first."""
        past = recorded.get(reader.name, []) if target is impostor else []
        number = int((simulation.now - began) / 1.5)
        return past[number] if number < len(past) else honest(target, reader)

    simulation._select_marker = content
    simulation.run_for(6 * PERIOD)
    return simulation.active()


def test_replayed_heartbeats_of_dead_node_do_not_block_failover():
    """An agent that accepts markers without a fresh acknowledgement is blocked."""
    credulous = load_agent(ACCEPTS_REPLAYED_MARKERS)
    assert {*(replay_markers_of_dead_node(AGENT, seed)[0] for seed in range(1, 4))} == {"node2"}
    assert any(replay_markers_of_dead_node(credulous, seed) == [] for seed in range(1, 11))


# Clocks, and settings that differ between nodes


def test_fast_wall_clock_slew_causes_no_failover():
    """chrony slews by up to 83,333 ppm, which is 1.7 s per run."""
    simulation = start_cluster()
    # Any longer, and its cycles would no longer overlap with those of its peers.
    for _ in range(40):
        simulation.run_for(PERIOD / 20)
        simulation.nodes["node1"].wall_offset += 0.0833 * PERIOD / 20
    assert simulation.active() == ["node1"]
    assert simulation.losses == []


def reboot_voters_with_shorter_period(kept_seconds):
    """Reboot the voters with a period of 2 s while their promises of 27 s still bind."""
    simulation = start_cluster()
    simulation.isolate("node1")
    for name in ("node2", "node3"):
        simulation.set_pace(name, 2, 2)
        simulation.crash(name)
        simulation.boot(name)
        simulation.nodes[name].promised_seconds = kept_seconds
    simulation.run_for(2 * PERIOD)


def test_rebooted_node_honors_earlier_vote_even_if_timing_was_shortened():
    reboot_voters_with_shorter_period(TIMING.promise_seconds)
    with pytest.raises(TwoActive):
        reboot_voters_with_shorter_period(0.0)


@pytest.mark.parametrize(("bound_seconds", "noted"), [(4.0, "4.5"), (24.0, "27")])
def test_shorter_vote_duration_is_saved_only_after_current_vote_expires(
    tmp_path, bound_seconds, noted
):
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


def start_with_pause_settings(pauses, cycle_seconds=2):
    """Return a settled cluster in which each node has its own `pause_seconds`."""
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
def test_node_stays_passive_if_votes_of_peers_expire_before_its_lease(pauses, cycle_seconds):
    simulation = start_with_pause_settings(pauses, cycle_seconds)
    losses = len(simulation.losses)
    assert simulation.measure_longest_outage(100) == 0
    assert simulation.active() not in ([], ["node1"])
    assert len(simulation.losses) == losses


@pytest.mark.parametrize("pauses", [(10, 5, 0), (0, 5, 10), *OTHER_ORDERS], ids=str)
def test_cluster_survives_node_loss_if_nodes_differ_in_vm_pause_tolerance(pauses):
    simulation = start_with_pause_settings(pauses)
    for gone in simulation.order:
        simulation.crash(gone)
        simulation.run_for(60)
        assert simulation.measure_longest_outage(60) <= 0.5
        simulation.boot(gone)
        simulation.run_for(60)


@pytest.mark.parametrize("gone", ["node1", "node2"])
@pytest.mark.parametrize("pace", [(20, 20), (60, 60), pytest.param((10, 5), marks=LONG)])
def test_cluster_survives_node_loss_if_nodes_differ_in_polling_interval(pace, gone):
    """Only node3 has accepted the newly published timing."""
    simulation = start_cluster(PACE)
    simulation.set_pace("node3", *pace)
    simulation.run_for(200)
    assert simulation.active() == ["node1"]
    assert simulation.losses == []
    simulation.crash(gone)
    simulation.run_for(200)
    assert simulation.measure_longest_outage(400) == 0


def test_preferred_node_becomes_active_once_peers_use_same_timing_settings():
    simulation = start_with_pause_settings((5, 0, 0))
    for name in ("node2", "node3"):
        timing = AGENT.derive_timing(PERIOD, 2, 5)
        simulation.contexts[name] = simulation.contexts[name]._replace(timing=timing)
    assert simulation.measure_longest_outage(60) <= 1.5
    assert simulation.active() == ["node1"]


@pytest.mark.parametrize(("pauses", "announced"), [((0, 5, 5), "node1"), ((5, 0, 5), "node2")])
def test_no_handover_to_node_that_cannot_hold_a_lease(pauses, announced):
    simulation = start_with_pause_settings(pauses)
    simulation.crash("node3")
    simulation.run_for(60)
    assert simulation.active() == [announced]
    simulation.announced[announced] = "Freeze"
    assert simulation.measure_longest_outage(120) == 0
    assert simulation.active() == [announced]
