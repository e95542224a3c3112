"""Print what simulated clusters end with: a change that keeps all behaviour changes no line of it.

    git worktree add --detach ../before COMMIT
    python tests/protocol/end_states.py ../before > before.txt
    python tests/protocol/end_states.py . > after.txt
    diff before.txt after.txt

Each checkout's agent runs on that checkout's own simulator, with three and with five nodes a seed,
and once more with three nodes and a service. Only stored and wire formats are compared.
The next number that chance would draw is there, too: one draw more, less or elsewhere shows.
"""

import argparse
import dataclasses
import importlib
import json
import sys
from hashlib import sha256

CALM_PERIODS, ROUGH_PERIODS, WELL_PERIODS = 3, 30, 6


def stored_forms_of_d6d4057b(simulation, name):
    """Stand in for `stored_forms`, which that release's simulator lacks. Its names are fixed."""
    known = vars(simulation)
    node = vars(known["nodes"][name])
    format_page = vars(known["agent"])["format_marker"]
    pages = {}
    for peer, marker in node["markers"].items():
        is_page = isinstance(marker, bytes)
        pages[peer] = (
            marker.decode() if is_page else format_page(known["members"][name], marker, {})
        )
    state = node["state"] and json.dumps(vars(node["state"]))
    return state, pages, node["probe"], node["lease_until"]


def end_state(simulator, seed, nodes, hours, stop_seconds):
    """What a cluster of that seed comes to; `hours` at a period of 20 s, else as many periods."""
    conditions = dataclasses.replace(
        simulator.conditions_of(seed), nodes=nodes, stop_seconds=stop_seconds
    )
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
    except (simulator.TwoActive, simulator.NotServed) as error:
        yield error
    yield f"elections {json.dumps(simulation.elections)}"
    yield f"losses {json.dumps(simulation.losses)}"
    yield f"ended at {simulation.now}, next draw {simulation.random.random()}"
    stored_forms = vars(simulator).get("stored_forms", stored_forms_of_d6d4057b)
    for name in simulation.nodes:
        state, *rest = stored_forms(simulation, name)
        text = json.dumps([state and json.loads(state), *rest], sort_keys=True)
        yield f"{name} {sha256(text.encode()).hexdigest()}"


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("checkout")
    parser.add_argument("--seeds", type=int, nargs="+", default=range(1, 51))
    parser.add_argument("--hours", type=float, default=2.0, help="simulated, of each cluster")
    asked = parser.parse_args()
    sys.path.insert(0, asked.checkout)
    simulator = importlib.import_module("tests.protocol.simulate")
    for seed in asked.seeds:
        for nodes, stop_seconds in ((3, 0), (5, 0), (3, 10)):
            service = " and a service" if stop_seconds else ""
            for line in end_state(simulator, seed, nodes, asked.hours, stop_seconds):
                print(f"seed {seed}, {nodes} nodes{service}: {line}", flush=True)


if __name__ == "__main__":
    main()
