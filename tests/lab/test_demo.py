"""A service that runs with the role, on a node that has no memory left."""

import subprocess
import time
from contextlib import contextmanager, suppress

import pytest

from deploy.lab import process
from tests.lab.experiments.roles import make_slow, settle
from tests.lab.test_faults import writers
from tests.lab.writes import overlaps

EATS = """
for number in 1 2; do
    systemd-run --quiet --unit=eats-$number --property=Restart=always --property=RestartSec=0 \\
        --property=StartLimitIntervalSec=0 --property=RuntimeMaxSec=120 \\
        /usr/bin/python3 -c 'kept = []
while True: kept.append(bytearray(1 << 20))'
done
"""


@contextmanager
def little_memory(name, folder):
    """100 MB for all that the node asks for from now on, in a control group of the first kind."""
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
@pytest.mark.parametrize(
    "machine", [(3, 20, 2, 5, (), True)], indirect=True, ids=["3 nodes with a service"]
)
def test_the_service_ends_with_its_lease_where_no_memory_is_left(cluster, tmp_path):
    make_slow(cluster, stubborn="node2")
    settle(cluster)
    began = time.time()
    with little_memory("node1", tmp_path) as group:
        cluster.hang("node1")
        cluster.shell("node1", "sh", "-c", EATS)
        cluster.settles_on("node2")
        killed = int((group / "memory.oom_control").read_text().split()[-1])
        cluster.shell("node1", "systemctl", "stop", "eats-1", "eats-2")
    assert killed > 10
    cluster.thaw("node1")
    settle(cluster)
    assert writers(cluster, began) == ["node1", "node2", "node1"]
    assert overlaps(cluster.writes(began)) == []
