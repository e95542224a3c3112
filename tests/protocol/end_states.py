"""Print the end states of simulated clusters, to show that a refactoring changes no behaviour.

    git worktree add --detach ../before COMMIT
    python tests/protocol/end_states.py ../before > before.txt
    python tests/protocol/end_states.py . > after.txt
    diff before.txt after.txt

Each checkout's agent runs on that checkout's own simulator. Every seed is simulated with three
nodes, with five nodes, and with three nodes and a service. Only stored and wire formats are
compared. The output includes the next random number, which reveals any added or removed draw.
"""

import argparse
import dataclasses
import importlib
import json
import sys
from hashlib import sha256

STARTUP_PERIODS = 3
FAULT_PERIODS = 30
RECOVERY_PERIODS = 6


def stored_forms_of_d6d4057b(simulation, name):
    """Replace `stored_forms`, which the simulator of that release lacks."""
    attributes = vars(simulation)
    node = vars(attributes["nodes"][name])
    format_page = vars(attributes["agent"])["format_marker"]
    pages = {}
    for peer, marker in node["markers"].items():
        is_page = isinstance(marker, bytes)
        pages[peer] = (
            marker.decode() if is_page else format_page(attributes["members"][name], marker, {})
        )
    state = node["state"] and json.dumps(vars(node["state"]))
    return state, pages, node["probe"], node["lease_until"]


def describe_end_state(simulator, seed, nodes, hours, stop_seconds):
    """Simulate one cluster and yield the lines that describe its end state.

    `hours` applies to a period of 20 s. Other paces run for the same number of periods.
    """
    conditions = dataclasses.replace(
        simulator.conditions_of(seed), nodes=nodes, stop_seconds=stop_seconds
    )
    period = conditions.period_seconds
    simulation = simulator.Simulation(conditions, seed, simulator.load_agent())
    faults = simulator.Faults(simulation, every_seconds=1.25 * period)
    try:
        simulation.run_for(STARTUP_PERIODS * period)
        while simulation.now < hours * 180 * period:
            faults.start()
            simulation.run_for(FAULT_PERIODS * period)
            faults.stop()
            simulation.run_for(RECOVERY_PERIODS * period)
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
    parser.add_argument("--hours", type=float, default=2.0, help="simulated time per cluster")
    args = parser.parse_args()
    sys.path.insert(0, args.checkout)
    simulator = importlib.import_module("tests.protocol.simulate")
    for seed in args.seeds:
        for nodes, stop_seconds in ((3, 0), (5, 0), (3, 10)):
            service = " and a service" if stop_seconds else ""
            for line in describe_end_state(simulator, seed, nodes, args.hours, stop_seconds):
                print(f"seed {seed}, {nodes} nodes{service}: {line}", flush=True)


if __name__ == "__main__":
    main()
