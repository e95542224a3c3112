"""Measure how full the node's file systems are."""

import os
from pathlib import Path

from agent.util.paths import Paths

FULL_DISK_PERCENT = 99


def measure_disk_usage_percent(mount: Path) -> int:
    """Return the percentage of a file system that is not available to unprivileged users."""
    stats = os.statvfs(mount)
    return round(100 - 100 * stats.f_bavail / stats.f_blocks)


def find_full_disk(paths: Paths) -> str | None:
    """Return the path of the shared disk or of the document root if it is full, else None."""
    for path in (paths.shared_disk, paths.document_root):
        if path.exists() and measure_disk_usage_percent(path) >= FULL_DISK_PERCENT:
            return str(path)
    return None
