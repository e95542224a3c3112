"""Limit a lab's node to a part of a core, like a burstable VM that has used up its credits."""

import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp

import pytest

from deploy.lab import process

PERIOD_MICROSECONDS = 100_000
HIGH_WEIGHT = 30_000  # Other work on the host must not take the node's part away.


def move_processes(pids, group):
    for pid in pids:
        with suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(str(pid))


@contextmanager
def mount_cpu_controller():
    """Yield the root of cgroup v1's CPU controller. Skip the test on a host that lacks it."""
    root = Path(mkdtemp(dir="/run"))
    if subprocess.run(["mount", "-t", "cgroup", "-o", "cpu", "none", root], check=False).returncode:
        root.rmdir()
        pytest.skip("needs the CPU controller of cgroup v1, which the lab's cgroups do not use")
    try:
        yield root
    finally:
        subprocess.run(["umount", root], check=True)
        root.rmdir()


@contextmanager
def cap_cpu(name, percent):
    """Let all processes of a running node share this percentage of a core until the block ends."""
    with mount_cpu_controller() as root:
        group = Path(mkdtemp(prefix=f"{name}-", dir=root))
        (group / "cpu.cfs_period_us").write_text(str(PERIOD_MICROSECONDS))
        (group / "cpu.cfs_quota_us").write_text(str(PERIOD_MICROSECONDS * percent // 100))
        (group / "cpu.shares").write_text(str(HIGH_WEIGHT))
        for _ in range(2):  # A process may fork while the others are moved.
            move_processes(process.iter_pids(name), group)
        try:
            yield
        finally:
            for _ in range(3):
                move_processes((group / "cgroup.procs").read_text().split(), root)
            group.rmdir()
