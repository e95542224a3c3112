"""Find the processes that use a directory, or that still use files which a mount has hidden."""

import contextlib
import os
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.disk.mounts import EMPTY_TMPFS_SOURCE, read_mounts

WITH_LOCAL_COMMANDS = (b"/disk.py\0with-local\0", b"/bin/sh\0/etc/bootstrap/dpkg\0")


class Process(NamedTuple):
    """A process, and the system service that it belongs to, if any."""

    pid: int
    name: str
    unit: str


class FilesystemTree(NamedTuple):
    """A directory tree, identified independently of where it is mounted."""

    device: int
    path_in_filesystem: Path


def describe_processes(processes: Collection[Process]) -> str:
    """Return the names and PIDs of processes, for a message."""
    names = [f"{process.name} (process {process.pid})" for process in sorted(processes)]
    return ", ".join(names) or "an unknown process"


def mask_unprintable(name: str) -> str:
    """Return a name that is safe in a terminal. Any user can choose the name of a process."""
    return "".join(character if character.isprintable() else "?" for character in name)


def find_processes(is_match: Callable[[int], bool]) -> set[Process]:
    """Return all processes, except the current one, for whose PID `is_match` returns True."""
    processes = set()
    pids = {int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit()}
    for pid in pids - {os.getpid()}:
        with contextlib.suppress(OSError):  # The process has exited.
            if is_match(pid):
                name = Path(f"/proc/{pid}/comm").read_text(encoding="utf-8", errors="replace")
                unit = read_process_unit(pid)
                processes.add(Process(pid, mask_unprintable(name.strip()), mask_unprintable(unit)))
    return processes


def read_process_unit(pid: int) -> str:
    """Return the name of the service whose cgroup contains a process, or ""."""
    cgroups = Path(f"/proc/{pid}/cgroup").read_text(encoding="utf-8", errors="replace")
    parts = cgroups.rpartition("0::")[2].strip().split("/")
    return next((part for part in parts if part.endswith(".service")), "")


def sees_same_directory(pid: int, directory: Path) -> bool:
    """Return whether a path leads to the same directory for another process as for this one."""
    with contextlib.suppress(OSError):
        return directory.samefile(f"/proc/{pid}/root{directory}")
    return False


def list_open_files(pid: int, directory: Path) -> Iterator[Path]:
    """Yield the links in /proc to the files in a directory that a process has open or mapped."""
    process_dir = Path(f"/proc/{pid}")
    # For a process in a container, the links show the container's paths, which are unrelated to
    # ours. A chrooted process also sees other directories, but its links do show our paths.
    is_chrooted = (process_dir / "root").readlink() != Path("/")
    is_in_container = not is_chrooted and not sees_same_directory(pid, directory.parent)
    if is_in_container:
        return
    links = [process_dir / "cwd", process_dir / "root", *(process_dir / "fd").iterdir()]
    # Following every link in map_files is slow, so search the text in `maps` first.
    if bytes(directory) in (process_dir / "maps").read_bytes():
        links += (process_dir / "map_files").iterdir()
    for link in links:
        with contextlib.suppress(OSError):  # The process has closed the file.
            if link.readlink().is_relative_to(directory):
                yield link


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


def read_device(path: Path) -> int | None:
    """Return the device that a path leads to, or None if the path is gone."""
    with contextlib.suppress(OSError):
        return path.stat().st_dev
    return None


def read_mount_namespace(pid: int) -> Path | None:
    """Return the identifier of a process's mount namespace, or None if the process has exited."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/ns/mnt").readlink()
    return None


def is_meant_to_see_local_copies(pid: int) -> bool:
    """Return whether a process is `disk.py with-local`, or apt's wrapper of dpkg."""
    command_line = Path(f"/proc/{pid}/cmdline").read_bytes()
    return any(command in command_line for command in WITH_LOCAL_COMMANDS)
