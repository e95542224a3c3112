"""Check that planned stops and moves work on a busy host.

    python -m tests.lab.experiments.stops --stops 20 --reboots 10 --undrains 10

Needs root. Exits with 1 if a service that needs 4 s to stop was killed, if no node was active for
more than 10 s after `undrain`, or if two nodes were active.
"""

import argparse
import os
import sys
import time

from deploy.lab.demo import DEMO_UNIT_NAME
from deploy.lab.lab_record import require_lab
from deploy.lab.node import get_container
from deploy.release.edit import drain_node, undrain_node
from tests.lab.support.cluster import BootedLab, busy_cores, publish_release_change, run_lab
from tests.lab.support.writes import describe_overlaps

MOVE_SECONDS = 10
ROUND_SECONDS = 300
CLEAN_STOP_FLAG = "var/lib/closed"
INSTALL_SLOW_STOP_SCRIPT = f"""
mkdir -p /etc/systemd/system/{DEMO_UNIT_NAME}.d
printf '[Service]\\nExecStop=/bin/sh -c "sleep 4; touch /{CLEAN_STOP_FLAG}"\\n' \\
    > /etc/systemd/system/{DEMO_UNIT_NAME}.d/closes.conf
systemctl daemon-reload
"""


def measure_stop(cluster, *command):
    """Run a command that stops node1. Return whether its service stopped cleanly, and the gap."""
    flag = cluster.get_root("node1") / CLEAN_STOP_FLAG
    flag.unlink(missing_ok=True)
    started_at = time.time()
    cluster.shell("node1", *command)
    cluster.wait_for(
        "another active", lambda: cluster.get_active_nodes() - {"node1"}, ROUND_SECONDS
    )
    return flag.exists(), cluster.measure_gap_seconds(started_at)


def stop(cluster):
    result = measure_stop(cluster, "systemctl", "stop", "loader.timer")
    cluster.shell("node1", "systemctl", "start", "loader.timer")
    return result


def reboot(cluster):
    result = measure_stop(cluster, "systemctl", "--no-block", "reboot")
    node = get_container(require_lab().get_node("node1"))
    cluster.wait_for("node1 off", lambda: not node.is_running, ROUND_SECONDS)
    cluster.power_on("node1")  # A lab node stays off after a reboot.
    return result


def undrain(cluster):
    """Drain and undrain node1. Return whether it took the role back in time, and the gap."""
    publish_release_change(lambda release: drain_node(release, "node1"))
    cluster.wait_for(
        "another active", lambda: cluster.get_active_nodes() - {"node1"}, ROUND_SECONDS
    )
    publish_release_change(lambda release: undrain_node(release, "node1"))
    started_at = time.time()
    cluster.wait_for("node1 active", lambda: cluster.get_active_nodes() == {"node1"}, ROUND_SECONDS)
    gap_seconds = cluster.measure_gap_seconds(started_at)
    return gap_seconds < MOVE_SECONDS, gap_seconds


def count_failures(cluster, action, count):
    """Run `action` `count` times, and return how often it reported a failure."""
    failures = 0
    for _ in range(count):
        cluster.wait_for("node1 active", cluster.try_fail_back, ROUND_SECONDS)
        cluster.wait_until_settled("node1")
        succeeded, gap_seconds = action(cluster)
        print(f"{action.__name__}: no node active,{gap_seconds:.2f}")
        print(
            f"load {os.getloadavg()[0]:.0f}",
            "" if succeeded else cluster.format_diagnostics(),
            flush=True,
        )
        failures += not succeeded
    return failures


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name in ("--stops", "--reboots", "--undrains"):
        parser.add_argument(name, type=int, default=0)
    parser.add_argument("--busy", type=int, default=30, help="processes beside the nodes")
    args = parser.parse_args()
    cluster = BootedLab(3, 20, 2, demo=True)
    max_seconds = ROUND_SECONDS * (args.stops + args.reboots + args.undrains)
    try:
        cluster.boot()
        cluster.start_sampling()
        with busy_cores(max_seconds, args.busy):
            failures = count_failures(cluster, undrain, args.undrains)
            cluster.shell("node1", "sh", "-c", INSTALL_SLOW_STOP_SCRIPT)
            failures += count_failures(cluster, stop, args.stops) + count_failures(
                cluster, reboot, args.reboots
            )
        cluster.stop_sampling()
        cluster.assert_never_two()
        assert not describe_overlaps(cluster.read_writes())
    finally:
        run_lab("down")
    print(f"{failures} went wrong")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
