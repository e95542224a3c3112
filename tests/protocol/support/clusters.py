"""Provide the conditions, parameters and starting point that most simulation tests share."""

import math
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.protocol.simulator.agents import load_agent
from tests.protocol.simulator.conditions import Conditions
from tests.protocol.simulator.simulation import Simulation
from tests.protocol.simulator.units import SHOP_UNITS

AGENT = load_agent()
# Neither of these has slow or lost requests.
ONE_CYCLE_PER_RUN = Conditions(slow_share=0, lost_share=0)
DEFAULT_PACE = replace(ONE_CYCLE_PER_RUN, look_seconds=2)
SHOP = replace(
    DEFAULT_PACE,
    pause_seconds=5,
    stop_seconds=10,
    planned_stop_seconds=60,
    restart_seconds=0.1,
    extra_units=SHOP_UNITS,
)
BOTH_PACES = pytest.mark.parametrize(
    "calm", [DEFAULT_PACE, ONE_CYCLE_PER_RUN], ids=["ten cycles per run", "one cycle per run"]
)


def seeds(quick, total):
    """Parametrize a test with the seeds 1 to `total`. Those above `quick` are marked `long`."""
    params = []
    for seed in range(1, total + 1):
        marks = [pytest.mark.long] if seed > quick else []
        params.append(pytest.param(seed, marks=marks))
    return pytest.mark.parametrize("seed", params)


def patch_clock_and_systemd(monkeypatch, simulation, agents=(AGENT,)):
    """Make these agents use the clock and systemd of the node that is being simulated."""
    clock = SimpleNamespace(**vars(time) | {"time": simulation.wall_seconds})
    for agent in agents:
        monkeypatch.setattr(agent, "time", clock)
        if agent is AGENT:
            monkeypatch.setattr(agent, "run_systemd_command", simulation.ask_systemd)
        else:  # An earlier release keeps its names.
            monkeypatch.setattr(agent, "ask_systemd", simulation.ask_systemd)


def start_cluster(conditions=ONE_CYCLE_PER_RUN, *, seed=1, agent=AGENT, prepare=lambda _: None):
    """Return a cluster with node1 settled as the active node, one second into a period."""
    simulation = Simulation(conditions, seed, agent)
    prepare(simulation)
    timing = simulation.timing
    period = conditions.period_seconds
    settled = timing.promise_seconds + 4 * timing.look_seconds + timing.stop_seconds
    simulation.run_until(max(2, math.ceil(settled / period)) * period + 1)
    assert simulation.active() == ["node1"]
    return simulation
