"""Tell where the current data of each of the service's directories is, and record each change.

A directory such as /var/lib/mysql goes through the states of `DirectoryState`:

    NOT_SHARED            -- copy, adopt, first promotion ->  SHARED
    NOT_SHARED            -- allow-fill ------------------->  INITIAL_COPY_ALLOWED
    INITIAL_COPY_ALLOWED  -- next promotion --------------->  SHARED
    SHARED                -- copy-back -------------------->  COPIED_BACK
    COPIED_BACK           -- copy ------------------------->  SHARED

In the middle of `copy` and `copy-back`, the state is MOVING_ON_THIS_NODE or MOVING_ON_OTHER_NODE.

The shared disk is the authority on the state. A shared copy appears by one rename or one symlink,
so it is complete or absent, and it is never replaced. The marker files beside it say the rest.
"""

import socket
from collections.abc import Collection, Iterable
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from agent.directories.conf import DirectoriesConf, read_directories_conf
from agent.directories.layout import (
    SHARED_COPIES_DIR,
    SHARED_COPIES_NAME,
    decode_directory_names,
    encode_directory_name,
)
from agent.directories.unmarked_copies import (
    find_backups_configured_by_0_9,
    guess_directories_shared_by_0_9,
)
from agent.disk.device import list_disk_directory, read_disk_file, read_identity_value
from agent.disk.filesystem import run_disk_command
from agent.util.files import write_atomic
from agent.util.string_enum import StringEnum


class DirectoryState(Enum):
    """Where the current data of a directory is."""

    NOT_SHARED = auto()
    """The shared disk has no trace of the directory. Any node's local copy may be the newest."""
    INITIAL_COPY_ALLOWED = auto()
    """There is no data yet, so the next active node may copy its local files to the disk."""
    MOVING_ON_THIS_NODE = auto()
    """`copy` or `copy-back` is unfinished, and only this node's local copy is current."""
    MOVING_ON_OTHER_NODE = auto()
    """`copy` or `copy-back` is unfinished, and only another node's local copy is current."""
    SHARED = auto()
    """The shared copy is complete, and all local copies are stale."""
    COPIED_BACK = auto()
    """`copy-back` has moved the data to one node. A shared copy that reappears is stale."""


class MarkerFile(StringEnum):
    """The files beside a shared copy. Each name is this prefix and the name of the copy."""

    SHARED = ".shared-"  # The cluster has made the copy, so it is not somebody's backup.
    MOVING = ".claim-"  # This file contains the name of the node that has the current data.
    INITIAL_COPY_ALLOWED = ".fill-"
    COPIED_BACK = ".left-"
    ADDED_BY_VERSION = ".new-"  # Only a version that lists the directory is known to use it.


class DataDirectory(NamedTuple):
    """One of the service's directories, as the shared disk and this node describe it."""

    path: Path
    state: DirectoryState = DirectoryState.NOT_SHARED
    moving_node: str | None = None  # During a move, only the named node has the current data.
    is_configured_here: bool = False  # This node's directories.conf lists the directory.
    is_local_copy_stale: bool = False  # This node has seen the directory on the shared disk.

    @property
    def is_shared_or_moving(self) -> bool:
        """Return whether the data is on the shared disk, or on its way to or from that disk."""
        return self.state == DirectoryState.SHARED or self.moving_node is not None

    @property
    def is_required(self) -> bool:
        """Return whether this node may start the service only with the shared copy mounted."""
        return self.is_configured_here or self.is_shared_or_moving


def read_node_name() -> str:
    """Return the name of this node."""
    return read_identity_value("name") or socket.gethostname()


def get_marker_path(directory: Path, marker: MarkerFile) -> Path:
    """Return the path of one of a directory's marker files on the shared disk."""
    return SHARED_COPIES_DIR / f"{marker}{encode_directory_name(directory)}"


def find_shared_paths(file_names: Collection[str], conf: DirectoriesConf) -> set[Path]:
    """Return the directories that have a valid copy on the shared disk.

    `file_names` is the listing of the place on that disk where the copies are kept, each with a
    marker file beside it. A copy without a marker file is an administrator's backup or is outdated,
    unless version 0.9 has made it, which wrote no marker files.
    """
    copies = decode_directory_names(file_names)
    marked_as_shared = decode_directory_names(file_names, MarkerFile.SHARED)
    moved_off_disk = decode_directory_names(file_names, MarkerFile.COPIED_BACK)
    shared_by_0_9 = guess_directories_shared_by_0_9(
        copies, conf, disk_has_marker_files=bool(marked_as_shared or moved_off_disk)
    )
    return (copies & marked_as_shared) | (shared_by_0_9 - moved_off_disk)


