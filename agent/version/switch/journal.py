"""Exchanges prepared files, in either direction, in a way that can be repeated after a crash.

A work directory keeps a hard link to the old and to the new form of each changed path. So a path's
inode shows which form it has, and neither direction needs free space.
"""

import contextlib
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Literal, NamedTuple

from agent.data.mount_table import read_mount_table
from agent.util.files import remove_path, sync_directory, write_atomic
from agent.util.paths import SWITCH_WORK_NAME, Paths
from agent.util.programs import run_program
from agent.version.install.subdirectories import remove_unused_directory

PROGRESS_PATHS = 1000

Side = Literal["old", "new"]


class Journal(NamedTuple):
    """What a switch changes."""

    slots: dict[str, str]
    """For each path, the prefix of its forms PREFIX.old and PREFIX.new. Either may be missing."""
    unneeded_directories: dict[str, list[str]]
    """The directories that each side does not have."""


class WorkDirectories:
    """Provides a work directory on each mount, because a hard link cannot leave its mount."""

    def __init__(self, paths: Paths) -> None:
        remove_work_directories(paths)
        self.main = paths.switch_work_dir
        self.main.mkdir(mode=0o700)
        self.root = os.path.realpath(paths.root)
        self.mount_points = {self.root, *(each.target for each in read_mount_table(Path("/")))}
        self.by_directory = {self.find_mount_point(str(self.main)): self.main}

    def find_mount_point(self, directory: str) -> str:
        """Return the mount that has a directory, or that would get it."""
        path = Path(os.path.realpath(directory))
        return next(name for name in map(str, (path, *path.parents)) if name in self.mount_points)

    def provide_for(self, path: str) -> Path:
        """Return the work directory on the mount of a path. The main one links to all others."""
        parent = path.rpartition("/")[0]
        if parent not in self.by_directory:
            mount_point = self.find_mount_point(parent)
            if mount_point not in self.by_directory:
                work_dir = Path(mount_point, SWITCH_WORK_NAME)
                (self.main / f"mount-{len(self.by_directory)}").symlink_to(work_dir)
                shutil.rmtree(work_dir, ignore_errors=True)
                work_dir.mkdir(mode=0o700)
                self.by_directory[mount_point] = work_dir
            self.by_directory[parent] = self.by_directory[mount_point]
        return self.by_directory[parent]


def list_work_directories(paths: Paths) -> list[Path]:
    """Return the work directories. The main one comes last."""
    links = paths.switch_work_dir.glob("mount-*")
    return [*(link.readlink() for link in links), paths.switch_work_dir]


def remove_work_directories(paths: Paths) -> None:
    """Delete all that a switch has prepared."""
    for directory in list_work_directories(paths):
        shutil.rmtree(directory, ignore_errors=True)


def sync_switched_files(paths: Paths) -> None:
    """Write the prepared and the exchanged files to their disks."""
    run_program("sync", "--file-system", *map(str, list_work_directories(paths)))


def open_journal(paths: Paths, journal: Journal) -> None:
    """Record a switch whose files are synced. From now on, it has to be finished or undone."""
    write_atomic(paths.switch_journal, json.dumps(journal._asdict()), sync=True)


def read_journal(paths: Paths) -> Journal:
    """Return the journal of the unfinished switch."""
    return Journal(**json.loads(paths.switch_journal.read_bytes()))


def close_journal(paths: Paths) -> None:
    """Make the last exchange final."""
    sync_switched_files(paths)
    paths.switch_journal.unlink()
    sync_directory(paths.config_dir)


def is_same_file(path: str, other: str) -> bool:
    """Return whether two paths are hard links to one file or symlink."""
    with contextlib.suppress(OSError):
        return os.path.samestat(os.lstat(path), os.lstat(other))
    return False


def exchange_files(journal: Journal, side: Side, on_progress: Callable[[], object]) -> None:
    """Give each path its old or its new form. Raises `OSError`."""
    other_side = "old" if side == "new" else "new"
    # Deletions come first, because a file or a link may give way to a directory, or the reverse.
    wanted = {}
    for path, slot in journal.slots.items():
        if os.path.lexists(f"{slot}.{side}"):
            wanted[path] = slot
        elif is_same_file(path, f"{slot}.{other_side}"):
            Path(path).unlink()
    for directory in sorted(journal.unneeded_directories[side], reverse=True):
        if not has_placed_link_above(journal, directory):
            remove_unused_directory(Path(directory))
    for number, (path, slot) in enumerate(wanted.items()):
        if number % PROGRESS_PATHS == 0:
            on_progress()
        if not is_same_file(path, f"{slot}.{side}"):
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            spare = Path(f"{slot}.next")
            spare.unlink(missing_ok=True)
            os.link(f"{slot}.{side}", spare, follow_symlinks=False)
            if side == "old" and Path(path).is_dir() and not Path(path).is_symlink():
                remove_path(Path(path))  # The new version has written there. This sets that aside.
            spare.replace(path)


def has_placed_link_above(journal: Journal, path: str) -> bool:
    """Return whether a path now leads through a link of the journal, and so to another place."""
    return any(
        str(parent) in journal.slots and parent.is_symlink() for parent in Path(path).parents
    )
