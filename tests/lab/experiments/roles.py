"""Move the role repeatedly with various faults, and check that the service never runs twice.

    python -m tests.lab.experiments.roles --changes 12 --seed 1 --results FILE

Needs root. Boots a lab and appends one line of JSON per fault to FILE. Each round has every kind of
fault once, in an order given by the seed. The service takes 3 s to start and 4 s to stop, and node2
has a second unit that ignores SIGTERM. The collector's log provides the evidence.
"""

import argparse
import itertools
import json
import os
import random
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

from rich.console import Console
from rich.table import Table

from agent.config.timing import compute_max_failover_seconds
from deploy.lab import demo, process
from deploy.lab.container import find_init_pid
from deploy.lab.lab_record import require_lab
from deploy.lab.node import get_container
from deploy.operations.lab.up_and_down import handle_termination_signals
from tests.lab.support.cluster import BootedLab, run_cli, run_lab
from tests.lab.support.sampler import describe_double_active
from tests.lab.support.slow_service import (
    RECOVERY_TIMEOUT_SECONDS,
    START_SECONDS,
    install_slow_service,
    wait_for_preferred_writer,
)
from tests.lab.support.tables import add_statistics_row
from tests.lab.support.writes import describe_overlaps, list_active_terms, measure_write_gap

# ---- Faults


def make_shell_action(*command):
    return lambda cluster, name, _: cluster.shell(name, *command)


def keep_killing_agent(cluster, name, _):
    """Kill the agent, and each run that systemd starts in its place."""
    loop = "while :; do systemctl kill --signal=KILL loader.service; sleep 0.05; done"
    bound = "--property=RuntimeMaxSec=120"
    cluster.shell(name, "systemd-run", "--quiet", "--unit=killing", bound, "sh", "-c", loop)


LOAD_SYSTEMD_SCRIPT = """
for _ in 1 2 3 4; do
    systemd-run --quiet --uid=nobody --property=RuntimeMaxSec=120 --slice=lists \\
        sh -c 'while :; do systemctl list-unit-files > /dev/null; done'
done
"""
"""Keeps systemd busy without privileges: each listing costs it half a second."""


def hang_with_busy_systemd(cluster, name, _):
    cluster.shell(name, "sh", "-ec", LOAD_SYSTEMD_SCRIPT)
    cluster.hang(name)


def thaw_with_busy_systemd(cluster, name, _):
    cluster.shell(name, "pkill", "--signal=KILL", "--uid=nobody")  # systemctl would be slow
    cluster.shell(name, "systemctl", "reset-failed")
    cluster.thaw(name)


def hang_with_systemd(cluster, name, _):
    cluster.hang(name)
    os.kill(find_init_pid(get_container(require_lab().get_node(name))), signal.SIGSTOP)


def thaw_with_systemd(cluster, name, _):
    os.kill(find_init_pid(get_container(require_lab().get_node(name))), signal.SIGCONT)
    cluster.thaw(name)


def hang_without_keeper(cluster, name, _):
    cluster.hang(name)
    cluster.shell(name, "systemctl", "kill", "--signal=KILL", "keeper-*")


FILL_RUN_SCRIPT = """
mount -o remount,size=$(($(df --output=used /run | tail -n 1) + 64))k /run
! cat /dev/zero > /run/full
"""
# systemd refuses to reload with less than 16 MB free in /run.
FREE_RUN_SCRIPT = "rm /run/full; mount -o remount,size=20% /run"


def freeze(cluster, name, rng):
    """Freeze the node for less than a lease, which leaves too little time for a clean stop."""
    max_seconds = cluster.timing.lease_seconds
    thaw_at = time.time() + rng.uniform(1, max_seconds)
    process.set_frozen(name, frozen=True)
    try:
        cluster.wait_for("frozen for long enough", lambda: time.time() >= thaw_at, max_seconds + 5)
    finally:
        process.set_frozen(name, frozen=False)


def power_off(cluster, name, _, command="poweroff"):
    """Shut the node down in an orderly way."""
    with suppress(AssertionError):  # the shell may end with the node
        cluster.shell(name, "systemctl", command)
    cluster.wait_for("off", lambda: not process.is_running(name), RECOVERY_TIMEOUT_SECONDS)


def reboot(cluster, name, rng):
    power_off(cluster, name, rng, "reboot")
    cluster.power_on(name)


def switch_over(cluster, name, rng):
    run_cli("switchover", "--to", rng.choice([node for node in cluster.nodes if node != name]))


def do_nothing(_cluster, _name, _):
    """Leave the node to recover by itself."""


def power_on(cluster, name, _):
    cluster.power_on(name)


FAULTS = {
    "crash": (lambda cluster, name, _: cluster.power_off(name), power_on),
    "cut": (lambda cluster, name, _: cluster.isolate(name), lambda *_: run_lab("heal")),
    "hang": (
        lambda cluster, name, _: cluster.hang(name),
        lambda cluster, name, _: cluster.thaw(name),
    ),
    "hang, systemd busy": (hang_with_busy_systemd, thaw_with_busy_systemd),
    "hang, systemd still": (hang_with_systemd, thaw_with_systemd),
    "hang, keeper killed": (
        hang_without_keeper,
        lambda cluster, name, _: cluster.thaw(name),
    ),
    "/run full": (
        make_shell_action("sh", "-c", FILL_RUN_SCRIPT),
        make_shell_action("sh", "-c", FREE_RUN_SCRIPT),
    ),
    "agent killed": (keep_killing_agent, make_shell_action("systemctl", "stop", "killing.service")),
    "agent stopped": (
        make_shell_action("systemctl", "kill", "--signal=STOP", "loader.service"),
        do_nothing,
    ),
    "freeze": (freeze, do_nothing),
    "power off": (power_off, power_on),
    "reboot": (reboot, do_nothing),
    "switch": (switch_over, do_nothing),
    "failed check": (
        make_shell_action("touch", "/run/unhealthy"),
        make_shell_action("rm", "/run/unhealthy"),
    ),
    "failed unit": (
        make_shell_action("systemctl", "kill", "--signal=KILL", demo.DEMO_UNIT_NAME),
        make_shell_action("systemctl", "reset-failed", demo.DEMO_UNIT_NAME),
    ),
}
"""For each kind of fault, the functions that inject it on the active node and repair it."""

