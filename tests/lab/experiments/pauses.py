"""Pause the active node, a virtual machine, repeatedly, and check for two active nodes.

    python -m tests.lab.experiments.pauses --seconds 3 5 8 --phases 10 --step-clock-after 0 1 never

Needs root and QEMU. node1 is paused at random phases of its period, and its wall clock is corrected
the given number of seconds after it resumes. The seed is printed.
"""

import argparse
import os
import platform
import random
import sys
import time
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import takewhile

from rich.console import Console
from rich.table import Table

from tests.lab.support.cluster import BootedLab, run_lab
from tests.lab.support.sampler import Sampler, find_concurrent_responses, measure_probe_gap

NEVER = "never"


@dataclass(frozen=True)
class PauseResult:
    """What clients saw during one pause. Times are in seconds."""

    phase: float  # where in the paused node's period the pause began
    overlap: float  # from resuming until its last 200 response while another node was active
    still_active: float  # from resuming until the end of its first run of 200 responses
    gap: float  # the longest time without an active node
    other_responses: int  # the number of 200 responses from other nodes


@contextmanager
def sample_rapidly(cluster):
    """Yield a sampler that polls the nodes every 10 ms."""
    sampler = Sampler(cluster.nodes, interval_seconds=0.01, port=cluster.port)
    sampler.start()
    try:
        yield sampler
    finally:
        sampler.stop()


def measure_pause(cluster, phase_seconds, seconds, step):
    """Pause the active node1, and watch the cluster until it has settled again.

    The pause begins one cycle after `phase_seconds` into a period of node1's own clock.
    """
    options = [] if step == NEVER else ["--step-clock-after", step]
    cluster.wait_until_settled("node1")
    node_time = float(cluster.shell("node1", "date", "+%s.%N"))  # read late in a slow call
    behind_seconds = time.time() - node_time
    cluster.wait_for_phase((phase_seconds + behind_seconds) % cluster.period_seconds)
    cluster.wait_until_settled("node1")  # It may have lost the role meanwhile.
    with sample_rapidly(cluster) as sampler:
        started_at, resumed_at = cluster.pause("node1", seconds, *options)
        settled_by = time.time() + 3 * cluster.look_seconds
        cluster.wait_for("three more cycles", lambda: time.time() > settled_by)
        cluster.wait_until_settled("node1")
    samples = sampler.get_node_samples()
    overlaps = [sample.ended_at - resumed_at for sample, *_ in find_concurrent_responses(samples)]
    responses = (
        s for s in sampler.samples["node1"] if s.ended_at > resumed_at and s.status is not None
    )
    first_run = list(takewhile(lambda sample: sample.status == 200, responses))
    return PauseResult(
        phase=(started_at - behind_seconds) % cluster.period_seconds,
        overlap=max(overlaps, default=0.0),
        still_active=max((sample.ended_at - resumed_at for sample in first_run), default=0.0),
        gap=measure_probe_gap(samples, started_at, time.time()),
        other_responses=sum(s.target != "node1" and s.status == 200 for s in samples),
    )


def measure(cluster, args, table):
    """Add a row per pause length and clock step. Return whether two nodes were ever active."""
    rng = random.Random(args.seed)
    saw_two_active = False
    for seconds in args.seconds:
        for step in args.step_clock_after:
            phases = [rng.uniform(0, cluster.period_seconds) for _ in range(args.phases)]
            results = [measure_pause(cluster, phase, seconds, step) for phase in phases]
            overlapping = [pause for pause in results if pause.overlap]
            saw_two_active = saw_two_active or bool(overlapping)
            look = cluster.look_seconds
            period = cluster.period_seconds
            longest = [0.0, 0.0]  # within a run, and at the boundary between runs
            for pause in overlapping:
                between = not look < pause.phase < period - look
                longest[between] = max(longest[between], pause.overlap)
            gap = max(pause.gap for pause in results)
            row = (f"{seconds:g} s", step, str(len(results)), str(len(overlapping)))
            table.add_row(*row, *(f"{value:.2f} s" for value in (*longest, gap)))
            print(
                *row, *(f"{pause.phase:.1f}: {pause.overlap:.2f}" for pause in results), flush=True
            )
    return saw_two_active


def parse_arguments():
    parser = argparse.ArgumentParser(description="Pause the active node of a lab.")
    parser.add_argument("--seconds", type=float, nargs="+", default=[3, 5, 8, 15, 30])
    parser.add_argument("--phases", type=int, default=10)
    parser.add_argument("--step-clock-after", nargs="+", default=["0", "1", NEVER])
    parser.add_argument("--seed", type=int, default=1)
    return parser.parse_args()


def main():
    """Run the experiment in a new lab. Return 1 if two nodes were active at once."""
    args = parse_arguments()
    cluster = BootedLab(3, 20, 2, machines=("node1",))
    names = ("pause", "clock set after", "times", "two active in", "for at most")
    table = Table(*names, "between two runs", "nobody for")
    try:
        cluster.boot()
        cluster.start_sampling()
        saw_two_active = measure(cluster, args, table)
        cluster.stop_sampling()
    finally:
        run_lab("down")
    console = Console(width=110)
    console.print(
        f"{' '.join(sys.argv[1:])}\n{os.cpu_count()} cores, {platform.system()}"
        f" {platform.release()}, Python {platform.python_version()}, seed {args.seed}."
    )
    console.print(table)
    return 1 if saw_two_active else 0


if __name__ == "__main__":
    sys.exit(main())
