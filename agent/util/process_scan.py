"""Search /proc for processes, and for the files that they have open."""

import contextlib
import os
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple


class Process(NamedTuple):
    """A process, and the system service that it belongs to, if any."""

    pid: int
    name: str
    unit: str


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


def read_process_cgroup(pid: int) -> str:
    """Return the path of the cgroup that contains a process. Raises `OSError`."""
    cgroups = Path(f"/proc/{pid}/cgroup").read_text(encoding="utf-8", errors="replace")
    return cgroups.rpartition("0::")[2].strip()


def read_process_unit(pid: int) -> str:
    """Return the name of the service whose cgroup contains a process, or ""."""
    parts = read_process_cgroup(pid).split("/")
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


def is_writing_to(pid: int, directory: Path) -> bool:
    """Return whether a process has a file below a path open for writing, even in a container."""
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # The process has closed the file.
            # The mode of such a link shows how the file was opened.
            if link.readlink().is_relative_to(directory) and link.lstat().st_mode & 0o200:
                return True
    return False


def read_device(path: Path) -> int | None:
    """Return the device that a path leads to, or None if the path is gone."""
    with contextlib.suppress(OSError):
        return path.stat().st_dev
    return None
