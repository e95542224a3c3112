"""Change the role of a lab with a service again and again: do two nodes ever run it at once?

    python -m tests.lab.experiments.roles --changes 12 --seed 1 --results FILE

Needs root. Each call boots a lab, and adds a line of JSON to FILE for each fault. Kinds come in
rounds, in an order that the seed says. The service takes 3 s to start, and goes on
for 4 s when it is to stop; node2 has one more, which ignores SIGTERM. The collector's file tells.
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
from deploy.cluster.setup_files import SETUP_DIR
from deploy.lab import COLLECTOR_IP, collector, demo, process
from deploy.lab.container import find_init_pid
from deploy.lab.node import get_container
from deploy.lab.state import require_lab
from deploy.operations.lab import handle_termination_signals
from tests.lab.measure import row
from tests.lab.sampler import moments_with_two
from tests.lab.support.cluster import BootedLab, lab, verb
from tests.lab.writes import longest_silence_seconds, overlaps, tenures

START_SECONDS = 3
STOP_SECONDS = 4
SLOW = f"""\
[Service]
ExecStartPre=/bin/sleep {START_SECONDS}
ExecStop=/bin/sleep {STOP_SECONDS}
"""
STUBBORN = f"""\
[Unit]
PartOf=active.target
[Service]
Type=notify
ExecStartPre=/bin/sleep {START_SECONDS}
ExecStart=/bin/sh -c 'trap "" TERM; exec /usr/bin/python3 {SETUP_DIR}/{demo.WRITER_PATH.name} \
    {COLLECTOR_IP} {collector.COLLECTOR_PORT}'
[Install]
WantedBy=active.target
"""
WILLING = """\
[Unit]
PartOf=active.target
[Service]
ExecStart=/bin/sleep infinity
[Install]
WantedBy=active.target
"""
"""The other nodes' unit of that name: one that lacks it would come last."""

CHECK = '#!/bin/sh\n[ ! -e /run/ails ] || { echo "it ails"; exit 1; }\n'
PATIENCE_SECONDS = 150
"""A node boots, holds its vote, is well again, and gets the role back."""


def make_slow(cluster, stubborn):
    """Give the nodes the service that is slow, and the check that can fail; one a stubborn one."""
    for name in cluster.nodes:
        root = cluster.root(name)
        units = root / "etc/systemd/system"
        (units / f"{demo.DEMO_UNIT_NAME}.d").mkdir(exist_ok=True)
        (units / f"{demo.DEMO_UNIT_NAME}.d/slow.conf").write_text(SLOW)
        check = root / "etc/bootstrap/health.d/well"
        check.parent.mkdir(exist_ok=True)
        check.write_text(CHECK)
        check.chmod(0o755)
        (units / "stubborn.service").write_text(STUBBORN if name == stubborn else WILLING)
        cluster.shell(name, "systemctl", "enable", "stubborn.service")
        cluster.shell(name, "systemctl", "daemon-reload")


# ---- Faults


def shelled(*command):
    return lambda cluster, name, _: cluster.shell(name, *command)


def kill_for_good(cluster, name, _):
    """Kill the agent, and each run that systemd starts in its place."""
    loop = "while :; do systemctl kill --signal=KILL loader.service; sleep 0.05; done"
    bound = "--property=RuntimeMaxSec=120"
    cluster.shell(name, "systemd-run", "--quiet", "--unit=killing", bound, "sh", "-c", loop)


LISTS = """
for _ in 1 2 3 4; do
    systemd-run --quiet --uid=nobody --property=RuntimeMaxSec=120 --slice=lists \\
        sh -c 'while :; do systemctl list-unit-files > /dev/null; done'
done
"""
"""What any user may do: each list costs systemd half a second."""


def hang_with_a_busy_systemd(cluster, name, _):
    cluster.shell(name, "sh", "-ec", LISTS)
    cluster.hang(name)


def thaw_what_was_busy(cluster, name, _):
    cluster.shell(name, "pkill", "--signal=KILL", "--uid=nobody")  # asking systemd takes minutes
    cluster.shell(name, "systemctl", "reset-failed")
    cluster.thaw(name)


def hang_with_systemd(cluster, name, _):
    cluster.hang(name)
    os.kill(find_init_pid(get_container(require_lab().get_node(name))), signal.SIGSTOP)


