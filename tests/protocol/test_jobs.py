"""A planned move waits for jobs, but never at the cost of an outage. Only a failback has time."""

from dataclasses import replace

import pytest

from tests.protocol.simulator.agents import load_agent
from tests.protocol.simulator.safety import WrongUnits
from tests.protocol.support import clusters
from tests.protocol.support.clusters import AGENT, DEFAULT_PACE, seeds
from tests.protocol.support.mutations import FAILBACK_WAIT
from tests.support.contexts import with_status

SERVICE = replace(
    DEFAULT_PACE, pause_seconds=5, stop_seconds=10, planned_stop_seconds=60, apache_refuses=False
)


def start_cluster(seed=1, agent=AGENT):
    """Return a cluster whose service has a worker, so that it stays up if its server fails."""
    simulation = clusters.start_cluster(SERVICE, seed=seed, agent=agent)
    simulation.has_worker = True
    return simulation


def change_contexts(simulation, **changes):
    for name, context in simulation.contexts.items():
        simulation.contexts[name] = context._replace(**changes)


MOVES = {
    "drain": lambda simulation: change_contexts(simulation, drained=("node1",)),
    "switchover": lambda simulation: change_contexts(simulation, preferred_node="node2"),
    # Like a pending update, this lowers the rank for a reason that is not a fault.
    "update": lambda simulation: simulation.announced.update(node1="it is next for an update"),
}


def ask_for_failback(simulation):
    """Make node2 the first in the order, so that node1 is in the position of a stand-in."""
    change_contexts(simulation, order=("node2", "node1", "node3"))


FAILURES = {
    "server crashes": lambda simulation: simulation.fail_service("node1"),
    "database crashes": lambda simulation: simulation.crash_database("node1"),
    "health check fails": lambda simulation: simulation.unhealthy.update(node1="a check fails"),
    "node is unfit": lambda simulation: simulation.unfit.update(node1="its disk is full"),
}


def measure_seconds_until_move(simulation, limit_seconds):
    started_at = simulation.now
    while simulation.active() == ["node1"] and simulation.now < started_at + limit_seconds:
        simulation.run_for(1)
    return simulation.now - started_at


@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("move", [*MOVES, "failback"])
@seeds(1, 5)
def test_failure_of_active_node_causes_failover_despite_running_timer_job(move, failure, seed):
    """The simulator's liveness check runs throughout, and raises after too long an outage."""
    simulation = start_cluster(seed)
    simulation.repeat_job("node1", 3000)
    MOVES.get(move, ask_for_failback)(simulation)
    simulation.run_for(simulation.random.uniform(20, 60))
    assert simulation.active() == ["node1"]
    FAILURES[failure](simulation)
    simulation.run_for(40)
    assert simulation.active() == ["node2"]
    assert simulation.able_nodes >= {"node2", "node3"}


@pytest.mark.parametrize("move", MOVES)
def test_handover_is_not_blocked_forever_by_repeating_timer_job(move):
    simulation = start_cluster()
    simulation.repeat_job("node1", 100)
    MOVES[move](simulation)
    assert measure_seconds_until_move(simulation, 300) == pytest.approx(100, abs=6)


def test_timer_jobs_keep_running_on_drained_node_if_no_peer_can_take_over():
    simulation = start_cluster()
    simulation.unfit.update(node2="its disk is full", node3="its disk is full")
    simulation.run_for(10)
    simulation.repeat_job("node1", 30)
    MOVES["drain"](simulation)
    simulation.run_for(100)
    node = simulation.nodes["node1"]
    assert simulation.active() == ["node1"]
    assert simulation.now - node.job_started_at == pytest.approx(10, abs=1)


def test_paused_job_timer_resumes_after_handover_is_cancelled():
    simulation = start_cluster()
    node = simulation.nodes["node1"]
    simulation.repeat_job("node1", 1000)
    MOVES["drain"](simulation)
    simulation.run_for(20)
    assert node.job_timer_paused
    change_contexts(simulation, drained=())
    simulation.run_for(40)
    assert not node.job_timer_paused
    assert simulation.active() == ["node1"]


def test_timer_jobs_stay_paused_while_handover_waits_for_disk_flush():
    simulation = start_cluster()
    node = simulation.nodes["node1"]
    context = simulation.contexts["node1"]
    simulation.contexts["node1"] = with_status(context, delays_handover=True)
    simulation.repeat_job("node1", 20)
    MOVES["drain"](simulation)
    simulation.run_for(10)
    started_at = node.state.job_wait.started_at
    simulation.run_for(100)
    assert simulation.active() == ["node1"]
    assert node.job_timer_paused
    assert node.state.job_wait.started_at == started_at


def test_brief_peer_failure_does_not_restart_wait_for_running_job():
    simulation = start_cluster()
    node = simulation.nodes["node1"]
    simulation.repeat_job("node1", 1000)
    MOVES["drain"](simulation)
    simulation.run_for(20)
    started_at = node.state.job_wait.started_at
    simulation.unfit.update(node2="its disk is full", node3="its disk is full")
    simulation.run_for(15)
    simulation.unfit.clear()
    simulation.run_for(40)
    assert node.state.job_wait.started_at == started_at


def fail_back_among_jobs(offset_seconds, agent=AGENT):
    """Fail back while a job of 40 s is due every 90 s. Raise `WrongUnits` if that costs a run."""
    simulation = start_cluster(agent=agent)
    simulation.schedule_job(50, 90, 40)
    simulation.run_for(offset_seconds)
    ask_for_failback(simulation)
    simulation.run_for(120)
    if simulation.skipped_job_times:
        raise WrongUnits(f"no node ran the job at {simulation.skipped_job_times}")
    assert simulation.active() == ["node2"]


@pytest.mark.parametrize("offset_seconds", [10, 25, 45, 47, 49, 51, 70])
def test_failback_costs_no_job_whenever_it_becomes_possible(offset_seconds):
    fail_back_among_jobs(offset_seconds)


@pytest.mark.parametrize("bug", FAILBACK_WAIT)
def test_simulation_notices_failback_that_costs_job(bug):
    with pytest.raises(WrongUnits):
        fail_back_among_jobs(45, load_agent(FAILBACK_WAIT[bug]))


@pytest.mark.parametrize("move", MOVES)
def test_failback_waits_without_limit_until_requested_move_replaces_it(move, monkeypatch):
    monkeypatch.setattr(AGENT, "MAX_JOB_WAIT_SECONDS", 60)
    simulation = start_cluster()
    simulation.repeat_job("node1", 50)
    ask_for_failback(simulation)
    simulation.run_for(110)
    assert simulation.active() == ["node1"]
    assert not simulation.nodes["node1"].job_timer_paused
    MOVES[move](simulation)
    assert measure_seconds_until_move(simulation, 100) == pytest.approx(40, abs=6)


@pytest.mark.parametrize("move", MOVES)
@pytest.mark.parametrize("due_seconds", [1.5, 2.5, 3.1, 3.5])
def test_requested_move_does_not_cut_off_job_that_starts_at_the_last_moment(move, due_seconds):
    simulation = start_cluster()
    simulation.schedule_job(40 + due_seconds, 1000, 30)
    simulation.run_for(40)
    MOVES[move](simulation)
    seconds = measure_seconds_until_move(simulation, 60)
    simulation.run_for(10)
    assert simulation.active() == ["node2"]
    assert simulation.skipped_job_times or seconds > 30
