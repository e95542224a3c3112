"""Measure how full the node's file systems are."""

import os
from pathlib import Path

from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths

NEARLY_FULL_DISK_PERCENT = 90
FULL_DISK_PERCENT = 99
AMPLE_SYSTEM_DISK_BYTES = 2 << 30
"""A system disk with this much free space has room for logs and updates, however large it is."""


def measure_disk_usage_percent(mount: Path) -> int:
    """Return the percentage of a file system that is not available to unprivileged users.

    A file system without free inodes is full too, so the scarcer of blocks and inodes counts.
    """
    stats = os.statvfs(mount)
    free_share = stats.f_bavail / stats.f_blocks
    if stats.f_files:  # Some file systems have no fixed number of inodes.
        free_share = min(free_share, stats.f_favail / stats.f_files)
    return round(100 - 100 * free_share)


def measure_shared_disk_percent(paths: Paths) -> int | None:
    """Return how full the shared disk is, or None if this node has not mounted it."""
    if not os.path.ismount(paths.shared_disk):
        return None
    return measure_disk_usage_percent(paths.shared_disk)


def measure_system_disk_percent(paths: Paths) -> int | None:
    """Return how full the disk with the agent's pages is, or None if it has ample room."""
    if not paths.document_root.exists():
        return None
    stats = os.statvfs(paths.document_root)
    is_short_of_inodes = 100 * stats.f_favail < (100 - NEARLY_FULL_DISK_PERCENT) * stats.f_files
    if stats.f_bavail * stats.f_frsize >= AMPLE_SYSTEM_DISK_BYTES and not is_short_of_inodes:
        return None
    return measure_disk_usage_percent(paths.document_root)


def find_full_disk(paths: Paths) -> str | None:
    """Return the path of the shared disk or of the document root if it is full, else None."""
    if (measure_shared_disk_percent(paths) or 0) >= FULL_DISK_PERCENT:
        return str(paths.shared_disk)
    if (measure_system_disk_percent(paths) or 0) >= FULL_DISK_PERCENT:
        return str(paths.document_root)
    return None


def list_shared_disk_warnings(used_percent: int | None) -> list[NodeWarning]:
    """Return a warning if the shared disk is full or nearly full."""
    remedy = (
        "enlarge the disk, as docs/disk.md describes. Never delete a database's files, not even its"
        " logs. To see what takes the space, run"
        " `active-passive shell active -- du -xh -d 2 /srv/active`"
    )
    if used_percent is None or used_percent < NEARLY_FULL_DISK_PERCENT:
        return []
    if used_percent < FULL_DISK_PERCENT:
        return [NodeWarning("disk_nearly_full", "the shared disk is nearly full", remedy)]
    return [NodeWarning("disk_full", "the shared disk is full", remedy)]


def list_system_disk_warnings(paths: Paths) -> list[NodeWarning]:
    """Return a warning if the node's system disk is full or nearly full."""
    used_percent = measure_system_disk_percent(paths)
    remedy = (
        "free some space, but never delete a database's files. To find the largest directories, run"
        " `du -xh -t 100M -d 3 /`"
    )
    if used_percent is None or used_percent < NEARLY_FULL_DISK_PERCENT:
        return []
    if used_percent < FULL_DISK_PERCENT:
        return [NodeWarning("system_disk_nearly_full", "the system disk is nearly full", remedy)]
    return [NodeWarning("system_disk_full", "the system disk is full", remedy)]
