"""By default, a planned move gives the service 60 s to stop, and a failure gives it 10 s."""

from dataclasses import replace

import pytest

from tests.protocol.support.clusters import AGENT, DEFAULT_PACE, SHOP, start_cluster

DEFAULTS = AGENT.AgentSettings()
SERVICE = replace(
    DEFAULT_PACE,
    pause_seconds=5,
    stop_seconds=DEFAULTS.failure_stop_seconds,
    planned_stop_seconds=DEFAULTS.planned_stop_seconds,
)
NEVER = 1000  # A service that needs this long to stop is killed.


def start_slow_cluster(needed_seconds, conditions=SERVICE):
    return start_cluster(replace(conditions, service_stops_seconds=(needed_seconds,) * 2))


def change_contexts(simulation, **changes):
    for name, context in simulation.contexts.items():
        simulation.contexts[name] = context._replace(**changes)


def measure_until(simulation, condition, limit_seconds=200):
    started_at = simulation.now
    while not condition():
        assert simulation.now < started_at + limit_seconds
        simulation.run_for(0.1)
    return simulation.now - started_at


def measure_stop(simulation):
    """Return how long the service on node1 has until it is gone. Then node2 must take over."""
    node = simulation.nodes["node1"]
    measure_until(simulation, lambda: node.service == "stopping")
    seconds = measure_until(simulation, lambda: node.service != "stopping")
    measure_until(simulation, lambda: simulation.active() == ["node2"], 20)
    return seconds


def ask_for_failback(simulation):
    change_contexts(simulation, order=("node2", "node1", "node3"))


def drain(simulation):
    change_contexts(simulation, drained=("node1",))


def fail_health_check(simulation):
    simulation.unhealthy.update(node1="a check fails")


def drain_unhealthy_node(simulation):
    fail_health_check(simulation)
    drain(simulation)


def shut_down_with_failed_unit(simulation):
    """systemd stops the units at once, and one of them exits with an error."""
    simulation.has_worker = True
    simulation.leave("node1")
    simulation.fail_service("node1")


def lose_systemd(simulation):
    simulation.announced.update(node1=AGENT.SERVICE_UNKNOWN_REASON)


PLANNED_MOVES = {
    "switchover": lambda simulation: change_contexts(simulation, preferred_node="node2"),
    "drain": drain,
    "failback": ask_for_failback,
    "update": lambda simulation: simulation.announced.update(node1="it is next for an update"),
    "shutdown": lambda simulation: simulation.leave("node1"),
    "shutdown with a failed unit": shut_down_with_failed_unit,
}
FAILURES = {
    "server crashes": lambda simulation: simulation.fail_service("node1"),
    "health check fails": fail_health_check,
    "node is unfit": lambda simulation: simulation.unfit.update(node1="it cannot serve"),
    "unhealthy node is drained": drain_unhealthy_node,
    "systemd does not answer": lose_systemd,
}


@pytest.mark.parametrize("move", PLANNED_MOVES)
@pytest.mark.parametrize(("needed_seconds", "given_seconds"), [(55, 55), (NEVER, 60)])
def test_planned_move_gives_service_a_minute_to_stop(move, needed_seconds, given_seconds):
    simulation = start_slow_cluster(needed_seconds)
    PLANNED_MOVES[move](simulation)
    assert measure_stop(simulation) == pytest.approx(given_seconds, abs=0.6)


@pytest.mark.parametrize("failure", FAILURES)
def test_failover_kills_service_after_ten_seconds(failure):
    simulation = start_slow_cluster(NEVER)
    FAILURES[failure](simulation)
    assert measure_stop(simulation) == pytest.approx(10, abs=0.6)


def test_hung_service_is_killed_after_ten_seconds():
    simulation = start_slow_cluster(NEVER, SHOP)
    simulation.set_service_fault(["node1"], "hangs")
    assert measure_stop(simulation) == pytest.approx(10, abs=0.6)


def test_failed_service_that_cannot_be_killed_holds_votes_for_only_ten_seconds(monkeypatch):
    """A process that waits for a hung disk survives SIGKILL."""
    simulation = start_slow_cluster(NEVER)
    node = simulation.nodes["node1"]
    fail_health_check(simulation)
    monkeypatch.setattr(simulation, "_set_service_state_later", lambda *_: None)
    monkeypatch.setattr(simulation, "_kill_service", lambda *_: None)
    measure_until(simulation, lambda: node.service == "stopping")
    assert measure_until(simulation, lambda: not node.state.is_candidate) < 11


@pytest.mark.parametrize("is_moving", [False, True])
def test_lost_quorum_kills_service_within_five_seconds(is_moving):
    simulation = start_slow_cluster(NEVER)
    node = simulation.nodes["node1"]
    if is_moving:
        drain(simulation)
        simulation.run_for(20)
        assert node.service == "stopping"
    simulation.isolate("node1")
    assert measure_until(simulation, lambda: node.service == "stopped") < 5.5
    assert measure_until(simulation, lambda: simulation.active() == ["node2"]) < 13


def test_failback_fits_between_two_runs_of_timer_that_fires_every_minute():
    simulation = start_slow_cluster(2)
    simulation.schedule_job(10, 60, 5)
    simulation.run_for(11)
    ask_for_failback(simulation)
    assert measure_until(simulation, lambda: simulation.active() == ["node2"]) < 20
    simulation.run_for(60)
    assert not simulation.skipped_job_times


@pytest.mark.parametrize("has_fired", [False, True])
def test_failback_with_slow_stop_does_not_cost_run_of_rare_timer(has_fired):
    simulation = start_slow_cluster(55)
    simulation.schedule_job(5 if has_fired else 45, 900, 5)
    simulation.run_for(860 * has_fired)
    ask_for_failback(simulation)
    assert measure_stop(simulation) == pytest.approx(55, abs=0.6)
    assert not simulation.skipped_job_times
