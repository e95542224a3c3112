"""Measure a lab of three real nodes: failover, failback, planned moves, and what it costs.

    python -m tests.lab.measure --crashes 20 --busy 300 --cost
    python -m tests.lab.measure --service --crashes 20 --cuts 10 --hangs 10

Needs root. Every figure comes from the sampler's answers, about ten a second, from `drill`, or from
systemd's own accounting in the nodes. Each is a line of CSV, at once: `tests.docs.figures` collects
those of the documents.
"""

import argparse
import json
import os
import platform
import random
import statistics
import subprocess
import sys
import time
from tempfile import TemporaryDirectory

from rich.console import Console
from rich.table import Table

from tests.lab.sampler import LOAD_BALANCER, longest_gap_seconds, moments_with_two
from tests.lab.support.cluster import BootedLab, busy_cores, lab
from tests.lab.writes import overlaps

DRILL_SECONDS = 180
COST_SECONDS = 140


def returned(cluster, since):
    """Seconds without an active node when node1 takes the role back from node2."""
    cluster.wait("node1 active again", cluster.is_as_it_was)
    back = cluster.first_200("node1", since=since)
    return max(0.0, back - cluster.last_200("node2"))


FAULTS = {
    "the active node crashes": (
        lambda cluster: cluster.off("node1"),
        lambda cluster: cluster.on("node1"),
    ),
    "it is cut off": (lambda cluster: cluster.isolate("node1"), lambda _: lab("heal")),
    "its agent hangs": (
        lambda cluster: cluster.hang("node1"),
        lambda cluster: cluster.thaw("node1"),
    ),
}
"""Each with what repairs it."""
RETURN = "the preferred node returns: no node active"


def failover_and_failback(cluster, into_seconds, kind):
    """Seconds from the last answer of node1 to the next node's first one, the same for clients of
    the load balancer, and without an active node at its return.
    """
    fault, repair = FAULTS[kind]
    while True:
        cluster.settles_on("node1")
        cluster.wait_until(into_seconds)
        if cluster.active() == {"node1"}:  # a busy machine may have cost it the role
            break
    began = time.time()
    fault(cluster)
    cluster.wait("node2 active", lambda: cluster.active() == {"node2"})
    cluster.wait("node2 served", lambda: cluster.served() == "node2")
    ended, first = cluster.last_200("node1"), cluster.first_200("node2", since=began)
    clients = cluster.sampler.samples[LOAD_BALANCER]
    clients_seconds = longest_gap_seconds(clients, began, time.time())
    repair(cluster)
    return first - ended, clients_seconds, returned(cluster, since=first)


def drills(count):
    """So many drills, each of which moves the role and back, beside busy cores."""
    words = [sys.executable, "-m", "deploy", "drill", "--json"]
    with TemporaryDirectory() as folder, busy_cores(count * DRILL_SECONDS):
        for _ in range(count):
            command = [*words, f"--page={folder}/page.html"]
            done = subprocess.run(
                command, stdout=subprocess.PIPE, timeout=DRILL_SECONDS, check=False
            )
            for move in json.loads(done.stdout)["moves"]:
                yield "planned move: changes of the role (number)", len(move["holders"]) - 1
                failed = sum(gap["failed"] for gap in move["clients"])
                yield "planned move: tries of clients that fail (number)", failed
                yield "planned move: clients wait", move["clients_seconds"]
                yield "planned move: no node active", move["nodes_seconds"]


# ---- What it costs

UNITS = ("loader.service", "apache2.service", "init.scope")
"""The last one is systemd itself."""

LOADS_REQUESTS = "import requests, time; print(time.process_time())"


def used_seconds(cluster, name):
    """The CPU time of these units so far."""
    shown = ("systemctl", "show", "--value", "--property=CPUUsageNSec", *UNITS)
    return sum(int(word) / 1e9 for word in cluster.shell(name, *shown).split())


def cost(cluster):
    """The CPU time that each node uses, beside what Python needs to load `requests`."""
    cluster.wait_until(cluster.period_seconds - 1)  # between two runs
    began, before = time.time(), {name: used_seconds(cluster, name) for name in cluster.nodes}
    time.sleep(COST_SECONDS)
    cluster.wait_until(cluster.period_seconds - 1)
    share = 20 / (time.time() - began)
    for name in cluster.nodes:
        used = (used_seconds(cluster, name) - before[name]) * share
        yield f"{'active' if name == 'node1' else 'passive'} node: CPU time in 20 s", used
    for name in 5 * [*cluster.nodes]:
        loaded = cluster.shell(name, "python3", "-c", LOADS_REQUESTS)
        yield "Python loads `requests`: CPU time", float(loaded)


