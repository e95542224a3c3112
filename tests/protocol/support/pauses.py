"""Simulate a pause of the active VM."""

from dataclasses import replace

from tests.protocol.support.clusters import AGENT, DEFAULT_PACE, start_cluster

PAUSED = replace(DEFAULT_PACE, pause_seconds=5)  # so much is absorbed


def start_at_random_phase(calm, seed, agent=AGENT):
    """A cluster at a random moment of its period."""
    simulation = start_cluster(calm, seed=seed, agent=agent)
    simulation.run_for(simulation.random.uniform(0, calm.period_seconds))
    return simulation


def simulate_pause(calm, seconds, step_after, seed, agent=AGENT):
    """How long two nodes answer 200 after the active one was paused so long.

    `step_after`: so long after the pause the wall clock is stepped; None: never.
    """
    simulation = start_at_random_phase(calm, seed, agent)
    simulation.pause("node1", seconds, step_after)
    simulation.run_for(seconds)
    return simulation.measure_overlap(1.5 * simulation.timing.promise_seconds)
