"""Find the directories in which the service keeps data on the active node's own disk.

A failover leaves such data behind. The result is only advice, because it may include caches.
"""

import contextlib
import json
import os
import re
import stat
import time
from collections import deque
from collections.abc import Collection, Iterator
from pathlib import Path

from agent import ConfigError
from agent.disk.directories_conf import list_shared_directories
from agent.disk.login_paths import find_hidden_login_path
from agent.disk.path_rules import find_broken_path_rule
from agent.installer.description import DESCRIPTION_NAME
from agent.service.listeners import read_service_pids
from agent.service.records import known_units
from agent.service.systemd import DISK_UNIT
from agent.util.files import open_regular_file, read_optional_text
from agent.util.paths import Paths

LOCAL_DATA_COMMAND = "--local-data"
LOCAL_DATA_SEARCH_SECONDS = 10
MAX_LOCAL_DIRECTORIES = 20
GENERIC_USER_IDS = frozenset({0, 65534})  # root and nobody own the files of many programs.
LOCAL_FILE_SYSTEMS = ("btrfs", "ext2", "ext3", "ext4", "f2fs", "xfs", "zfs")
STATE_PARENTS = ("/var/lib/private", "/var/lib", "/var/spool")
"""Each directory in one of these holds the state of one program."""
TREES_WITHOUT_DATA = (
    "/boot",
    "/dev",
    "/etc/bootstrap",
    "/proc",
    "/run",
    "/sys",
    "/tmp",  # noqa: S108
    "/usr/include",
    "/usr/lib",
    "/usr/src",
    "/var/cache",
    "/var/lib/containers",  # Each node needs its own container images.
    "/var/lib/docker",
    "/var/lib/dpkg",
    "/var/log/bootstrap",
    "/var/log/journal",
    "/var/tmp",  # noqa: S108
)
LOG_TREE = "var/log"
ORDINARY_BINARY_LOG_PATTERN = re.compile(r"[bw]tmp|faillog|lastlog|.*\.(bz2|gz|lz4|xz|zip|zst)")
"""Matches the names of the system's login records and of compressed logs."""
LOG_SAMPLE_BYTES = 4096


def read_process_user(pid: str) -> int | None:
    """Return a process's effective user ID, or None if the process has exited."""
    with contextlib.suppress(OSError):
        if match := re.search(rb"\nUid:\t\d+\t(\d+)", Path(f"/proc/{pid}/status").read_bytes()):
            return int(match[1])
    return None


def is_ordinary_log(file: Path) -> bool:
    """Return whether a file in /var/log is just a log, and not data such as MariaDB's binary log.

    Text files, compressed logs and login records are ordinary. So is a file that cannot be read.
    """
    if ORDINARY_BINARY_LOG_PATTERN.fullmatch(file.name):
        return True
    with contextlib.suppress(OSError), os.fdopen(open_regular_file(file, os.O_RDONLY), "rb") as log:
        # Text has no NUL bytes, except for those that logrotate's `copytruncate` leaves in front.
        return b"\0" not in log.read(LOG_SAMPLE_BYTES).strip(b"\0")
    return True


def list_foreign_mounts(paths: Paths) -> set[Path]:
    """Return the mount points of the shared disk, of network shares and of memory."""
    table = read_optional_text(Path(paths.root, "proc/self/mounts")) or ""
    mounts = [
        (device, Path(paths.root, path.replace(r"\040", " ")), file_system)
        for device, path, file_system in re.findall(r"^(\S+) /(\S+) (\S+)", table, re.MULTILINE)
    ]
    shared_devices = {device for device, path, _ in mounts if path == paths.shared_disk}
    return {
        path
        for device, path, file_system in mounts
        if device in shared_devices or file_system not in LOCAL_FILE_SYSTEMS
    }


