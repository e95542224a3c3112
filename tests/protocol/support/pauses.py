"""Simulate a pause of the active VM."""

from dataclasses import replace

from tests.protocol.support.clusters import AGENT, DEFAULT_PACE, start_cluster

PAUSED = replace(DEFAULT_PACE, pause_seconds=5)


def start_at_random_phase(calm, seed, agent=AGENT):
    """Return a settled cluster at a random point in its period."""
    simulation = start_cluster(calm, seed=seed, agent=agent)
    simulation.run_for(simulation.random.uniform(0, calm.period_seconds))
    return simulation


def simulate_pause(calm, seconds, step_after, seed, agent=AGENT):
    """Pause the active node for `seconds`, and return for how long two nodes answer the probe.

    The wall clock is corrected `step_after` seconds after the pause, or never if that is None.
    """
    simulation = start_at_random_phase(calm, seed, agent)
    simulation.pause("node1", seconds, step_after)
    simulation.run_for(seconds)
    return simulation.measure_overlap(1.5 * simulation.timing.promise_seconds)