FAULTS_THAT_MAY_KEEP_ROLE = {"agent stopped", "freeze"}
"""The next run or the thaw may come before the lease expires."""


def choose_fault(seed, number):
    """Return the kind of the given fault number. Each round is a shuffle of all kinds."""
    round_number, index = divmod(number, len(FAULTS))
    return random.Random(f"{seed} {round_number}").sample([*FAULTS], len(FAULTS))[index]


# ---- Running the experiment


def has_recovered(cluster, kind, victim, term, started_at):
    """Return whether a new term has begun or, if the role may stay, writes have resumed."""
    if kind not in FAULTS_THAT_MAY_KEEP_ROLE:
        return list_active_terms(cluster.read_writes())[-1][1] > term
    writes_now = any(write.accepted for write in cluster.read_writes(time.time() - 1))
    return writes_now and cluster.has_cycled_since(started_at + 1, [victim])


def measure_fault(cluster, kind, rng):
    """Inject and repair one fault on the active node, and return the measurements."""
    victim, term = list_active_terms(cluster.read_writes())[-1]
    inject, repair = FAULTS[kind]
    cluster.wait_for_phase(rng.uniform(0, cluster.period_seconds))
    started_at = time.time()
    inject(cluster, victim, rng)
    cluster.wait_for(
        "recovery",
        lambda: has_recovered(cluster, kind, victim, term, started_at),
        RECOVERY_TIMEOUT_SECONDS,
    )
    repaired = time.time()
    repair(cluster, victim, rng)
    wait_for_preferred_writer(cluster)
    writes = cluster.read_writes()
    bound = compute_max_gap_seconds(cluster)
    later = [write for write in writes if write.term >= term]
    gaps = {
        "gap_seconds": round(measure_write_gap(writes, started_at, repaired), 2),
        "return_gap_seconds": round(measure_write_gap(writes, repaired, time.time()), 2),
    }
    long_gaps = [
        f"{name} {gap:.2f} is over {bound:.2f}" for name, gap in gaps.items() if gap > bound
    ]
    return {
        "kind": kind,
        "victim": victim,
        "began": started_at,
        **gaps,
        "bound_seconds": bound,
        "tenures": list_active_terms(later),
        "refused": sum(not write.accepted for write in later),
        "violations": describe_overlaps(later) + long_gaps,
    }


def compute_max_gap_seconds(cluster):
    """Return the failover time that `plan` prints, plus the service's start time."""
    return compute_max_failover_seconds(cluster.timing) + START_SECONDS


def measure(cluster, changes, seed):
    """Yield the result of one fault after another until the role has moved `changes` times."""
    for number in itertools.count():
        if changes <= 0:
            return
        kind = choose_fault(seed, number)
        rng = random.Random(f"{seed} {number}")
        result = {"seed": seed, "number": number} | measure_fault(cluster, kind, rng)
        yield result
        changes -= len(result["tenures"]) - 1


def print_table(results, bound):
    """Print the gaps in writes for each kind of fault, and return all violations."""
    table = Table("no writes", "times", "median", "95 %", "greatest")
    for kind in FAULTS:
        of_kind = [result for result in results if result["kind"] == kind]
        changes = sum(len(result["tenures"]) - 1 for result in of_kind)
        add_statistics_row(
            table, f"{kind}, {changes} role changes", [result["gap_seconds"] for result in of_kind]
        )
        add_statistics_row(
            table, "  and afterwards", [result["return_gap_seconds"] for result in of_kind]
        )
    violations = [
        f"{result['kind']} {result['seed']}/{result['number']}: {violation}"
        for result in results
        for violation in result["violations"]
    ]
    refused = sum(result["refused"] for result in results)
    Console(width=110).print(
        f"{len(results)} faults; {refused} writes refused. By `plan`,"
        f" and {START_SECONDS} s of start: within {bound:.1f} s.",
        table,
        *(violations or ["No violation."]),
        sep="\n",
    )
    return violations


def parse_arguments():
    parser = argparse.ArgumentParser(description="Change the role of a lab with a service.")
    parser.add_argument("--changes", type=int, default=10, help="of the role, at least")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--results", type=Path, default=Path("roles.jsonl"))
    return parser.parse_args()


def main():
    """Run the experiment in a new lab. Return 1 if there was a violation."""
    args = parse_arguments()
    results = []
    cluster = BootedLab(3, 20, 2, demo=True)
    try:
        with (
            handle_termination_signals(signal.default_int_handler),
            args.results.open("a") as results_file,
        ):
            cluster.boot()
            install_slow_service(cluster, stubborn="node2")
            cluster.start_sampling()
            wait_for_preferred_writer(cluster)
            for result in measure(cluster, args.changes, args.seed):
                results.append(result)
                print(json.dumps(result), file=results_file, flush=True)
                print(json.dumps(result), flush=True)
            cluster.stop_sampling()
    finally:
        run_lab("down")
    double_active = describe_double_active(cluster.sampler.get_node_samples())
    print(*double_active, sep="\n")
    return 1 if print_table(results, compute_max_gap_seconds(cluster)) or double_active else 0


if __name__ == "__main__":
    sys.exit(main())
