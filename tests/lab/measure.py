"""Measure failover, failback and CPU use in a lab of three nodes.

    python -m tests.lab.measure --crashes 20 --busy 300 --cost
    python -m tests.lab.measure --service --crashes 20 --cuts 10 --hangs 10

Needs root. The figures come from the sampler (about ten samples a second) or from
systemd's accounting. Each is printed at once as a line of CSV, which `tests.docs.figures` collects
for the manual.
"""

import argparse
import os
import platform
import random
import sys
import time

from rich.console import Console
from rich.table import Table

from tests.lab.support.cluster import BootedLab, run_lab
from tests.lab.support.sampler import LOAD_BALANCER, describe_double_active, measure_probe_gap
from tests.lab.support.tables import add_statistics_row
from tests.lab.support.writes import describe_overlaps

COST_SECONDS = 140


def measure_failback(cluster, since):
    """Wait until node1 has taken the role back from node2, which served clients at `since`.

    Return the seconds without an active node, and the seconds without an answer for clients.
    """
    cluster.wait_for("node1 active again", cluster.try_fail_back)
    cluster.wait_for("node1 served", lambda: cluster.get_served_node() == "node1")
    back = cluster.find_first_active_time("node1", since=since)
    clients_seconds = measure_probe_gap(cluster.sampler.samples[LOAD_BALANCER], since, time.time())
    return max(0.0, back - cluster.find_last_active_time("node2")), clients_seconds


FAULTS = {
    "Crash of the active node": (
        lambda cluster: cluster.power_off("node1"),
        lambda cluster: cluster.power_on("node1"),
    ),
    "Network partition of the active node": (
        lambda cluster: cluster.isolate("node1"),
        lambda _: run_lab("heal"),
    ),
    "Hung agent on the active node": (
        lambda cluster: cluster.hang("node1"),
        lambda cluster: cluster.thaw("node1"),
    ),
}
"""For each fault, the functions that inject and repair it. The keys are labels in the CSV."""
FAILBACK_LABEL = "Failback to the preferred node: time without an active node"


def measure_fault(cluster, phase_seconds, kind):
    """Inject a fault on node1, repair it, and return four durations in seconds.

    They are the gap between node1's last and node2's first 200 response, the gap that clients of
    the load balancer see, and the same two gaps during the failback.
    """
    fault, repair = FAULTS[kind]
    while True:
        cluster.wait_until_settled("node1")
        cluster.wait_for_phase(phase_seconds)
        if cluster.get_active_nodes() == {"node1"}:  # On a busy host it may have lost the role.
            break
    started_at = time.time()
    fault(cluster)
    cluster.wait_for("node2 active", lambda: cluster.get_active_nodes() == {"node2"})
    cluster.wait_for("node2 served", lambda: cluster.get_served_node() == "node2")
    ended = cluster.find_last_active_time("node1")
    first = cluster.find_first_active_time("node2", since=started_at)
    clients = cluster.sampler.samples[LOAD_BALANCER]
    clients_seconds = measure_probe_gap(clients, started_at, time.time())
    # A planned move begins with a load balancer that sends all clients to the active node.
    cluster.wait_until_settled("node2")
    repaired_at = time.time()
    repair(cluster)
    return first - ended, clients_seconds, *measure_failback(cluster, since=repaired_at)


# ---- CPU use

UNITS = ("loader.service", "apache2@bootstrap.service", "init.scope")
"""The units whose CPU time counts. init.scope is systemd itself."""

IMPORT_REQUESTS_SCRIPT = "import requests, time; print(time.process_time())"


def read_cpu_seconds(cluster, name):
    """Return the CPU time that `UNITS` have used on a node so far."""
    command = ("systemctl", "show", "--value", "--property=CPUUsageNSec", *UNITS)
    return sum(int(arg) / 1e9 for arg in cluster.shell(name, *command).split())


def measure_cpu_use(cluster):
    """Yield each node's CPU time and, for comparison, the time to import `requests`."""
    cluster.wait_for_phase(cluster.period_seconds - 1)  # between two runs
    started_at = time.time()
    before = {name: read_cpu_seconds(cluster, name) for name in cluster.nodes}
    time.sleep(COST_SECONDS)
    cluster.wait_for_phase(cluster.period_seconds - 1)
    share = 20 / (time.time() - started_at)
    for name in cluster.nodes:
        used = (read_cpu_seconds(cluster, name) - before[name]) * share
        yield f"{'Active' if name == 'node1' else 'Passive'} node: CPU time in 20 s", used
    for name in 5 * [*cluster.nodes]:
        loaded = cluster.shell(name, "python3", "-c", IMPORT_REQUESTS_SCRIPT)
        yield "Python loads `requests`: CPU time", float(loaded)


