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

from agent.util.programs import run_program
from agent.version.install.state_files import (
    load_state_file,
    save_state_file,
)

RENUMBERING_STATE_FILE = "renumbering.json"
USER = "user"
GROUP = "group"

# Only the file systems of these directories are searched, which leaves out the shared disk.
LOCAL_DIRECTORIES = ("", "etc", "home", "opt", "run", "srv", "usr", "var", "var/lib", "var/log")
# The IDs in a container's files are not those of the node.
CONTAINER_DIRECTORIES = (
    "var/lib/containerd",
    "var/lib/containers",
    "var/lib/docker",
    "var/lib/machines",
)

CAPABILITY_ATTRIBUTE = "security.capability"
ACL_ATTRIBUTES = ("system.posix_acl_access", "system.posix_acl_default")
# After a header, an ACL has entries of tag, permissions and ID (linux/posix_acl_xattr.h).
ACL_HEADER_BYTES = 4
ACL_ENTRY = struct.Struct("<HHI")
ACL_KIND_BY_TAG = {2: USER, 8: GROUP}
UNCHANGED_OWNER = (-1, -1)  # chown(2) leaves an ID of -1 as it is.


class IdChange(NamedTuple):
    """The change of one user's UID or one group's GID."""

    kind: str
    name: str
    old_id: int
    new_id: int


NewIds = dict[tuple[str | None, int], int]
"""The new ID for each pair of "user" or "group" and an old ID."""

FilePrivileges = dict[str, tuple[int, str]]
"""The mode and the capabilities, in hexadecimal, of each path."""


def walk_local_files(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the path and `lstat` result of every file and directory on the node's local disks.

    Other mounts, such as the shared disk, and the storage of containers are skipped.
    """
    local_devices = {
        (root / name).stat().st_dev for name in LOCAL_DIRECTORIES if (root / name).is_dir()
    }
    skipped = {str(root / name) for name in CONTAINER_DIRECTORIES}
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
                    if status.st_dev not in local_devices or entry.path in skipped:
                        continue
                    pending.append(entry.path)
                yield entry.path, status


def read_xattr(path: str, name: str) -> bytes:
    """Return an extended attribute of a file, or b"" if it has none of that name."""
    with contextlib.suppress(OSError):
        return os.getxattr(path, name, follow_symlinks=False)
    return b""


def get_new_owner(status: os.stat_result, new_ids: NewIds) -> tuple[int, int]:
    """Return a file's new user and group ID. As for chown(2), -1 leaves one unchanged."""
    return new_ids.get((USER, status.st_uid), -1), new_ids.get((GROUP, status.st_gid), -1)


def read_file_privileges(root: Path, new_ids: NewIds) -> FilePrivileges:
    """Return the mode and capabilities of the privileged files whose owner is about to change.

    chown(2) clears a file's setuid and setgid bits and its capabilities, so they must be restored
    afterwards.
    """
    privileges = {}
    for path, status in walk_local_files(root):
        if stat.S_ISREG(status.st_mode) and get_new_owner(status, new_ids) != UNCHANGED_OWNER:
            capabilities = read_xattr(path, CAPABILITY_ATTRIBUTE)
            if capabilities or status.st_mode & (stat.S_ISUID | stat.S_ISGID):
                privileges[path] = (stat.S_IMODE(status.st_mode), capabilities.hex())
    return privileges


def renumber_acls(path: str, new_ids: NewIds) -> None:
    """Replace the old UIDs and GIDs in a file's POSIX access control lists.

    The kernel stores an ACL in an extended attribute, as a header that is followed by entries. The
    tag of an entry says whether its ID is that of a user or a group.
    """
    for name in ACL_ATTRIBUTES:
        acl = read_xattr(path, name)
        entries = list(ACL_ENTRY.iter_unpack(acl[ACL_HEADER_BYTES:]))
        new_entries = []
        for tag, permissions, old_id in entries:
            user_or_group = ACL_KIND_BY_TAG.get(tag)
            new_id = new_ids.get((user_or_group, old_id), old_id)
            new_entries.append((tag, permissions, new_id))
        if new_entries != entries:
            packed = b"".join(ACL_ENTRY.pack(*entry) for entry in new_entries)
            os.setxattr(path, name, acl[:ACL_HEADER_BYTES] + packed, follow_symlinks=False)


def map_new_ids(changes: Sequence[IdChange]) -> NewIds:
    """Return a table in which to look up the new ID for an old UID or GID."""
    return {(change.kind, change.old_id): change.new_id for change in changes}


def chown_local_files(root: Path, new_ids: NewIds) -> None:
    """Replace the old UIDs and GIDs in the owners and ACLs of all files on the local disks."""
    for path, status in walk_local_files(root):
        with contextlib.suppress(FileNotFoundError):
            if (owner := get_new_owner(status, new_ids)) != UNCHANGED_OWNER:
                os.lchown(path, *owner)
            renumber_acls(path, new_ids)


def restore_file_privileges(privileges: FilePrivileges) -> None:
    """Give files back the setuid and setgid bits and the capabilities that chown(2) has cleared."""
    for path, (mode, capabilities) in privileges.items():
        if Path(path).is_file() and not Path(path).is_symlink():
            Path(path).chmod(mode)
            if capabilities:
                os.setxattr(path, CAPABILITY_ATTRIBUTE, bytes.fromhex(capabilities))


def apply_pending_id_changes(root: Path) -> None:
    """Change the UIDs and GIDs that a state file lists as pending, in accounts and in their files.

    The state file is emptied last and each step can be repeated, so calling this again after a
    power cut finishes the work.
    """
    pending = load_state_file(root, RENUMBERING_STATE_FILE)
    if not pending:
        return
    changes = [IdChange(*fields) for fields in pending["moves"]]
    # The files come first, because usermod would change those in the user's home directory.
    chown_local_files(root, map_new_ids(changes))
    restore_file_privileges(pending["privileges"])
    for change in changes:
        program, option = ("usermod", "--uid") if change.kind == USER else ("groupmod", "--gid")
        run_program(program, "--prefix", str(root), option, str(change.new_id), change.name)
    directories = [str(root / name) for name in LOCAL_DIRECTORIES if (root / name).is_dir()]
    run_program("sync", "--file-system", *directories)
    save_state_file(root, RENUMBERING_STATE_FILE, {})


def renumber_accounts(root: Path, changes: Sequence[IdChange]) -> None:
    """Give Unix users and groups new IDs, which must be unused, and chown their files to match."""
    for kind, name, old_id, new_id in changes:
        print(f"Changing the ID of {kind} {name} from {old_id} to {new_id}.")
    privileges = read_file_privileges(root, map_new_ids(changes))
    # The changes are saved first, so that the next run can finish them after a power cut.
    save_state_file(root, RENUMBERING_STATE_FILE, {"moves": changes, "privileges": privileges})
    apply_pending_id_changes(root)
