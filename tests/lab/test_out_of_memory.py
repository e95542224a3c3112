"""Fencing on a node that has run out of memory."""

import subprocess
import time
from contextlib import contextmanager, suppress

import pytest

from deploy.lab import process
from tests.lab.support.marks import demo_lab
from tests.lab.support.slow_service import (
    install_slow_service,
    list_writers,
    wait_for_preferred_writer,
)
from tests.lab.support.writes import describe_overlaps

EXHAUST_MEMORY_SCRIPT = """
for number in 1 2; do
    systemd-run --quiet --unit=eats-$number --property=Restart=always --property=RestartSec=0 \\
        --property=StartLimitIntervalSec=0 --property=RuntimeMaxSec=120 \\
        /usr/bin/python3 -c 'kept = []
while True: kept.append(bytearray(1 << 20))'
done
"""


@contextmanager
def limit_memory(name, folder):
    """Limit the node's further allocations to 100 MB with a cgroup v1 memory controller."""
    mount = ("mount", "-t", "cgroup", "-o", "memory", "none", folder)
    if subprocess.run(mount, check=False).returncode:
        pytest.skip("needs the memory controller of cgroup v1")
    group = folder / f"little-{time.time_ns()}"
    group.mkdir()

    def move(group):
        for pid in process.iter_pids(name):
            with suppress(ProcessLookupError):
                (group / "cgroup.procs").write_text(f"{pid}")

    try:
        move(group)
        (group / "memory.limit_in_bytes").write_text("100M")
        yield group
    finally:
        move(folder)
        group.rmdir()
        subprocess.run(["umount", folder], check=True)


@pytest.mark.lab
@pytest.mark.long
@demo_lab
def test_service_stops_at_lease_expiry_when_node_is_out_of_memory(cluster, tmp_path):
    install_slow_service(cluster, stubborn="node2")
    wait_for_preferred_writer(cluster)
    started_at = time.time()
    with limit_memory("node1", tmp_path) as group:
        cluster.hang("node1")
        cluster.shell("node1", "sh", "-c", EXHAUST_MEMORY_SCRIPT)
        cluster.wait_until_settled("node2")
        killed = int((group / "memory.oom_control").read_text().split()[-1])
        cluster.shell("node1", "systemctl", "stop", "eats-1", "eats-2")
    assert killed > 10
    cluster.thaw("node1")
    wait_for_preferred_writer(cluster)
    assert list_writers(cluster, started_at) == ["node1", "node2", "node1"]
    assert describe_overlaps(cluster.read_writes(started_at)) == []
