"""Record who owns the files on the shared disk, and detect nodes that number them differently.

Files belong to numeric IDs. On another node, the same ID may be a different user or group.
"""

import contextlib
import grp
import itertools
import os
import pwd
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from agent.directories.content import read_listed_directories
from agent.directories.directory_state import (
    MarkerFile,
    get_marker_path,
    read_data_directories,
    select_shared_paths,
)
from agent.directories.layout import get_shared_copy_path
from agent.directories.path_rules import MOUNT_POINT
from agent.disk.device import read_disk_file
from agent.disk.findings import DiskFinding, PromotionFailure

MAX_SCANNED_FILES = 1000  # This many files are looked at in each shared directory.


class OwnerKind(NamedTuple):
    """Users or groups: how to look them up, and which file on the shared disk lists their names."""

    file_name: str  # Each line of this file on the disk has an ID and a name.
    label: str  # Messages use this word: "user" or "group".
    find_name: Callable[[int], str]
    find_id: Callable[[str], int]


USERS = OwnerKind(
    ".owners", "user", lambda uid: pwd.getpwuid(uid).pw_name, lambda name: pwd.getpwnam(name).pw_uid
)
GROUPS = OwnerKind(
    ".groups",
    "group",
    lambda gid: grp.getgrgid(gid).gr_name,
    lambda name: grp.getgrnam(name).gr_gid,
)

OwnerNames = dict[tuple[OwnerKind, int], str]
"""The names of users and groups, by their kind and numeric ID."""


def read_file_owners() -> OwnerNames:
    """Return the names of the users and groups that own the files on the shared disk, by ID.

    The active node saves them on that disk, in one file for users and one for groups. Each line
    has an ID and a name. A malformed line is skipped.
    """
    owners = {}
    for kind in (USERS, GROUPS):
        for line in read_disk_file(kind.file_name).splitlines():
            with contextlib.suppress(ValueError):
                owner_id, name = line.split(maxsplit=1)
                owners[kind, int(owner_id)] = name
    return owners


def walk_breadth_first(root: Path) -> Iterator[os.stat_result]:
    """Yield the status of a directory and of everything in it, the upper levels first."""
    with contextlib.suppress(OSError):
        yield root.stat()
    pending = deque([str(root)])
    while pending:
        # The service may delete files meanwhile.
        with contextlib.suppress(OSError), os.scandir(pending.popleft()) as entries:
            for entry in entries:
                with contextlib.suppress(OSError):
                    yield entry.stat(follow_symlinks=False)
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)


def find_owner_ids() -> set[tuple[OwnerKind, int]]:
    """Return the user and group IDs that own the service's files on the shared disk, except root.

    Only a sample is read: the users of the top-level files, and the users and groups of the first
    files in each directory that the cluster keeps on the disk.
    """
    owner_ids = {(USERS, path.lstat().st_uid) for path in Path(MOUNT_POINT).iterdir()}
    listed = read_listed_directories()
    for directory in select_shared_paths(read_data_directories()):
        is_of_version = get_marker_path(directory, MarkerFile.ADDED_BY_VERSION).exists()
        if is_of_version and directory not in listed:
            continue  # Only the nodes that have installed that version have its accounts.
        files = walk_breadth_first(get_shared_copy_path(directory))
        for status in itertools.islice(files, MAX_SCANNED_FILES):
            owner_ids |= {(USERS, status.st_uid), (GROUPS, status.st_gid)}
    return owner_ids - {(USERS, 0), (GROUPS, 0)}  # The IDs of root are the same everywhere.


def record_file_owners(local_names: OwnerNames) -> set[tuple[OwnerKind, int]]:
    """Write the ID and name of each user and group that owns files on the shared disk to that disk.

    Another node compares these lists with its own accounts, to detect that an ID differs there.
    Names come from the existing lists and from `local_names`. Return the IDs that are in neither.
    """
    recorded = read_file_owners()
    owner_ids = find_owner_ids()
    # A name that is already saved wins, because the node that saved it probably made the files.
    names = {**local_names, **recorded}
    owners = {key: name for key, name in names.items() if key in owner_ids}
    for kind in (USERS, GROUPS):
        text = format_owners(owners, kind)
        if text != format_owners(recorded, kind):
            # The temporary file's name must begin like the final one. Nodes would mistake a file
            # with any other name for the service's data.
            staged_path = Path(MOUNT_POINT, f"{kind.file_name}.new")
            staged_path.write_text(text, encoding="utf-8")
            staged_path.replace(Path(MOUNT_POINT, kind.file_name))
    return owner_ids - owners.keys()


def format_owners(owners: OwnerNames, kind: OwnerKind) -> str:
    """Return the text of the file that lists either the users or the groups by ID."""
    names = {owner_id: name for (other, owner_id), name in owners.items() if other == kind}
    return "".join(f"{owner_id} {name}\n" for owner_id, name in sorted(names.items()))


def resolve_owner_names(owner_ids: Iterable[tuple[OwnerKind, int]], names: OwnerNames) -> None:
    """Look up user and group IDs on this node and add them to `names`, skipping unknown ones."""
    for kind, owner_id in owner_ids:
        with contextlib.suppress(KeyError):
            names[kind, owner_id] = kind.find_name(owner_id)


def find_owner_mismatches(recorded: Mapping[tuple[OwnerKind, int], str]) -> Iterator[DiskFinding]:
    """Yield a warning for each owner of shared files who is missing here or has another ID.

    `recorded` has the user and group names by ID, as the active node has saved them on the disk.
    """
    for (kind, recorded_id), name in recorded.items():
        owner = f"Files on the shared disk belong to {kind.label} {name} (ID {recorded_id})"
        try:
            local_id = kind.find_id(name)
        except KeyError:
            yield DiskFinding(
                "disk_owner_missing",
                f"{owner}, which does not exist on the node, so the service may fail",
                f"Create {name} with the same ID on all nodes",
                PromotionFailure.LIKELY,
            )
            continue
        if local_id != recorded_id:
            yield DiskFinding(
                "disk_owner_differs",
                f"{owner}, but {name} has ID {local_id} on the node, so the service may fail",
                f"Give {name} the same ID on all nodes",
                PromotionFailure.LIKELY,
            )


def warn_about_owner_mismatches(recorded: Mapping[tuple[OwnerKind, int], str]) -> None:
    """Print a warning for each recorded user or group that is missing here or has another ID."""
    for finding in find_owner_mismatches(recorded):
        print(f"{finding}.", flush=True)
