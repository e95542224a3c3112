"""Read and change /srv/active/cluster-directories, the store of the shared directories.

The store is the authority on which directories are shared. An entry appears by one rename or one
symlink, so it is complete or absent, and it is never replaced. Flag files next to the entries say:

    .shared-NAME   The cluster has made the entry NAME. It is not somebody's safety copy.
    .claim-NAME    While the entry is absent, the node named in this file has the current data.
    .fill-NAME     While the entry is absent, any node may supply the initial data.
    .left-NAME     `copy-back` has taken the entry away. If it reappears, its data is stale.
"""

import socket
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from agent.disk.compat_0_9 import find_declared_safety_copies, find_older_entries
from agent.disk.declarations import (
    STORE_NAME,
    decode_directory_name,
    encode_directory_name,
    find_path_problem,
    read_declarations,
    replace_file,
)
from agent.disk.device import list_disk_directory, read_disk_file, read_identity_value
from agent.disk.filesystem import run_disk_command
from agent.disk.path_rules import MOUNT_POINT

STORE_DIR = Path(MOUNT_POINT, STORE_NAME)
SHARED_PREFIX = ".shared-"
CLAIM_PREFIX = ".claim-"
FILL_PERMIT_PREFIX = ".fill-"
LEFT_PREFIX = ".left-"


class Store(NamedTuple):
    """The content of the store."""

    directories: frozenset[Path]
    """The directories whose copy on the disk is complete."""
    unknown_names: frozenset[str]
    """The names that the cluster has not created."""
    claims: dict[Path, str]
    """The node that has the current data of each directory whose copy is unfinished."""
    fill_permits: frozenset[Path]
    copied_back: frozenset[Path]
    """The directories that an operator has taken off the disk."""

    def is_claimed_here(self, directory: Path) -> bool:
        """Return whether this node's local copy is the one that belongs on the disk."""
        return self.claims.get(directory) == read_node_name()


def read_node_name() -> str:
    """Return the name by which this node claims a directory."""
    return read_identity_value("name") or socket.gethostname()


def get_stored_path(directory: Path, flag_prefix: str = "") -> Path:
    """Return the path of a directory's entry on the shared disk, or of one of its flag files."""
    return STORE_DIR / f"{flag_prefix}{encode_directory_name(directory)}"


def list_named_directories(names: Collection[str], prefix: str = "") -> set[Path]:
    """Return the directories that the names with this prefix stand for."""
    encoded = {name.removeprefix(prefix) for name in names if name.startswith(prefix)}
    return {
        directory
        for directory in map(decode_directory_name, encoded)
        if encode_directory_name(directory) in encoded and not find_path_problem(directory)
    }


def read_store() -> Store:
    """Return the content of the store. The shared disk need not be mounted."""
    names = list_disk_directory(STORE_NAME)
    entries = list_named_directories(names)
    flagged = list_named_directories(names, SHARED_PREFIX)
    declared = read_declarations().directories
    copied_back = frozenset(list_named_directories(names, LEFT_PREFIX))
    older_entries = find_older_entries(entries, declared, has_flags=bool(flagged or copied_back))
    directories = frozenset((entries & flagged) | (older_entries - copied_back))
    visible_names = frozenset(name for name in names if not name.startswith("."))
    claims = {
        directory: read_disk_file(f"{STORE_NAME}/{get_stored_path(directory, CLAIM_PREFIX).name}")
        for directory in list_named_directories(names, CLAIM_PREFIX) - directories
    }
    return Store(
        directories=directories,
        unknown_names=visible_names.difference(map(encode_directory_name, directories)),
        claims=claims,
        fill_permits=frozenset(list_named_directories(names, FILL_PERMIT_PREFIX)),
        copied_back=copied_back,
    )


def list_mistaken_declarations(store: Store) -> set[Path]:
    """Return the directories that this node has declared, although they were never shared."""
    return find_declared_safety_copies(read_declarations(), store.directories)


def create_store() -> None:
    """Create the parent of the service's data directories on the shared disk, unless it exists."""
    # The directories lose the protection of their original parents, so only root may enter.
    STORE_DIR.mkdir(mode=0o700, exist_ok=True)


def sync_store() -> None:
    """Flush the shared disk, so that passive nodes can read it without replaying the journal."""
    run_disk_command("sync", "--file-system", str(STORE_DIR))


def claim_directory(directory: Path) -> None:
    """Keep the other nodes from serving their local copies while the disk lacks a directory."""
    replace_file(get_stored_path(directory, CLAIM_PREFIX), read_node_name().encode())
    sync_store()


def remove_flags(directory: Path, *prefixes: str) -> None:
    """Delete those of a directory's flag files that exist."""
    flags = [get_stored_path(directory, prefix) for prefix in prefixes]
    for flag in filter(Path.exists, flags):
        flag.unlink()
        sync_store()
