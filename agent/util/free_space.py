"""Refuse an installation that would fill one of the node's file systems."""

import math
import os
from pathlib import Path

from agent.util.refusal import RefusalError


def validate_free_space(directory: Path, needed_bytes: int) -> None:
    """Raise `RefusalError` unless root can write this many more bytes below a directory."""
    stats = os.statvfs(directory)
    free_bytes = stats.f_bfree * stats.f_frsize
    if needed_bytes > free_bytes:
        raise RefusalError(
            "no_room",
            f"the version needs {math.ceil(needed_bytes / 2**20)} MB more in {directory}, but only"
            f" {free_bytes >> 20} MB are free; free some space on the node, or enlarge its disk",
        )
