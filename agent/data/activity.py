"""See what the processes of a running service have open and mounted."""

import contextlib
import itertools
import math
import os
import re
import stat
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.data.profile import CLUSTER_UNITS, GENERIC_USER_IDS
from agent.util.files import open_regular_file, read_optional_text

MAX_INSPECTED_PROCESSES = 200
MAX_INSPECTED_DESCRIPTORS = 2000
ORDINARY_BINARY_LOG_PATTERN = re.compile(r"[bw]tmp|faillog|lastlog|.*\.(bz2|gz|lz4|xz|zip|zst)")
"""Matches the names of the system's login records and of compressed logs."""
LOG_SAMPLE_BYTES = 4096


class ServiceProcess(NamedTuple):
    """A process in one of the cgroups that a demotion would kill."""

    pid: str
    user_id: int
    cgroup_names: tuple[str, ...]  # One of these is the name of its unit.
    is_in_container: bool


def read_start_order(root: Path, pid: str) -> tuple[float, int]:
    """Return a key that sorts processes by their start, with those that have exited last."""
    # See proc(5). The start time is the 20th field after the name, which may contain anything.
    fields = (read_optional_text(root / "proc" / pid / "stat") or "").rpartition(")")[2].split()
    return int(fields[19]) if fields else math.inf, int(pid)


def list_service_processes(root: Path) -> Iterator[ServiceProcess]:
    """Yield the service's processes, oldest first, without those of the cluster's own units."""
    members = {
        pid: file.parts
        for cgroup in (read_optional_text(root / "run/bootstrap/groups") or "").splitlines()
        for file in (root / "sys/fs/cgroup" / cgroup.lstrip("/")).glob("**/cgroup.procs")
        if set(file.parts).isdisjoint(CLUSTER_UNITS)
        for pid in (read_optional_text(file) or "").split()[:MAX_INSPECTED_PROCESSES]
    }
    for pid in sorted(members, key=lambda pid: read_start_order(root, pid)):
        status = read_optional_text(root / "proc" / pid / "status") or ""
        if user := re.search(r"\nUid:\t\d+\t(\d+)", status):
            has_inner_pid = re.search(r"\nNSpid:\t\d+\t", status) is not None
            yield ServiceProcess(pid, int(user[1]), members[pid], has_inner_pid)


def list_root_cgroups(processes: Iterable[ServiceProcess]) -> Iterator[tuple[str, ...]]:
    """Yield the cgroups whose server does its work as root, given the processes by age.

    Root's processes often do other things. One that is younger than the server is a helper, such as
    MariaDB's check of its tables. One that has only unprivileged workers supervises them, as in
    nginx.
    """
    is_root_by_cgroup = defaultdict(list)
    for process in processes:
        if not process.is_in_container:
            is_root_by_cgroup[process.cgroup_names].append(process.user_id in GENERIC_USER_IDS)
    for cgroup_names, (is_oldest_root, *are_others_root) in is_root_by_cgroup.items():
        if is_oldest_root and (not are_others_root or any(are_others_root)):
            yield cgroup_names


def list_open_files(root: Path, pid: str) -> Iterator[tuple[Path, str]]:
    """Yield the link in /proc and the path of each file that a process has open for writing.

    The agent's sandbox hides these, so the agent has to ask from outside of it.
    """
    with contextlib.suppress(OSError), os.scandir(root / "proc" / pid / "fd") as entries:
        for entry in itertools.islice(entries, MAX_INSPECTED_DESCRIPTORS):
            # The mode of the link tells how the file was opened.
            with contextlib.suppress(FileNotFoundError):
                if entry.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:
                    yield Path(entry.path), str(Path(entry.path).readlink())


def is_ordinary_log(file: Path) -> bool:
    """Return whether a file in /var/log is just a log, and not data such as MariaDB's binary log.

    Text files, compressed logs and login records are ordinary. So is a file that cannot be read.
    """
    if ORDINARY_BINARY_LOG_PATTERN.fullmatch(file.name):
        return True
    with contextlib.suppress(OSError), os.fdopen(open_regular_file(file, os.O_RDONLY), "rb") as log:
        # Text has no NUL bytes, except for those that logrotate's `copytruncate` leaves in front.
        return b"\0" not in log.read(LOG_SAMPLE_BYTES).strip(b"\0")
    return True
