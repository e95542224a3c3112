"""Checks that the node has room for the operator's files, before any installed file is touched."""

import contextlib
import functools
import os
from collections import Counter
from pathlib import Path

from agent.util.free_space import validate_free_space
from agent.version.install.own_files import FILES_STATE_FILE
from agent.version.install.sources import OperatorFiles, SourceFile
from agent.version.install.state_files import load_state_file

DISK_BLOCK_BYTES = 4096


def round_up_to_blocks(size_bytes: int) -> int:
    """Return the space that a file of this size takes."""
    return size_bytes + -size_bytes % DISK_BLOCK_BYTES


def validate_room_for_files(root: Path, contents: OperatorFiles) -> None:
    """Raise `RefusalError` if a file system cannot hold these files instead of the old ones."""

    @functools.cache
    def find_mount_point(directory: str) -> str:
        directory = os.path.realpath(directory)
        if os.path.ismount(directory):
            return directory
        return find_mount_point(os.path.dirname(directory))  # noqa: PTH120 - This is faster.

    def find_file_system(destination: str) -> str:
        return find_mount_point(f"{root}{destination}".rpartition("/")[0])

    growth_bytes: Counter[str] = Counter()
    for destination, content in contents.items():
        if isinstance(content, SourceFile):
            growth_bytes[find_file_system(destination)] += round_up_to_blocks(content.size_bytes)
    staging_bytes: Counter[str] = Counter()
    for destination in load_state_file(root, FILES_STATE_FILE):
        with contextlib.suppress(OSError):
            size_bytes = os.lstat(f"{root}{destination}").st_size
            mount_point = find_file_system(destination)
            growth_bytes[mount_point] -= round_up_to_blocks(size_bytes)
            # A changed file's old content stays until the new one is complete. A file of the same
            # size is probably unchanged, and must not keep a version off a full disk.
            new_file = contents.get(destination)
            if isinstance(new_file, SourceFile) and new_file.size_bytes != size_bytes:
                staging_bytes[mount_point] = max(staging_bytes[mount_point], size_bytes)
    for mount_point, size_bytes in growth_bytes.items():
        validate_free_space(Path(mount_point), size_bytes + staging_bytes[mount_point])