def find_obsolete_entries(conf: DirectoriesConf, shared: Collection[Path]) -> set[Path]:
    """Return the directories that this node has configured, but must no longer mount.

    Such a directory has been replaced by a shared parent, which has its data. Or it is somebody's
    backup on the disk, which version 0.9 has configured.
    """
    unshared = conf.directories.difference(shared)
    replaced = {path for path in unshared if any(parent in shared for parent in path.parents)}
    return replaced | find_backups_configured_by_0_9(conf, shared)


def read_moving_node(directory: Path) -> str:
    """Return the name of the node that is moving a directory onto or off the shared disk."""
    marker_name = get_marker_path(directory, MarkerFile.MOVING).name
    return read_disk_file(f"{SHARED_COPIES_NAME}/{marker_name}")


def read_data_directories() -> list[DataDirectory]:
    """Return the state of each directory that the shared disk or this node's configuration names.

    The state follows from the copies on the shared disk, and from the marker files beside them.
    """
    file_names = list_disk_directory(SHARED_COPIES_NAME)
    conf = read_directories_conf()
    shared = find_shared_paths(file_names, conf)
    configured = conf.directories - find_obsolete_entries(conf, shared)
    marked = {marker: decode_directory_names(file_names, marker) for marker in MarkerFile}
    directories = []
    for path in sorted(shared.union(configured, conf.stale_local_copies, *marked.values())):
        moving_node = None
        # A crash can leave the marker file of an earlier step behind, so the order matters.
        if path in shared:
            state = DirectoryState.SHARED
        elif path in marked[MarkerFile.MOVING]:
            moving_node = read_moving_node(path)
            state = DirectoryState.MOVING_ON_OTHER_NODE
            if moving_node == read_node_name():
                state = DirectoryState.MOVING_ON_THIS_NODE
        elif path in marked[MarkerFile.INITIAL_COPY_ALLOWED]:
            state = DirectoryState.INITIAL_COPY_ALLOWED
        elif path in marked[MarkerFile.COPIED_BACK]:
            state = DirectoryState.COPIED_BACK
        else:
            state = DirectoryState.NOT_SHARED
        is_stale = path in conf.stale_local_copies
        directories.append(DataDirectory(path, state, moving_node, path in configured, is_stale))
    return directories


def read_data_directory(path: Path) -> DataDirectory:
    """Return the state of one directory."""
    matches = (directory for directory in read_data_directories() if directory.path == path)
    return next(matches, DataDirectory(path))


def select_shared_paths(directories: Iterable[DataDirectory]) -> list[Path]:
    """Return the paths of those directories whose data is on the shared disk."""
    return [directory.path for directory in directories if directory.state == DirectoryState.SHARED]


def list_stray_files() -> list[str]:
    """Return the names among the shared copies that the cluster has not created."""
    file_names = list_disk_directory(SHARED_COPIES_NAME)
    own_names = map(encode_directory_name, find_shared_paths(file_names, read_directories_conf()))
    return sorted(name for name in file_names.difference(own_names) if not name.startswith("."))


def create_shared_copies_dir() -> None:
    """Create the parent of the service's data directories on the shared disk, unless it exists."""
    # The directories lose the protection of their original parents, so only root may enter.
    SHARED_COPIES_DIR.mkdir(mode=0o700, exist_ok=True)


def sync_shared_disk() -> None:
    """Flush the shared disk, so that passive nodes can read it without replaying the journal."""
    run_disk_command("sync", "--file-system", str(SHARED_COPIES_DIR))


def mark_as_moving_on_this_node(directory: Path) -> None:
    """Keep the other nodes from serving their local copies while the disk lacks a directory."""
    write_atomic(get_marker_path(directory, MarkerFile.MOVING), read_node_name(), sync=True)
    sync_shared_disk()


def remove_marker_files(directory: Path, *markers: MarkerFile) -> None:
    """Delete those of a directory's marker files that exist."""
    paths = [get_marker_path(directory, marker) for marker in markers]
    for path in filter(Path.exists, paths):
        path.unlink()
        sync_shared_disk()
