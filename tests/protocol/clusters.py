"""What the tests of whole clusters begin with."""

import math
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.protocol.simulator.agents import load_agent
from tests.protocol.simulator.conditions import Conditions
from tests.protocol.simulator.simulation import Simulation
from tests.support.patching import ExistingGlobals

AGENT = load_agent()
CALM = Conditions(slow_share=0, lost_share=0)  # a network without faults of its own
OFTEN = replace(CALM, look_seconds=2)  # the default pace; `CALM` has one look a run
EACH_WAY = pytest.mark.parametrize("calm", [OFTEN, CALM], ids=["ten looks a run", "one look a run"])


def seeds(quick, most):
    """So many seeds as parameters: the first ones in every run, the others in the long one."""
    later = (pytest.param(seed, marks=pytest.mark.long) for seed in range(quick + 1, most + 1))
    return pytest.mark.parametrize("seed", [*range(1, quick + 1), *later])


def surround(monkeypatch, made, agents=(AGENT,)):
    """Give these agents the clock and the systemd of the simulated node whose turn it is."""
    clock = SimpleNamespace(**vars(time) | {"time": made.wall_seconds})
    for agent in agents:
        patched = ExistingGlobals(agent, monkeypatch)
        patched.time = clock
        if agent is AGENT:
            patched.run_systemd_command = made.ask_systemd
        else:  # An earlier release keeps its names.
            monkeypatch.setattr(agent, "ask_systemd", made.ask_systemd)


def started(conditions=CALM, *, seed=1, agent=AGENT, prepare=lambda _: None):
    """A cluster in which node1 has been active for a while, a second after a tick."""
    simulation = Simulation(conditions, seed, agent)
    prepare(simulation)
    times, period = simulation.times, conditions.period_seconds
    settled = times.promise_seconds + 4 * times.look_seconds + times.stop_seconds
    simulation.run_until(max(2, math.ceil(settled / period)) * period + 1)
    assert simulation.active() == ["node1"]
    return simulation
