"""Find the processes that use a directory, or that still use files which a mount has hidden."""

import contextlib
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from agent.directories.mounts import EMPTY_TMPFS_SOURCE, read_mounts
from agent.util.process_scan import (
    Process,
    find_processes,
    list_open_files,
    read_device,
    sees_same_directory,
)

WITH_LOCAL_COMMANDS = (b"/disk.py\0with-local\0", b"/bin/sh\0/etc/bootstrap/dpkg\0")


class FilesystemTree(NamedTuple):
    """A directory tree, identified independently of where it is mounted."""

    device: int
    path_in_filesystem: Path


def find_directory_users(directory: Path) -> set[Process]:
    """Return the processes that use a directory, whichever copy of it they have."""
    return find_processes(lambda pid: any(list_open_files(pid, directory)))


def find_device_users(device: int) -> set[Process]:
    """Return the processes whose mount namespace has a mount of the device."""
    return find_processes(lambda pid: any(mount.device == device for mount in read_mounts(pid)))


def list_tmpfs_and_local_copy(directory: Path) -> list[FilesystemTree]:
    """Return the empty tmpfs that is mounted over a directory, and the local files that it hides.

    Each is given as a device and a path within that device's file system, which is how
    /proc/PID/mountinfo names the source of a bind mount. Without such a tmpfs, the list is empty.
    """
    mounts_by_id = {mount.mount_id: mount for mount in read_mounts()}
    trees = []
    for mount in mounts_by_id.values():
        if mount.mount_point == directory and mount.source == EMPTY_TMPFS_SOURCE:
            trees.append(FilesystemTree(mount.device, mount.root))
            # The hidden files belong to the parent mount, which is usually the root file system.
            parent = mounts_by_id[mount.parent_id]
            hidden_path = parent.root / directory.relative_to(parent.mount_point)
            trees.append(FilesystemTree(parent.device, hidden_path))
    return trees


def can_reach_hidden_tree(pid: int, directory: Path, hidden: Collection[FilesystemTree]) -> bool:
    """Return whether a process can still reach files that a mount at `directory` hides from us.

    `hidden` has the trees below that mount, such as the directory's stale local copy. A process in
    another mount namespace may have a bind mount of such a tree, such as a container's volume.
    """
    paths_to_try = []
    for mount in read_mounts(pid):
        if any(
            mount.device == tree.device and mount.root.is_relative_to(tree.path_in_filesystem)
            for tree in hidden
        ):
            paths_to_try.append(mount.mount_point)
    # A sandboxed process uses the same paths as we do, but may lack our mount at `directory`.
    if sees_same_directory(pid, directory.parent):
        paths_to_try.append(directory)
    # Another mount may lie on top of such a path, so check what the process really sees there.
    hidden_devices = {tree.device for tree in hidden}
    seen_devices = (read_device(Path(f"/proc/{pid}/root{path}")) for path in paths_to_try)
    return not hidden_devices.isdisjoint(seen_devices)


def find_users_of_hidden_files(directory: Path) -> set[Process]:
    """Return the processes that still use files which a later mount at a directory has hidden.

    Mounting over a directory affects neither the files that are already open, nor a container's
    volume. The hidden files are recognized by being on another device than the visible ones.
    """
    visible_device = directory.stat().st_dev
    trees = list_tmpfs_and_local_copy(directory)
    hidden_trees = [tree for tree in trees if tree.device != visible_device]
    # Package installations get a mount namespace in which we show them the hidden files on purpose.
    exempt_processes = find_processes(is_meant_to_see_local_copies)
    exempt_namespaces = {read_mount_namespace(process.pid) for process in exempt_processes}

    def uses_hidden_files(pid: int) -> bool:
        devices = {read_device(link) for link in list_open_files(pid, directory)}
        has_hidden_file_open = bool(devices - {visible_device, None})
        if has_hidden_file_open or can_reach_hidden_tree(pid, directory, hidden_trees):
            return read_mount_namespace(pid) not in exempt_namespaces
        return False

    return find_processes(uses_hidden_files)


def read_mount_namespace(pid: int) -> Path | None:
    """Return the identifier of a process's mount namespace, or None if the process has exited."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/ns/mnt").readlink()
    return None


def is_meant_to_see_local_copies(pid: int) -> bool:
    """Return whether a process is `disk.py with-local`, or apt's wrapper of dpkg."""
    command_line = Path(f"/proc/{pid}/cmdline").read_bytes()
    return any(command in command_line for command in WITH_LOCAL_COMMANDS)