# ---- Behaviour under load

BUSY_PROCESSES = "for i in $(seq {}); do setsid sh -c 'while :; do :; done' & done; wait"
LOADS = {
    "20 busy processes in separate sessions": BUSY_PROCESSES.format(20),
    "120 busy processes in separate sessions": BUSY_PROCESSES.format(120),
    "Continuous writes to the disk": (
        "while :; do dd if=/dev/zero of=/var/tmp/busy bs=1M count=200 conv=fsync status=none; done"
    ),
    "Continuous eviction of Python's files from memory": (
        "while :; do find /usr/lib/python3* -type f"
        " -exec dd if={} iflag=nocache count=0 status=none ';'; done"
    ),
}
"""Scripts that load a node. A busy process with its own session gets as much CPU as the agent."""


def measure_under_load(cluster, seconds):
    """Yield how often the active node loses the role under each load."""
    for label, script in LOADS.items():
        cluster.wait_until_settled("node1")
        unit = "--unit=busy", f"--property=RuntimeMaxSec={2 * seconds}"
        cluster.shell("node1", "systemd-run", "--quiet", "--collect", *unit, "sh", "-c", script)
        started_at = time.time()
        time.sleep(seconds)
        yield (
            f"{label}: losses of the active role",
            cluster.list_role_holders(started_at)[:-1].count("node1"),
        )
        cluster.shell("node1", "systemctl", "kill", "--signal=KILL", "busy.service")


# ---- Command line


def measure(cluster, args):
    """Yield a label and a value for each requested measurement."""
    rng = random.Random(1)
    period = cluster.period_seconds
    if args.cost:  # while no client asks
        yield from measure_cpu_use(cluster)
    cluster.start_sampling()
    cluster.wait_until_settled("node1")
    if args.busy:
        yield from measure_under_load(cluster, args.busy)
    for kind, count in zip(FAULTS, (args.crashes, args.cuts, args.hangs), strict=True):
        for _ in range(count):
            failover_seconds, clients_seconds, failback_seconds, move_seconds = measure_fault(
                cluster, rng.uniform(0, period), kind
            )
            yield f"{kind}: time until another node is active", failover_seconds
            yield f"{kind}: downtime for clients", clients_seconds
            yield FAILBACK_LABEL, failback_seconds
            yield "Planned move: downtime for clients", move_seconds


def parse_arguments():
    parser = argparse.ArgumentParser(description="Measure a lab of three real nodes.")
    parser.add_argument(
        "--crashes", type=int, default=0, help="number of crashes of the active node"
    )
    parser.add_argument("--cuts", type=int, default=0, help="number of network partitions")
    parser.add_argument("--hangs", type=int, default=0, help="number of hangs of the agent")
    parser.add_argument("--service", action="store_true", help="run the demo service")
    parser.add_argument("--busy", type=int, default=0, help="seconds of each load on node1")
    parser.add_argument("--cost", action="store_true", help="measure the CPU time of idle nodes")
    return parser.parse_args()


def main():
    """Run the measurements in a new lab. Return 1 if two nodes were active or wrote at once."""
    args = parse_arguments()
    results = {}
    cluster = BootedLab(3, 20, 2, demo=args.service)
    try:
        cluster.boot()
        for label, value in measure(cluster, args):
            line = f"{label} (with a service)" if args.service else label
            print(f"{line},{value:.2f}", flush=True)
            results.setdefault(line, []).append(value)
        cluster.stop_sampling()
        samples = cluster.sampler.get_node_samples()
        violations = describe_double_active(samples) + describe_overlaps(cluster.read_writes())
    finally:
        run_lab("down")
    table = Table("seconds, or times", "values", "median", "95 %", "greatest")
    for label, values in results.items():
        add_statistics_row(table, label, values, unit="")
    console = Console(width=110)
    console.print(
        f"{' '.join(sys.argv[1:])}\n{os.cpu_count()} cores, {platform.system()}"
        f" {platform.release()}, Python {platform.python_version()}. {len(samples)} samples, two"
        f" nodes answered 200 in {len(violations)} of them."
    )
    console.print(table, *violations, sep="\n")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
