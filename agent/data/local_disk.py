"""Walk through those parts of a node's own disk in which a service may keep data."""

import contextlib
import math
import os
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from agent.data.listed_places import HOME_CACHES, PLACES_WITHOUT_ENTRY
from agent.data.mount_table import list_foreign_mounts, read_mount_table
from agent.util.paths import SWITCH_WORK_NAME

STATE_PARENTS = ("/var/lib/private", "/var/lib", "/var/spool")
"""Each directory in one of these holds the state of one program."""
SYSTEM_PLACES = (
    "/boot",
    "/dev",
    "/etc/bootstrap",
    "/etc/systemd",
    "/opt/microsoft",
    "/opt/omi",
    "/proc",
    "/snap",
    "/sys",
    "/usr/bin",
    "/usr/include",
    "/usr/lib",
    "/usr/libexec",
    "/usr/sbin",
    "/usr/src",
    "/var/crash",
    "/var/lib/apache2",  # This records which modules and sites are enabled.
    "/var/lib/apt",
    "/var/lib/cloud",
    "/var/lib/containerd",
    "/var/lib/docker",
    "/var/lib/dpkg",
    "/var/lib/haproxy",  # This is an empty chroot.
    "/var/lib/lab-disk",  # In the lab, this stands in for the shared disk.
    "/var/lib/slapd",  # The package's scripts keep their notes here, and the data is elsewhere.
    "/var/lib/snapd",
    "/var/lib/systemd",
    "/var/lib/ucf",
    "/var/lib/waagent",
    "/var/lock",
    "/var/metrics",
    "/var/run",
    "/var/www/bootstrap",
)
"""The operating system and the cluster keep their own files here."""
UNWALKED_PLACES = ("/usr/share", "/usr/local/lib", "/usr/local/include")
"""These have tens of thousands of files that never change. Data there needs other evidence."""
SCRATCH_NAME_PATTERN = re.compile(
    "".join(f"{re.escape(name)}|" for name in (*HOME_CACHES, SWITCH_WORK_NAME))
    + r"__pycache__|\.ssh|\.lesshst|\.viminfo|\.wget-hsts|\.\w+_history"
    r"|\.sudo_as_admin_successful|swap(file|\.img)|DATALOSS_WARNING_README\.txt|.*\.(pid|pyc)"
)
"""Matches what Python, logins, deploys and Azure's agent write wherever they happen to work."""


def list_ancestors(path: str) -> list[str]:
    """Return a path and the directories above it, innermost first, and without "/"."""
    ancestors = []
    while path.startswith("/") and path != "/":
        ancestors.append(path)
        path = path.rpartition("/")[0]
    return ancestors


class LocalDisk:
    """A view that ends at a deadline, and touches no network share, because that could hang."""

    def __init__(self, root: Path, excluded: Iterable[str], seconds: float = math.inf) -> None:
        self.prefix = str(root).rstrip("/")
        self.mounts = read_mount_table(root)
        self.foreign_mounts = list_foreign_mounts(root, self.mounts)
        self.excluded = {*excluded, *self.foreign_mounts, *PLACES_WITHOUT_ENTRY, *SYSTEM_PLACES}
        self.deadline = time.monotonic() + seconds
        self.is_overdue = False
        self.unvisited: deque[str] = deque()  # A later walk can resume at these directories.

    def locate(self, path: str) -> Path:
        """Return where this process sees a path of the node."""
        return Path(self.prefix + path)

    def is_excluded(self, path: str) -> bool:
        """Return whether a path is in a place that needs no search."""
        return not self.excluded.isdisjoint(list_ancestors(path))

    def read_status(self, path: str) -> os.stat_result | None:
        """Return the status of a path, or None if it does not exist."""
        with contextlib.suppress(OSError):
            return self.locate(path).lstat()
        return None

    def end_walk(self) -> None:
        """Let the current walk visit no further entry."""
        self.deadline = -math.inf

    def walk(
        self,
        visit: Callable[[str, os.DirEntry[str]], bool],
        top: str = "/",
        resume_at: Sequence[str] = (),
    ) -> None:
        """Visit each entry, the likeliest first. Enter a directory if `visit` returns True."""
        first = STATE_PARENTS if top == "/" else ()
        skipped = {*self.excluded, *UNWALKED_PLACES, *first}
        queue = deque(name for name in resume_at if not self.is_excluded(name))
        if not queue:
            queue = deque([*(name for name in first if not self.is_excluded(name)), top])
        self.unvisited = queue
        start = len(self.prefix)
        while queue:
            directory = self.prefix + queue.popleft()
            with contextlib.suppress(OSError), os.scandir(directory) as entries:
                for entry in entries:
                    if time.monotonic() >= self.deadline:
                        self.is_overdue = True
                        return
                    path = entry.path[start:]
                    if path in skipped or SCRATCH_NAME_PATTERN.fullmatch(entry.name):
                        continue
                    try:
                        if visit(path, entry) and entry.is_dir(follow_symlinks=False):
                            queue.append(path)
                    except FileNotFoundError:
                        continue
