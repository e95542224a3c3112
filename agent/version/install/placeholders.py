"""Turns the placeholder files in shared directories, such as `.keep`, into their directories.

Git cannot store an empty directory, so a generated project has such a file in each directory for
uploads or caches. The shared disk would hide the file, but the service needs the directory.
"""

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from agent.directories.path_rules import MOUNT_POINT, PLACEHOLDER_SUFFIXES
from agent.version.install.own_files import list_parent_directories


def list_placeholders(destinations: Iterable[str], shared_directories: Iterable[str]) -> set[str]:
    """Return the paths that are placeholder files inside a shared directory."""
    prefixes = tuple(f"{directory}/" for directory in shared_directories)
    shared_paths = (name for name in destinations if name.startswith(prefixes))
    return {name for name in shared_paths if name.endswith(PLACEHOLDER_SUFFIXES)}


def create_subdirectory(directory: Path) -> None:
    """Create a directory with mode 755, and with the owner and group of its parent."""
    parent_status = directory.parent.stat()
    # The directory gets its name last, so that a power cut cannot leave it with the wrong owner.
    staged = directory.with_name(f".{directory.name}.tmp")
    with contextlib.suppress(FileNotFoundError):
        staged.rmdir()
    staged.mkdir()
    staged.chmod(0o755)
    os.chown(staged, parent_status.st_uid, parent_status.st_gid)
    staged.rename(directory)


def create_placeholder_directories(
    placeholders: Iterable[str], shared_directories: Iterable[str]
) -> None:
    """Create the placeholders' missing directories in the local copies of the shared directories.

    A missing shared directory is not created here, because it may need another owner than root.
    """
    if os.path.ismount(MOUNT_POINT):
        return  # The shared directories show the service's live data.
    usable_parents = set(filter(Path.is_dir, map(Path, shared_directories)))
    for directory in map(Path, sorted(list_parent_directories(placeholders))):
        if directory.parent not in usable_parents or directory.is_symlink():
            continue
        if not directory.exists():
            create_subdirectory(directory)
        if directory.is_dir():
            # The warning that the disk lacks a path ends with a version that does not touch it.
            os.utime(directory)
            usable_parents.add(directory)