def thaw_with_systemd(cluster, name, _):
    os.kill(find_init_pid(get_container(require_lab().get_node(name))), signal.SIGCONT)
    cluster.thaw(name)


def hang_without_a_keeper(cluster, name, _):
    cluster.hang(name)
    cluster.shell(name, "systemctl", "kill", "--signal=KILL", "keeper-*")


FILL = """
mount -o remount,size=$(($(df --output=used /run | tail -n 1) + 64))k /run
! cat /dev/zero > /run/full
"""
EMPTY = "rm /run/full; mount -o remount,size=20% /run"  # systemd reloads nothing without 16 MB


def freeze(cluster, name, draw):
    """For less than a lease: the fence comes late, and kills what no time is left to stop."""
    most = cluster.times.lease_seconds
    thaw = time.time() + draw.uniform(1, most)
    process.set_frozen(name, frozen=True)
    try:
        cluster.wait("frozen for long enough", lambda: time.time() >= thaw, most + 5)
    finally:
        process.set_frozen(name, frozen=False)


def power_off(cluster, name, _, how="poweroff"):
    """As an administrator does: what runs is stopped first."""
    with suppress(AssertionError):  # the shell may end with the node
        cluster.shell(name, "systemctl", how)
    cluster.wait("off", lambda: not process.is_running(name), PATIENCE_SECONDS)


def reboot(cluster, name, draw):
    power_off(cluster, name, draw, "reboot")
    cluster.on(name)


def switch(cluster, name, draw):
    verb("switchover", "--to", draw.choice([node for node in cluster.nodes if node != name]))


def nothing(_cluster, _name, _):
    """It is well again by itself."""


def power_on(cluster, name, _):
    cluster.on(name)


FAULTS = {
    "crash": (lambda cluster, name, _: cluster.off(name), power_on),
    "cut": (lambda cluster, name, _: cluster.isolate(name), lambda *_: lab("heal")),
    "hang": (
        lambda cluster, name, _: cluster.hang(name),
        lambda cluster, name, _: cluster.thaw(name),
    ),
    "hang, systemd busy": (hang_with_a_busy_systemd, thaw_what_was_busy),
    "hang, systemd still": (hang_with_systemd, thaw_with_systemd),
    "hang, keeper killed": (
        hang_without_a_keeper,
        lambda cluster, name, _: cluster.thaw(name),
    ),
    "/run full": (shelled("sh", "-c", FILL), shelled("sh", "-c", EMPTY)),
    "agent killed": (kill_for_good, shelled("systemctl", "stop", "killing.service")),
    "agent stopped": (shelled("systemctl", "kill", "--signal=STOP", "loader.service"), nothing),
    "freeze": (freeze, nothing),
    "power off": (power_off, power_on),
    "reboot": (reboot, nothing),
    "switch": (switch, nothing),
    "failed check": (shelled("touch", "/run/ails"), shelled("rm", "/run/ails")),
    "failed unit": (
        shelled("systemctl", "kill", "--signal=KILL", demo.DEMO_UNIT_NAME),
        shelled("systemctl", "reset-failed", demo.DEMO_UNIT_NAME),
    ),
}
"""Kind -> what causes it on the node that has the role, and what repairs it."""

STAYS = {"agent stopped", "freeze"}
"""With these the role may stay where it is: the next run, or a thaw, may come in time."""


def kind_of(seed, number):
    """The kind of the number-th fault: each comes once in a round, in an order that is drawn."""
    turn, place = divmod(number, len(FAULTS))
    return random.Random(f"{seed} {turn}").sample([*FAULTS], len(FAULTS))[place]


# ---- One after the other


def is_over(cluster, kind, victim, term, began):
    """Whether another tenure has begun; or, where the role may stay, somebody writes again."""
    if kind not in STAYS:
        return tenures(cluster.writes())[-1][1] > term
    writes_now = any(write.accepted for write in cluster.writes(time.time() - 1))
    return writes_now and cluster.has_looked_since(began + 1, [victim])


