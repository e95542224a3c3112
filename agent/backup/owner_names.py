"""Carry the names of the files' owners in a snapshot's tags, because restic restores only IDs.

In another cluster, the same user or group may have another ID.
"""

import contextlib
import os
import stat
from collections.abc import Collection, Mapping
from pathlib import Path

from agent.backup.shared_disk import walk_tree
from agent.directories.owners import GROUPS, USERS, OwnerKind


def name_owners(owners: Collection[tuple[int, int]]) -> dict[str, str]:
    """Return tags such as user-104=mysql, for pairs of a user's and a group's ID."""
    tags = {}
    for pair in owners:
        for kind, owner_id in zip((USERS, GROUPS), pair, strict=True):
            with contextlib.suppress(KeyError):
                tags[f"{kind.label}-{owner_id}"] = kind.find_name(owner_id)
    return tags


def map_changed_ids(tags: Mapping[str, str], kind: OwnerKind) -> dict[int, int]:
    """Return this node's ID for each ID in a snapshot whose name has another one here."""
    ids = {}
    for key, name in tags.items():
        if key.startswith(f"{kind.label}-"):
            try:
                ids[int(key.partition("-")[2])] = kind.find_id(name)
            except KeyError:
                print(f"warning: the {kind.label} {name} owns files, but does not exist here.")
    return {old: new for old, new in ids.items() if old != new}


def pass_on_files_of_root(root: Path) -> None:
    """Give a directory's owner the files that a script has created there as root."""
    owner = root.stat()
    if owner.st_uid == 0:
        return
    for path, status in walk_tree(root):
        if status.st_uid == 0:
            os.lchown(path, owner.st_uid, owner.st_gid)


def correct_owners(root: Path, tags: Mapping[str, str]) -> None:
    """Give restored files to the users and groups that have the same names as in the backup."""
    users = map_changed_ids(tags, USERS)
    groups = map_changed_ids(tags, GROUPS)
    if not users and not groups:
        return
    linked_inodes = set()
    for path, status in walk_tree(root):
        owner = users.get(status.st_uid, -1), groups.get(status.st_gid, -1)
        if owner == (-1, -1) or status.st_ino in linked_inodes:
            continue
        if status.st_nlink > 1:  # Its new ID may be one that is changed too.
            linked_inodes.add(status.st_ino)
        os.lchown(path, *owner)
        if stat.S_ISREG(status.st_mode):  # The kernel has cleared any setuid bit.
            Path(path).chmod(stat.S_IMODE(status.st_mode))
