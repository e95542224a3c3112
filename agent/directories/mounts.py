"""Read the mount table, and find the shared disk's directories in it."""

import os
import re
from pathlib import Path
from typing import NamedTuple

from agent.directories.layout import SHARED_COPIES_NAME
from agent.directories.path_rules import MOUNT_POINT
from agent.disk.device import DISK_TIMEOUT_SECONDS, LAB_DISK_DIR
from agent.disk.filesystem import run_disk_command

EMPTY_TMPFS_SOURCE = "cluster-cover"  # This names the tmpfs that hides a stale local copy.
UMOUNT_FAILED = 32  # This is an exit code of umount.


class Mount(NamedTuple):
    """A line of /proc/PID/mountinfo."""

    mount_id: int
    parent_id: int
    device: int
    root: Path  # This is the mounted directory's path within its file system.
    mount_point: Path
    source: str


def read_mounts(pid: int | str = "self") -> list[Mount]:
    """Return the mounts that a process sees, oldest first."""
    mounts = []
    for line in os.fsdecode(Path(f"/proc/{pid}/mountinfo").read_bytes()).split("\n")[:-1]:
        # See proc(5). The fields in the middle vary in number, and the last one has the options.
        mount_id, parent_id, device, root, mount_point, *_, source, _ = line.split(" ")
        mounts.append(
            Mount(
                mount_id=int(mount_id),
                parent_id=int(parent_id),
                device=os.makedev(*map(int, device.split(":"))),
                root=parse_mount_path(root),
                mount_point=parse_mount_path(mount_point),
                source=source,
            )
        )
    return mounts


def find_top_mount(directory: Path) -> Mount | None:
    """Return the mount that is visible at a directory, or None if it is not a mount point."""
    stack = [mount for mount in read_mounts() if mount.mount_point == directory]
    parent_ids = {mount.parent_id for mount in stack}
    return next((mount for mount in reversed(stack) if mount.mount_id not in parent_ids), None)


def list_mounts_below(top: Mount) -> list[Mount]:
    """Return the mounts in the subdirectories of a mount, each before the one that it is on."""
    mounts = read_mounts()

    def list_descendants(parent: Mount) -> list[Mount]:
        children = [mount for mount in mounts if mount.parent_id == parent.mount_id]
        return [mount for child in children for mount in (*list_descendants(child), child)]

    return [mount for mount in list_descendants(top) if mount.mount_point != top.mount_point]


def parse_mount_path(text: str) -> Path:
    """Return a path from mountinfo, in which the kernel escapes white space in octal."""
    return Path(re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), text))


def list_bind_mounts_from_disk() -> list[Mount]:
    """Return the bind mounts whose source is a directory on the shared disk, newest first."""
    mounts = read_mounts()
    # The disk itself is mounted here. In a test container, a directory stands in for it.
    disk_mount_points = (Path(MOUNT_POINT), Path(LAB_DISK_DIR))
    disk_mounts = [mount for mount in mounts if mount.mount_point in disk_mount_points]
    bind_mounts = []
    for mount in reversed(mounts):
        if mount in disk_mounts:
            continue
        is_on_same_filesystem = any(
            mount.device == disk.device and mount.root.is_relative_to(disk.root)
            for disk in disk_mounts
        )
        # If somebody has unmounted the disk itself, its device is unknown. A bind mount can still
        # be recognized by its source, which lies in the directory that holds all shared copies.
        is_shared_copy = SHARED_COPIES_NAME in mount.root.parts
        if is_on_same_filesystem or is_shared_copy:
            bind_mounts.append(mount)
    return bind_mounts


def list_bind_mount_points() -> list[Path]:
    """Return where directories of the shared disk are mounted, even below another mount."""
    return [mount.mount_point for mount in list_bind_mounts_from_disk()]


def shows_shared_copy(directory: Path) -> bool:
    """Return whether the topmost mount at a directory is its copy on the shared disk."""
    return find_top_mount(directory) in list_bind_mounts_from_disk()


def shows_empty_tmpfs(directory: Path) -> bool:
    """Return whether the topmost mount at a directory is the tmpfs that hides its local copy."""
    mount = find_top_mount(directory)
    return mount is not None and mount.source == EMPTY_TMPFS_SOURCE


def try_unmount(mount_point: Path) -> bool:
    """Unmount a directory, and return whether that worked. Raise `DiskError` if it hangs."""
    exit_code = run_disk_command(
        "umount",
        str(mount_point),
        max_exit_code=UMOUNT_FAILED,
        timeout_seconds=DISK_TIMEOUT_SECONDS,
    )
    return exit_code == 0


def detach_mount(mount_point: Path) -> None:
    """Unmount a directory even if processes still use it."""
    run_disk_command("umount", "--lazy", str(mount_point), timeout_seconds=DISK_TIMEOUT_SECONDS)