class LocalDataSearch:
    """One search, which ends at a deadline and touches no network share, as that could hang."""

    def __init__(self, paths: Paths, pids: Collection[str], since: float, seconds: float) -> None:
        self.root = Path(paths.root)
        self.pids = pids
        self.since = since
        self.deadline = time.monotonic() + seconds
        self.user_ids = set(map(read_process_user, pids)) - GENERIC_USER_IDS
        self.unit_names = {re.split("[@.]", unit)[0] for unit in known_units(paths)}
        self.state_parents = [self.root / parent[1:] for parent in STATE_PARENTS]
        self.shared = list_shared_directories(paths.root)
        self.excluded = {self.root / tree[1:] for tree in TREES_WITHOUT_DATA}
        self.excluded.update(self.shared, [paths.shared_disk], list_foreign_mounts(paths))
        self.evidence: dict[Path, str] = {}

    def is_overdue(self) -> bool:
        """Return whether the search has used up its time."""
        return time.monotonic() >= self.deadline

    def run(self) -> dict[Path, str]:
        """Return the outermost directories with data, each with a phrase about what was seen."""
        for file in self.list_written_files():
            self.record_file(file, "is open for writing")
        self.walk_local_disk()
        return {
            directory: evidence
            for directory, evidence in sorted(self.evidence.items())
            if self.evidence.keys().isdisjoint(directory.parents)
        }

    def list_written_files(self) -> Iterator[Path]:
        """Yield the local files that the service's processes have open for writing."""
        for pid in self.pids:
            for link in list_directory_entries(Path(f"/proc/{pid}/fd")):
                if self.is_overdue():
                    return
                with contextlib.suppress(OSError):  # The file is closed or deleted.
                    file = link.readlink()
                    is_local = self.root in file.parents and self.excluded.isdisjoint(file.parents)
                    # The mode of the link tells how the file was opened.
                    is_written = is_local and link.lstat().st_mode & stat.S_IWUSR
                    # In a container, the same path means another file.
                    if is_written and file.is_file() and file.samefile(link):
                        yield file

    def walk_local_disk(self) -> None:
        """Look for data that the service does not have open, in the likeliest places first."""
        queue = deque([*self.state_parents, self.root])
        while queue:
            for path in list_directory_entries(queue.popleft()):
                if self.is_overdue():
                    return
                if path in self.excluded or path in self.state_parents:
                    continue
                with contextlib.suppress(OSError):  # The file has been deleted.
                    if self.examine_path(path, path.lstat()):
                        queue.append(path)

    def examine_path(self, path: Path, status: os.stat_result) -> bool:
        """Record a file or directory that looks like data. Return whether to search inside it."""
        is_owned = status.st_uid in self.user_ids
        if stat.S_ISDIR(status.st_mode):
            # Some programs write nothing for a long time, so an empty state directory counts too.
            is_state = path.parent in self.state_parents
            if is_owned and is_state and not self.contains_shared_directory(path):
                self.evidence.setdefault(path, "it belongs to the service's user")
            return path not in self.evidence and path.name != "__pycache__"
        if stat.S_ISREG(status.st_mode) and status.st_mtime >= self.since:
            # The owner does not identify the files of a service that runs as root.
            is_named_after_unit = not self.unit_names.isdisjoint(path.relative_to(self.root).parts)
            is_configuration = path.is_relative_to(self.root / "etc")
            if is_owned or (is_named_after_unit and not is_configuration):
                self.record_file(path, "has changed")
        return False

    def contains_shared_directory(self, directory: Path) -> bool:
        """Return whether a part of a directory is on the shared disk already."""
        return any(directory in shared.parents for shared in self.shared)

    def record_file(self, file: Path, observation: str) -> None:
        """Record the whole data directory that a file is in, unless the file is just a log."""
        if file.is_relative_to(self.root / LOG_TREE) and is_ordinary_log(file):
            return
        directory = file.parent
        for parent in file.parents:
            if parent in (self.root, *self.state_parents) or self.contains_shared_directory(parent):
                break
            with contextlib.suppress(OSError):
                if parent.parent in self.state_parents or parent.stat().st_uid in self.user_ids:
                    directory = parent
        self.evidence.setdefault(directory, f"{file.relative_to(directory)} {observation}")


def list_directory_entries(directory: Path) -> Iterator[Path]:
    """Yield a directory's entries without reading them all first, or none if it is gone."""
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            yield Path(entry.path)


def format_local_data_advice(paths: Paths, found: dict[Path, str]) -> Iterator[str]:
    """Yield the lines that list the directories, and the settings that would share them."""

    def get_node_path(directory: Path) -> Path:
        return Path("/", directory.relative_to(paths.root))

    shared = list(map(get_node_path, list_shared_directories(paths.root)))
    additions = []
    yield "Advice: a failover would leave these directories behind on this node's own disk:"
    for directory, evidence in list(found.items())[:MAX_LOCAL_DIRECTORIES]:
        path = get_node_path(directory)
        line = f"  {path} ({evidence})"
        is_refused = find_broken_path_rule(path) or find_hidden_login_path(path)
        if is_refused or any(path in other.parents for other in shared):
            line += "; this directory cannot be shared, so move the data to another one"
        else:
            additions.append(path)
        # A file name must not control the terminal.
        yield "".join(char if char.isprintable() else "?" for char in line)
    if not additions:
        return
    yield "Unless they hold only caches, set this in the [service] table of cluster.toml:"
    yield f"  directories = {json.dumps(sorted(map(str, shared + additions)))}"
    if not (paths.config_dir / "setup" / DESCRIPTION_NAME).exists():
        yield 'If you have no [service] table, see "Share a directory" in docs/setup-scripts.md.'
    if DISK_UNIT not in known_units(paths):
        yield "The cluster also needs a shared disk. Set its size above [service], for example:"
        yield "  disk_gib = 64"
        yield 'For a running cluster, see "Add the disk to an existing cluster" in docs/disk.md.'


def prepare_local_data_search(paths: Paths, seconds: float) -> LocalDataSearch | None:
    """Return a search for the service's data, or None if the service does not run on this node."""
    try:
        started_at = paths.start_allowed_flag.stat().st_mtime
    except FileNotFoundError:
        return None
    pids = read_service_pids(paths)
    return LocalDataSearch(paths, pids, started_at, seconds) if pids else None


def advise_on_local_data(paths: Paths, seconds: float = LOCAL_DATA_SEARCH_SECONDS) -> list[str]:
    """Return the lines of advice, which are none on a passive node or if all data is shared."""
    search = prepare_local_data_search(paths, seconds)
    if not search:
        return []
    found = search.run()
    lines = list(format_local_data_advice(paths, found)) if found else []
    if search.is_overdue():
        lines.append(f"The search for data outside the shared disk gave up after {seconds:g} s.")
    return lines


def print_local_data_advice(paths: Paths) -> None:
    """Print only the advice. Raise `ConfigError` unless this node serves throughout the search."""
    was_serving = paths.probe.exists()
    lines = advise_on_local_data(paths)
    if not was_serving or not paths.probe.exists():
        raise ConfigError("this node is not active; run the command on the active node")
    for line in lines:
        print(line)
