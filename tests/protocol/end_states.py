"""Print what simulated clusters end with: a change that keeps all behaviour changes no line of it.

    git worktree add --detach ../before COMMIT
    python tests/protocol/end_states.py ../before > before.txt
    python tests/protocol/end_states.py . > after.txt
    diff before.txt after.txt

Each checkout's agent runs on that checkout's own simulator, with three and with five nodes a seed.
The next number that chance would draw is there, too: one draw more, less or elsewhere shows.
"""

import argparse
import dataclasses
import importlib
import sys
from collections.abc import Mapping
from hashlib import sha256

CALM_PERIODS, ROUGH_PERIODS, WELL_PERIODS = 3, 30, 6


def plain(value):
    """Values alone, in their order: what a class or a field is called makes no difference."""
    if dataclasses.is_dataclass(value):
        return plain([*vars(value).values()])
    if isinstance(value, Mapping):
        return [[key, plain(value[key])] for key in sorted(value)]
    if isinstance(value, (list, tuple, set, frozenset)):
        ordered = sorted(value) if isinstance(value, (set, frozenset)) else value
        return [plain(each) for each in ordered]
    return value


def end_state(simulator, seed, nodes, hours):
    """What a cluster of that seed comes to; `hours` at a period of 20 s, else as many periods."""
    conditions = dataclasses.replace(simulator.conditions_of(seed), nodes=nodes)
    period = conditions.period_seconds
    simulation = simulator.Simulation(conditions, seed, simulator.load_agent())
    faults = simulator.Faults(simulation, every_seconds=1.25 * period)
    try:
        simulation.run_for(CALM_PERIODS * period)
        while simulation.now < hours * 180 * period:
            faults.start()
            simulation.run_for(ROUGH_PERIODS * period)
            faults.stop()
            simulation.run_for(WELL_PERIODS * period)
    except simulator.TwoActive as error:
        yield error
    yield f"elections {plain(simulation.elections)}"
    yield f"losses {plain(simulation.losses)}"
    yield f"ended at {simulation.now}, next draw {simulation.random.random()}"
    for name, node in simulation.nodes.items():
        kept = plain([node.state, node.markers, node.probe, node.lease_until])
        yield f"{name} {sha256(repr(kept).encode()).hexdigest()}"


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("checkout")
    parser.add_argument("--seeds", type=int, nargs="+", default=range(1, 51))
    parser.add_argument("--hours", type=float, default=2.0, help="simulated, of each cluster")
    asked = parser.parse_args()
    sys.path.insert(0, asked.checkout)
    simulator = importlib.import_module("tests.protocol.simulate")
    for seed in asked.seeds:
        for nodes in (3, 5):
            for line in end_state(simulator, seed, nodes, asked.hours):
                print(f"seed {seed}, {nodes} nodes: {line}", flush=True)


if __name__ == "__main__":
    main()
