"""Planned stops and moves on a busy machine: none may kill the service, or come to nothing.

    python -m tests.lab.experiments.stops --stops 20 --reboots 10 --undrains 10

Needs root. Ends with 1 if a service that needs 4 s to stop was killed, if nobody was active for
more than 10 s after `undrain`, or if two nodes were active.
"""

import argparse
import os
import sys
import time

from deploy.lab.demo import DEMO_UNIT_NAME
from deploy.lab.node import get_container
from deploy.lab.state import require_lab
from deploy.release.edit import drain_node, undrain_node
from tests.lab.support.cluster import BootedLab, busy_cores, lab, publish_changed
from tests.lab.writes import overlaps

MOVE_SECONDS, ROUND_SECONDS = 10, 300
CLOSED = "var/lib/closed"
CLOSES_ITS_FILES = f"""
mkdir -p /etc/systemd/system/{DEMO_UNIT_NAME}.d
printf '[Service]\\nExecStop=/bin/sh -c "sleep 4; touch /{CLOSED}"\\n' \\
    > /etc/systemd/system/{DEMO_UNIT_NAME}.d/closes.conf
systemctl daemon-reload
"""


def stops_in_peace(cluster, *command):
    """Whether the service of node1 gets to its end when this stops the node, or its timer."""
    closed = cluster.root("node1") / CLOSED
    closed.unlink(missing_ok=True)
    began = time.time()
    cluster.shell("node1", *command)
    cluster.wait("another active", lambda: cluster.active() - {"node1"}, ROUND_SECONDS)
    return closed.exists(), cluster.gap_seconds(began)


def stop(cluster):
    seen = stops_in_peace(cluster, "systemctl", "stop", "loader.timer")
    cluster.shell("node1", "systemctl", "start", "loader.timer")
    return seen


def reboot(cluster):
    seen = stops_in_peace(cluster, "systemctl", "--no-block", "reboot")
    node = get_container(require_lab().get_node("node1"))
    cluster.wait("node1 off", lambda: not node.is_running, ROUND_SECONDS)
    cluster.on("node1")  # in the lab, a node that reboots stays off
    return seen


def undrain(cluster):
    """Whether node1 gets the role back in time."""
    publish_changed(lambda release: drain_node(release, "node1"))
    cluster.wait("another active", lambda: cluster.active() - {"node1"}, ROUND_SECONDS)
    publish_changed(lambda release: undrain_node(release, "node1"))
    began = time.time()
    cluster.wait("node1 active", lambda: cluster.active() == {"node1"}, ROUND_SECONDS)
    gap_seconds = cluster.gap_seconds(began)
    return gap_seconds < MOVE_SECONDS, gap_seconds


def rounds(cluster, act, count):
    """How many went wrong. `act` says whether it went well, and for how long nobody was active."""
    wrong = 0
    for _ in range(count):
        cluster.wait("node1 active", cluster.is_as_it_was, ROUND_SECONDS)
        cluster.settles_on("node1")
        is_right, gap_seconds = act(cluster)
        print(f"{act.__name__}: no node active,{gap_seconds:.2f}")
        print(f"load {os.getloadavg()[0]:.0f}", "" if is_right else cluster.dump(), flush=True)
        wrong += not is_right
    return wrong


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name in ("--stops", "--reboots", "--undrains"):
        parser.add_argument(name, type=int, default=0)
    parser.add_argument("--busy", type=int, default=30, help="processes beside the nodes")
    asked, cluster = parser.parse_args(), BootedLab(3, 20, 2, demo=True)
    most_seconds = ROUND_SECONDS * (asked.stops + asked.reboots + asked.undrains)
    try:
        cluster.up()
        cluster.watch()
        with busy_cores(most_seconds, asked.busy):
            wrong = rounds(cluster, undrain, asked.undrains)
            cluster.shell("node1", "sh", "-c", CLOSES_ITS_FILES)
            wrong += rounds(cluster, stop, asked.stops) + rounds(cluster, reboot, asked.reboots)
        cluster.stop_watching()
        cluster.assert_never_two()
        assert not overlaps(cluster.writes())
    finally:
        lab("down")
    print(f"{wrong} went wrong")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
