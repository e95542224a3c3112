"""Print the CPU time of an idle active node and standby, by the number of the service's units.

    python -m tests.lab.measure_idle_units [COUNT...]

Needs root. The time is that of the whole node, including systemd, D-Bus and Apache.
"""

import sys
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path

from deploy.lab import process
from tests.lab.support.cluster import run_lab
from tests.lab.support.many_units import create_large_service

UNIT_COUNTS = (1, 5, 17, 50)
SETTLE_SECONDS = 40
MEASURE_SECONDS = 60


def read_node_cpu_seconds(name):
    usage = (process.find_parent_cgroup() / name / "cpu.stat").read_text().split()[1]
    return int(usage) / 1e6


def measure_idle_nodes(count):
    """Return the CPU seconds per minute of the active node, and those of the busier standby."""
    with tempfile.TemporaryDirectory() as directory, redirect_stdout(sys.stderr):
        lab = create_large_service(Path(directory), count)
        try:
            with lab.run():
                pass  # The sampler, which loads the nodes' Apache, ends with this block.
            time.sleep(SETTLE_SECONDS)
            before = {name: read_node_cpu_seconds(name) for name in lab.nodes}
            time.sleep(MEASURE_SECONDS)
            used = {name: read_node_cpu_seconds(name) - before[name] for name in lab.nodes}
            assert lab.fetch_status("node1")["role"] == "active"
        finally:
            run_lab("down")
    scale = 60 / MEASURE_SECONDS
    return used.pop("node1") * scale, max(used.values()) * scale


def main():
    print("Units  Active node  Standby", flush=True)
    for count in [*map(int, sys.argv[1:])] or UNIT_COUNTS:
        active, standby = measure_idle_nodes(count)
        print(f"{count:5} {active:10.1f} s {standby:6.1f} s", flush=True)


if __name__ == "__main__":
    main()
