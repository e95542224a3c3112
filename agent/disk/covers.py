"""Put the local copy of a shared directory out of use, under an empty read-only mount (a cover).

The active node mounts the shared copy on top of the cover. So no unmount exposes the local copy,
and a late write fails instead of being confirmed and lost. A cover stays until its directory is
taken off the disk. Programs that need the local copy get a mount namespace (local_copies.py).
"""

import contextlib
from pathlib import Path

from agent.disk.declarations import (
    PROGRAM_PATH,
    find_path_problem,
    lock_directory,
    read_declarations,
)
from agent.disk.device import DISK_TIMEOUT_SECONDS, LAB_DISK_DIR
from agent.disk.dpkg_wrapper import install_dpkg_wrapper, remove_dpkg_wrapper
from agent.disk.filesystem import run_disk_command
from agent.disk.mounts import COVER_SOURCE, detach_mount, find_top_mount, is_bound, read_mounts

# With mode 0, a reader gets an error instead of the wrong answer that there are no files.
COVER_OPTIONS = "ro,mode=0,size=4k"


def is_covered(directory: Path) -> bool:
    """Return whether a directory shows its cover."""
    mount = find_top_mount(directory)
    return mount is not None and mount.source == COVER_SOURCE


def does_agent_know_covers() -> bool:
    """Return False if this is the copy of disk.py that has outlived a downgrade of the agent."""
    with contextlib.suppress(FileNotFoundError):
        return COVER_SOURCE in PROGRAM_PATH.read_text(encoding="utf-8")
    return False


def mount_cover(directory: Path) -> None:
    """Mount a cover on top of whatever a directory shows."""
    if not does_agent_know_covers():
        return
    argv = ["mount", "-t", "tmpfs", "-o", COVER_OPTIONS, COVER_SOURCE, str(directory)]
    run_disk_command(*argv, timeout_seconds=DISK_TIMEOUT_SECONDS)


def unmount_cover(directory: Path) -> None:
    """Unmount a directory's cover, unless something else is mounted on top of it."""
    if is_covered(directory):
        detach_mount(directory)


def apply_covers() -> None:
    """Cover exactly those local copies that this node has recorded as being out of use."""
    # Without the lock, a cover could end up on top of a shared copy that has just been mounted.
    with lock_directory(PROGRAM_PATH.parent):
        set_covers(read_declarations().stored if does_agent_know_covers() else frozenset())


def remove_covers() -> None:
    """Remove the covers and apt's configuration, because the agent is removed or downgraded."""
    with lock_directory(PROGRAM_PATH.parent):
        set_covers(frozenset())


def set_covers(directories: frozenset[Path]) -> None:
    """Cover the given directories and no others. This never unmounts or hides a shared copy."""
    for directory in sorted(directories):
        if directory.is_dir() and not is_covered(directory) and not is_bound(directory):
            mount_cover(directory)
    covered = {mount.mount_point for mount in read_mounts() if mount.source == COVER_SOURCE}
    for directory in covered - directories:
        # A cover on top of a busy shared copy also appears at that copy's path on the disk.
        if not find_path_problem(directory) and not directory.is_relative_to(LAB_DISK_DIR):
            unmount_cover(directory)
    if not directories:
        remove_dpkg_wrapper()
        return
    # A full disk must not stop a promotion. The next regular check tries again.
    with contextlib.suppress(OSError):
        install_dpkg_wrapper()
