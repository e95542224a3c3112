"""Tell a node's own disks from other file systems, and find the volumes of a container on them."""

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from agent.util.files import read_optional_text

LOCAL_FILE_SYSTEMS = ("btrfs", "ext2", "ext3", "ext4", "f2fs", "xfs", "zfs")
MOUNT_LINE_PATTERN = re.compile(r"^\d+ \d+ (\S+) (\S+) (\S+) (r[ow])\b.*? - (\S+)", re.MULTILINE)
FSTAB_LINE_PATTERN = re.compile(r"^[ \t]*[^#\s]\S*[ \t]+(/\S+)[ \t]+(\S+)", re.MULTILINE)


class TableEntry(NamedTuple):
    """A line of /proc/PID/mountinfo."""

    device: str
    source: str  # This is the mounted directory's path within its file system.
    target: str
    access: str  # This is "ro" or "rw".
    file_system: str


def unescape_mount_field(text: str) -> str:
    """Return a field of a mount table, in which white space is escaped in octal."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), text)


def read_mount_table(root: Path, pid: str = "self") -> list[TableEntry]:
    """Return the mounts that a process sees, or none if it has exited."""
    try:
        text = os.fsdecode((root / "proc" / pid / "mountinfo").read_bytes())
    except OSError:
        return []
    lines = MOUNT_LINE_PATTERN.findall(text)
    return [TableEntry(*map(unescape_mount_field, fields)) for fields in lines]


def is_local_mount(target: str, file_system: str) -> bool:
    """Return whether a mount is a disk of the node, or stands in for one, as a container's /var."""
    is_stand_in = file_system in ("overlay", "tmpfs") and target in ("/etc", "/srv", "/var")
    return is_stand_in or file_system in LOCAL_FILE_SYSTEMS


def list_foreign_mounts(root: Path, table: Sequence[TableEntry]) -> set[str]:
    """Return the mount points of network shares and of memory, even if they are not mounted now."""
    root_devices = {entry.device for entry in table if entry.target == "/"}
    mounts = [(each.target, each.file_system) for each in table if each.device not in root_devices]
    for target, kind in FSTAB_LINE_PATTERN.findall(read_optional_text(root / "etc/fstab") or ""):
        if kind not in ("auto", "none"):  # These stand for a disk and for a bind mount.
            mounts.append((unescape_mount_field(target).rstrip("/"), kind))
    return {target for target, kind in mounts if not is_local_mount(target, kind)}


def list_volumes(container: Sequence[TableEntry], node: Sequence[TableEntry]) -> Iterator[str]:
    """Yield the node's path of everything that a container has mounted for writing."""
    for volume in container:
        source = PurePosixPath(volume.source)
        matches = [
            entry
            for entry in node
            if entry.device == volume.device and source.is_relative_to(entry.source)
        ]
        is_inherited = any(entry.target == volume.target for entry in matches)
        if matches and volume.access == "rw" and volume.target != "/" and not is_inherited:
            nearest = max(matches, key=lambda entry: len(entry.source))
            yield str(PurePosixPath(nearest.target, source.relative_to(nearest.source)))
