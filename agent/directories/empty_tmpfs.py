"""Hide the stale local copy of a shared directory under an empty read-only tmpfs.

The active node mounts the shared copy on top of the tmpfs. So no unmount exposes the local copy,
and a late write fails instead of being confirmed and lost. The tmpfs stays until its directory is
taken off the disk. Programs that need the local copy get a mount namespace (local_copies.py).
"""

import contextlib
from pathlib import Path

from agent.directories.conf import read_directories_conf
from agent.directories.dpkg_wrapper import install_dpkg_wrapper, remove_dpkg_wrapper
from agent.directories.layout import PROGRAM_PATH, find_path_problem
from agent.directories.mounts import (
    EMPTY_TMPFS_SOURCE,
    detach_mount,
    read_mounts,
    shows_empty_tmpfs,
    shows_shared_copy,
)
from agent.disk.device import DISK_TIMEOUT_SECONDS, LAB_DISK_DIR
from agent.disk.filesystem import run_disk_command
from agent.disk.locks import lock_directory

# With mode 0, a reader gets an error instead of the wrong answer that there are no files.
EMPTY_TMPFS_OPTIONS = "ro,mode=0,size=4k"


def does_agent_support_empty_tmpfs() -> bool:
    """Return False if this is the copy of disk.py that has outlived a downgrade of the agent."""
    with contextlib.suppress(FileNotFoundError):
        return EMPTY_TMPFS_SOURCE in PROGRAM_PATH.read_text(encoding="utf-8")
    return False


def mount_empty_tmpfs(directory: Path) -> None:
    """Mount an empty read-only tmpfs on top of whatever a directory shows."""
    if not does_agent_support_empty_tmpfs():
        return
    argv = ["mount", "-t", "tmpfs", "-o", EMPTY_TMPFS_OPTIONS, EMPTY_TMPFS_SOURCE, str(directory)]
    run_disk_command(*argv, timeout_seconds=DISK_TIMEOUT_SECONDS)


def unmount_empty_tmpfs(directory: Path) -> None:
    """Unmount the tmpfs that hides a directory, unless something else is mounted on top of it."""
    if shows_empty_tmpfs(directory):
        detach_mount(directory)


def update_hidden_directories() -> None:
    """Hide the local copies that directories.conf lists as stale, and reveal all others."""
    # Without the lock, a tmpfs could end up on top of a shared copy that has just been mounted.
    with lock_directory(PROGRAM_PATH.parent):
        is_supported = does_agent_support_empty_tmpfs()
        stale = read_directories_conf().stale_local_copies if is_supported else frozenset()
        set_hidden_directories(stale)


def reveal_all_local_copies() -> None:
    """Stop hiding any local copy, because the agent is removed or downgraded."""
    with lock_directory(PROGRAM_PATH.parent):
        set_hidden_directories(frozenset())


def set_hidden_directories(directories: frozenset[Path]) -> None:
    """Hide the given directories under an empty read-only tmpfs, and stop hiding all others.

    This keeps programs from using stale local data. A bind mount from the shared disk has current
    data, so it is left alone. Package scripts must still see real files, so a wrapper around dpkg
    that bypasses the tmpfs is installed for as long as any directory is hidden.
    """
    hidden = {mount.mount_point for mount in read_mounts() if mount.source == EMPTY_TMPFS_SOURCE}
    for path in sorted(hidden - directories):  # A parent comes before its subdirectories.
        # Mount propagation can duplicate a tmpfs at a path that is never shared, such as one inside
        # the shared disk. Skip a duplicate, because it goes away together with the original.
        is_shareable = find_path_problem(path) is None and not path.is_relative_to(LAB_DISK_DIR)
        if is_shareable:
            # No path leads to a tmpfs below a hidden parent. The next loop hides the parent again.
            for parent in sorted(hidden.intersection(path.parents)):
                unmount_empty_tmpfs(parent)
            if not any(map(shows_shared_copy, path.parents)):
                unmount_empty_tmpfs(path)
    for path in sorted(directories):
        if path.is_dir() and not shows_empty_tmpfs(path) and not shows_shared_copy(path):
            mount_empty_tmpfs(path)
    if not directories:
        remove_dpkg_wrapper()
        return
    # A full disk must not stop a failover. This function runs periodically, and tries again.
    with contextlib.suppress(OSError):
        install_dpkg_wrapper()