def settle(cluster):
    """Wait until the preferred node has the role, for four seconds, and its writes arrive."""
    wishes = [cluster.status(name).get("prefer") for name in cluster.nodes]
    preferred = next(filter(None, wishes), next(iter(cluster.nodes)))
    if preferred == "node1":
        cluster.wait("as it was", cluster.is_as_it_was, PATIENCE_SECONDS)
    cluster.settles_on(preferred)
    settled = time.time()
    writes = lambda: {write.node for write in cluster.writes(settled)} == {preferred}  # noqa: E731
    cluster.wait(f"written by {preferred}", writes)


def fault(cluster, kind, draw):
    """One fault of the node that has the role, until all is settled again: what it brought."""
    victim, term = tenures(cluster.writes())[-1]
    cause, repair = FAULTS[kind]
    cluster.wait_until(draw.uniform(0, cluster.period_seconds))
    began = time.time()
    cause(cluster, victim, draw)
    over = lambda: is_over(cluster, kind, victim, term, began)  # noqa: E731
    cluster.wait("over", over, PATIENCE_SECONDS)
    repaired = time.time()
    repair(cluster, victim, draw)
    settle(cluster)
    writes, bound = cluster.writes(), bound_seconds(cluster)
    later = [write for write in writes if write.term >= term]
    gaps = {
        "gap_seconds": round(longest_silence_seconds(writes, began, repaired), 2),
        "return_gap_seconds": round(longest_silence_seconds(writes, repaired, time.time()), 2),
    }
    long = [f"{name} {gap:.2f} is over {bound:.2f}" for name, gap in gaps.items() if gap > bound]
    return {
        **{"kind": kind, "victim": victim, "began": began, **gaps, "bound_seconds": bound},
        "tenures": tenures(later),
        "refused": sum(not write.accepted for write in later),
        "violations": overlaps(later) + long,
    }


def bound_seconds(cluster):
    """As `plan` prints it, and then the service starts."""
    return compute_max_failover_seconds(cluster.times) + START_SECONDS


def measure(cluster, changes, seed):
    """What each fault brought, until the role has changed so often."""
    for number in itertools.count():
        if changes <= 0:
            return
        kind, draw = kind_of(seed, number), random.Random(f"{seed} {number}")
        found = {"seed": seed, "number": number} | fault(cluster, kind, draw)
        yield found
        changes -= len(found["tenures"]) - 1


def print_table(found, bound):
    """How long nobody wrote, for each kind; gives all violations."""
    table = Table("no writes", "times", "median", "95 %", "greatest")
    for kind in FAULTS:
        of_kind = [each for each in found if each["kind"] == kind]
        changes = sum(len(each["tenures"]) - 1 for each in of_kind)
        row(table, f"{kind}, {changes} role changes", [each["gap_seconds"] for each in of_kind])
        row(table, "  and afterwards", [each["return_gap_seconds"] for each in of_kind])
    violations = [
        f"{e['kind']} {e['seed']}/{e['number']}: {w}" for e in found for w in e["violations"]
    ]
    Console(width=110).print(
        f"{len(found)} faults; {sum(each['refused'] for each in found)} writes refused. By `plan`,"
        f" and {START_SECONDS} s of start: within {bound:.1f} s.",
        table,
        *(violations or ["No violation."]),
        sep="\n",
    )
    return violations


def arguments():
    """What the command line asks for."""
    parser = argparse.ArgumentParser(description="Change the role of a lab with a service.")
    parser.add_argument("--changes", type=int, default=10, help="of the role, at least")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--results", type=Path, default=Path("roles.jsonl"))
    return parser.parse_args()


def main():
    """Bring a lab up, change its role, take it down; 1 for any violation."""
    asked, found, cluster = arguments(), [], BootedLab(3, 20, 2, demo=True)
    try:
        with (
            handle_termination_signals(signal.default_int_handler),
            asked.results.open("a") as results,
        ):
            cluster.up()
            make_slow(cluster, stubborn="node2")
            cluster.watch()
            settle(cluster)
            for each in measure(cluster, asked.changes, asked.seed):
                found.append(each)
                print(json.dumps(each), file=results, flush=True)
                print(json.dumps(each), flush=True)
            cluster.stop_watching()
    finally:
        lab("down")
    two = moments_with_two(cluster.sampler.of_nodes())
    print(*two, sep="\n")
    return 1 if print_table(found, bound_seconds(cluster)) or two else 0


if __name__ == "__main__":
    sys.exit(main())
