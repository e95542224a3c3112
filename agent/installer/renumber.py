"""Changes the numeric IDs of users and groups, and of all their files on the node's own disks.

The plan is saved first, so that the next attempt finishes a change that a power cut interrupted.
"""

import contextlib
import os
import stat
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from agent.installer.tools import call_tool, load_record, save_record

RENUMBERING_RECORD = "renumbering.json"
USER = "user"
GROUP = "group"

# Only the file systems of these directories are searched, which leaves out the shared disk.
LOCAL_TREES = ("", "etc", "home", "opt", "run", "srv", "usr", "var", "var/lib", "var/log")
# The IDs in a container's files are not those of the node.
CONTAINER_TREES = ("var/lib/containerd", "var/lib/containers", "var/lib/docker", "var/lib/machines")

CAPABILITY_ATTRIBUTE = "security.capability"
ACL_ATTRIBUTES = ("system.posix_acl_access", "system.posix_acl_default")
# After a header, an ACL has entries of tag, permissions and ID (linux/posix_acl_xattr.h).
ACL_HEADER_BYTES = 4
ACL_ENTRY = struct.Struct("<HHI")
ACL_KIND_BY_TAG = {2: USER, 8: GROUP}


class Move(NamedTuple):
    """The change of one user's or group's ID."""

    kind: str
    name: str
    old_id: int
    new_id: int


NewIds = dict[tuple[str | None, int], int]
"""The new ID for each kind and old ID."""


def walk_local_files(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the path and status of everything on the node's own file systems."""
    devices = {(root / tree).stat().st_dev for tree in LOCAL_TREES if (root / tree).is_dir()}
    skipped = {str(root / tree) for tree in CONTAINER_TREES}
    pending = [str(root)]
    while pending:
        # Other programs may delete files meanwhile.
        with contextlib.suppress(FileNotFoundError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                try:
                    status = entry.stat(follow_symlinks=False)
                except OSError:  # It may also be the mount point of a dead network share.
                    continue
                if stat.S_ISDIR(status.st_mode):
                    if status.st_dev not in devices or entry.path in skipped:
                        continue
                    pending.append(entry.path)
                yield entry.path, status


def read_attribute(path: str, name: str) -> bytes:
    """Return an extended attribute of a file, or b"" if it has none of that name."""
    with contextlib.suppress(OSError):
        return os.getxattr(path, name, follow_symlinks=False)
    return b""


def choose_owner(status: os.stat_result, new_ids: NewIds) -> tuple[int, int]:
    """Return a file's new user and group ID. As for chown(2), -1 leaves one unchanged."""
    return new_ids.get((USER, status.st_uid), -1), new_ids.get((GROUP, status.st_gid), -1)


def list_privileges(root: Path, new_ids: NewIds) -> dict[str, tuple[int, str]]:
    """Return the mode and capabilities of each file that would lose them with a new owner."""
    privileges = {}
    for path, status in walk_local_files(root):
        if stat.S_ISREG(status.st_mode) and choose_owner(status, new_ids) != (-1, -1):
            capabilities = read_attribute(path, CAPABILITY_ATTRIBUTE)
            if capabilities or status.st_mode & (stat.S_ISUID | stat.S_ISGID):
                privileges[path] = (stat.S_IMODE(status.st_mode), capabilities.hex())
    return privileges


def renumber_acls(path: str, new_ids: NewIds) -> None:
    """Replace the old IDs in a file's access control lists."""
    for name in ACL_ATTRIBUTES:
        acl = read_attribute(path, name)
        entries = list(ACL_ENTRY.iter_unpack(acl[ACL_HEADER_BYTES:]))
        new_entries = [
            (tag, permissions, new_ids.get((ACL_KIND_BY_TAG.get(tag), number), number))
            for tag, permissions, number in entries
        ]
        if new_entries != entries:
            packed = b"".join(ACL_ENTRY.pack(*entry) for entry in new_entries)
            os.setxattr(path, name, acl[:ACL_HEADER_BYTES] + packed, follow_symlinks=False)


def map_new_ids(moves: Sequence[Move]) -> NewIds:
    """Return the new IDs of the moves, by kind and old ID."""
    return {(move.kind, move.old_id): move.new_id for move in moves}


def finish_renumbering(root: Path) -> None:
    """Carry out the saved plan, if there is one. Each step may be repeated."""
    plan = load_record(root, RENUMBERING_RECORD)
    if not plan:
        return
    moves = [Move(*move) for move in plan["moves"]]
    new_ids = map_new_ids(moves)
    for path, status in walk_local_files(root):
        with contextlib.suppress(FileNotFoundError):
            if (owner := choose_owner(status, new_ids)) != (-1, -1):
                os.lchown(path, *owner)
            renumber_acls(path, new_ids)
    for path, (mode, capabilities) in plan["privileges"].items():
        if Path(path).is_file() and not Path(path).is_symlink():
            Path(path).chmod(mode)
            if capabilities:
                os.setxattr(path, CAPABILITY_ATTRIBUTE, bytes.fromhex(capabilities))
    # The files come first, because usermod would change those in the user's home directory.
    for move in moves:
        tool, option = ("usermod", "--uid") if move.kind == USER else ("groupmod", "--gid")
        call_tool(tool, "--prefix", str(root), option, str(move.new_id), move.name)
    trees = [str(root / tree) for tree in LOCAL_TREES if (root / tree).is_dir()]
    call_tool("sync", "--file-system", *trees)
    save_record(root, RENUMBERING_RECORD, {})


def renumber_accounts(root: Path, moves: Sequence[Move]) -> None:
    """Give users and groups new IDs, which must all be unused."""
    for move in moves:
        print(f"Changing the ID of {move.kind} {move.name} from {move.old_id} to {move.new_id}.")
    privileges = list_privileges(root, map_new_ids(moves))
    save_record(root, RENUMBERING_RECORD, {"moves": moves, "privileges": privileges})
    finish_renumbering(root)