# ---- Busy

BUSY_PROCESSES = "for i in $(seq {}); do setsid sh -c 'while :; do :; done' & done; wait"
LOADS = {
    "20 busy processes with a session each": BUSY_PROCESSES.format(20),
    "120 busy processes with a session each": BUSY_PROCESSES.format(120),
    "a disk that is written all the time": (
        "while :; do dd if=/dev/zero of=/var/tmp/busy bs=1M count=200 conv=fsync status=none; done"
    ),
    "Python's files dropped from memory all the time": (
        "while :; do find /usr/lib/python3* -type f"
        " -exec dd if={} iflag=nocache count=0 status=none ';'; done"
    ),
}
"""The kernel shares processor time by session: the agent gets as much as one of these processes."""


def busy(cluster, seconds):
    """How often the active node loses the role while it has so much to do."""
    for what, script in LOADS.items():
        cluster.settles_on("node1")
        unit = "--unit=busy", f"--property=RuntimeMaxSec={2 * seconds}"
        cluster.shell("node1", "systemd-run", "--quiet", "--collect", *unit, "sh", "-c", script)
        began = time.time()
        time.sleep(seconds)
        yield f"{what}: the role is lost", cluster.roles(began)[:-1].count("node1")
        cluster.shell("node1", "systemctl", "kill", "--signal=KILL", "busy.service")


# ---- All of it


def row(table, what, values, unit=" s"):
    """Median, the value that 95 % keep below, and the greatest of what was measured."""
    if values:
        ordered = sorted(values)
        most = ordered[min(len(ordered) - 1, int(0.95 * len(ordered)))]
        figures = (statistics.median(values), most, ordered[-1])
        table.add_row(what, str(len(values)), *(f"{figure:.2f}{unit}" for figure in figures))


def measure(cluster, asked):
    """All that was asked for, of a lab that is up."""
    draw, period = random.Random(1), cluster.period_seconds
    if asked.cost:  # while no client asks
        yield from cost(cluster)
    cluster.watch()
    cluster.settles_on("node1")
    if asked.busy:
        yield from busy(cluster, asked.busy)
    for kind, count in zip(FAULTS, (asked.crashes, asked.cuts, asked.hangs), strict=True):
        for _ in range(count):
            next_seconds, clients_seconds, nobody_seconds = failover_and_failback(
                cluster, draw.uniform(0, period), kind
            )
            yield f"{kind}: until the next one answers", next_seconds
            yield f"{kind}: clients wait", clients_seconds
            yield RETURN, nobody_seconds
    if asked.drills:
        cluster.wait("node1 served", lambda: cluster.served() == "node1")
        yield from drills(asked.drills)


def arguments():
    """What the command line asks for."""
    parser = argparse.ArgumentParser(description="Measure a lab of three real nodes.")
    parser.add_argument("--crashes", type=int, default=0, help="at random moments")
    parser.add_argument("--cuts", type=int, default=0, help="from the other nodes")
    parser.add_argument("--hangs", type=int, default=0, help="of the agent")
    parser.add_argument("--service", action="store_true", help="that runs with the role")
    parser.add_argument("--drills", type=int, default=0, help="two planned moves each, cores busy")
    parser.add_argument("--busy", type=int, default=0, help="seconds of each load on node1")
    parser.add_argument("--cost", action="store_true", help="CPU of undisturbed nodes")
    return parser.parse_args()


def main():
    """Bring a lab up, measure it, take it down; 1 where two nodes answered 200, or wrote."""
    asked, found = arguments(), {}
    cluster = BootedLab(3, 20, 2, demo=asked.service)
    try:
        cluster.up()
        for what, value in measure(cluster, asked):
            line = f"{what} (with a service)" if asked.service else what
            print(f"{line},{value:.2f}", flush=True)
            found.setdefault(line, []).append(value)
        cluster.stop_watching()
        samples = cluster.sampler.of_nodes()
        doubles = moments_with_two(samples) + overlaps(cluster.writes())
    finally:
        lab("down")
    table = Table("seconds, or times", "values", "median", "95 %", "greatest")
    for what, values in found.items():
        row(table, what, values, unit="")
    console = Console(width=110)
    console.print(
        f"{' '.join(sys.argv[1:])}\n{os.cpu_count()} cores, {platform.system()}"
        f" {platform.release()}, Python {platform.python_version()}. {len(samples)} samples, two"
        f" nodes answered 200 in {len(doubles)} of them."
    )
    console.print(table, *doubles, sep="\n")
    return 1 if doubles else 0


if __name__ == "__main__":
    sys.exit(main())
