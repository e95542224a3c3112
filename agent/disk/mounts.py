"""Read the mount table, and find the shared disk's directories in it."""

import os
import re
from pathlib import Path
from typing import NamedTuple

from agent.disk.declarations import STORE_NAME
from agent.disk.device import DISK_TIMEOUT_SECONDS, LAB_DISK_DIR
from agent.disk.filesystem import run_disk_command
from agent.disk.path_rules import MOUNT_POINT

COVER_SOURCE = "cluster-cover"  # `findmnt` shows this as the source of a cover (covers.py).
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


def parse_mount_path(text: str) -> Path:
    """Return a path from mountinfo, in which the kernel escapes white space in octal."""
    return Path(re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), text))


def list_disk_binds() -> list[Mount]:
    """Return the bind mounts of the shared disk's directories, newest first."""
    mounts = read_mounts()
    # The disk itself is mounted here. In a local test cluster, `LAB_DISK_DIR` stands in for it.
    own_paths = (Path(MOUNT_POINT), Path(LAB_DISK_DIR))
    disks = [mount for mount in mounts if mount.mount_point in own_paths]
    binds = []
    for mount in reversed(mounts):
        is_from_disk = any(
            mount.device == disk.device and mount.root.is_relative_to(disk.root) for disk in disks
        )
        # The bound directories are in the disk's directory `STORE_NAME`. That name in the source
        # path identifies a bind mount even after somebody has unmounted the disk itself.
        if (is_from_disk or STORE_NAME in mount.root.parts) and mount not in disks:
            binds.append(mount)
    return binds


def is_bound(directory: Path) -> bool:
    """Return whether a directory shows its copy on the shared disk."""
    return find_top_mount(directory) in list_disk_binds()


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
