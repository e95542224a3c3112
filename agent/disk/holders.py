"""Find the processes that use a directory, or that hold a copy of it which a mount has hidden."""

import contextlib
import os
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.disk.mounts import COVER_SOURCE, Mount, read_mounts

WITH_LOCAL_COMMANDS = (b"/disk.py\0with-local\0", b"/bin/sh\0/etc/bootstrap/dpkg\0")


class Holder(NamedTuple):
    """A process, and the system service that it belongs to, if any."""

    pid: int
    name: str
    unit: str


def describe_holders(holders: Collection[Holder]) -> str:
    """Return the names and PIDs of processes, for a message."""
    names = [f"{holder.name} (process {holder.pid})" for holder in sorted(holders)]
    return ", ".join(names) or "an unknown process"


def mask_unprintable(name: str) -> str:
    """Return a name that is safe in a terminal. Any user can choose the name of a process."""
    return "".join(character if character.isprintable() else "?" for character in name)


def find_processes(is_match: Callable[[int], bool]) -> set[Holder]:
    """Return the other processes for whose PID the function returns True."""
    holders = set()
    pids = {int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit()}
    for pid in pids - {os.getpid()}:
        with contextlib.suppress(OSError):  # The process has exited.
            if is_match(pid):
                name = Path(f"/proc/{pid}/comm").read_text(encoding="utf-8", errors="replace")
                unit = read_process_unit(pid)
                holders.add(Holder(pid, mask_unprintable(name.strip()), mask_unprintable(unit)))
    return holders


def read_process_unit(pid: int) -> str:
    """Return the name of the service whose cgroup contains a process, or ""."""
    cgroups = Path(f"/proc/{pid}/cgroup").read_text(encoding="utf-8", errors="replace")
    parts = cgroups.rpartition("0::")[2].strip().split("/")
    return next((part for part in parts if part.endswith(".service")), "")


def has_same_path(pid: int, directory: Path) -> bool:
    """Return whether a directory's path means the same to a process. In a container it does not."""
    with contextlib.suppress(OSError):
        return directory.parent.samefile(f"/proc/{pid}/root{directory.parent}")
    return False


def list_open_files(pid: int, directory: Path) -> Iterator[Path]:
    """Yield the links in /proc to the files in a directory that a process has open or mapped."""
    process_dir = Path(f"/proc/{pid}")
    has_changed_root = (process_dir / "root").readlink() != Path("/")
    if not has_changed_root and not has_same_path(pid, directory):
        return
    links = [process_dir / "cwd", process_dir / "root", *(process_dir / "fd").iterdir()]
    if bytes(directory) in (process_dir / "maps").read_bytes():
        links += (process_dir / "map_files").iterdir()
    for link in links:
        with contextlib.suppress(OSError):  # The process has closed the file.
            if link.readlink().is_relative_to(directory):
                yield link


def find_directory_users(directory: Path) -> set[Holder]:
    """Return the processes that use a directory, whichever copy of it they have."""
    return find_processes(lambda pid: any(list_open_files(pid, directory)))


def find_device_users(device: int) -> set[Holder]:
    """Return the processes whose mount namespace has a mount of the device."""
    return find_processes(lambda pid: any(mount.device == device for mount in read_mounts(pid)))


def list_hidden_mounts(directory: Path) -> list[Mount]:
    """Return a directory's covers, and its local copy as if that were mounted at the directory."""
    mounts = {mount.mount_id: mount for mount in read_mounts()}
    hidden = []
    for mount in mounts.values():
        if mount.mount_point == directory and mount.source == COVER_SOURCE:
            hidden.append(mount)
            parent = mounts[mount.parent_id]
            root = parent.root / directory.relative_to(parent.mount_point)
            hidden.append(parent._replace(root=root, mount_point=directory))
    return hidden


def find_hidden_copy_holders(directory: Path) -> set[Holder]:
    """Return the processes that hold another copy of a directory than the one that is on top.

    A mount hides neither the files that are open, nor a container's volume. Programs that run under
    `disk.py with-local` are meant to have the local copy, and do not count.
    """
    top_device = directory.stat().st_dev
    hidden = [mount for mount in list_hidden_mounts(directory) if mount.device != top_device]
    hidden_devices = {mount.device for mount in hidden}

    def is_from_hidden_copy(mount: Mount) -> bool:
        return any(
            mount.device == other.device and mount.root.is_relative_to(other.root)
            for other in hidden
        )

    def holds_hidden_copy(pid: int) -> bool:
        if set(map(read_device, list_open_files(pid, directory))) - {top_device, None}:
            return True
        paths = [mount.mount_point for mount in read_mounts(pid) if is_from_hidden_copy(mount)]
        if has_same_path(pid, directory):
            paths.append(directory)
        return any(read_device(Path(f"/proc/{pid}/root{path}")) in hidden_devices for path in paths)

    exempt = {read_namespace(holder.pid) for holder in find_processes(is_with_local_command)}
    return find_processes(lambda pid: holds_hidden_copy(pid) and read_namespace(pid) not in exempt)


def read_device(path: Path) -> int | None:
    """Return the device that a path leads to, or None if the path is gone."""
    with contextlib.suppress(OSError):
        return path.stat().st_dev
    return None


def read_namespace(pid: int) -> Path | None:
    """Return the identifier of a process's mount namespace, or None if the process has exited."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/ns/mnt").readlink()
    return None


def is_with_local_command(pid: int) -> bool:
    """Return whether a process is `disk.py with-local`, or apt's wrapper of dpkg."""
    command_line = Path(f"/proc/{pid}/cmdline").read_bytes()
    return any(command in command_line for command in WITH_LOCAL_COMMANDS)
