"""Find the shared disk's device, and read files from it whether or not it is mounted."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from agent.directories.path_rules import MOUNT_POINT
from agent.disk.filesystem import run_disk_command
from agent.disk.reservation import DiskError

# In the lab's containers, a directory that all nodes share replaces the device.
LAB_DISK_DIR = "/var/lib/lab-disk"
DISK_RUNTIME_DIR = Path("/run/bootstrap")
IDENTITY_PATH = DISK_RUNTIME_DIR / "identity.json"  # The agent stores Azure's metadata here.
# This file exists from the start of `leave` until nothing on this node uses the disk any more.
# It holds the disk's device number.
UNMOUNTING_FLAG_PATH = DISK_RUNTIME_DIR / "releases_disk"
# The first path is for SCSI disks, and the second for NVMe disks.
DEVICE_PATH_TEMPLATES = ("/dev/disk/azure/scsi1/lun{}", "/dev/disk/azure/data/by-lun/{}")
DEVICE_WAIT_SECONDS = 30  # The disk may take this long to appear after a boot.
DEVICE_POLLS_PER_SECOND = 10
DISK_TIMEOUT_SECONDS = 10
MAX_READ_BYTES = 1 << 20

# O_DIRECT needs an aligned buffer, which mmap provides. The `dd` of Ubuntu 26.04 does not.
READ_BLOCK_SCRIPT = """
import mmap, os, sys
try:
    os.readv(os.open(sys.argv[1], os.O_RDONLY | os.O_DIRECT), [mmap.mmap(-1, 4096)])
except OSError as error:
    sys.exit(str(error))
"""


def is_lab_container() -> bool:
    """Return whether this node is a local test container, where a directory is the shared disk."""
    return os.path.ismount(LAB_DISK_DIR)


def is_active_with_disk() -> bool:
    """Return whether this node has mounted the shared disk, and has not begun to unmount it."""
    return os.path.ismount(MOUNT_POINT) and not UNMOUNTING_FLAG_PATH.exists()


def read_identity_value(key: str) -> str:
    """Return a value from the VM's metadata, or "" if the agent has not stored it."""
    with contextlib.suppress(OSError, ValueError):
        return str(json.loads(IDENTITY_PATH.read_text(encoding="utf-8")).get(key, ""))
    return ""


def wait_for_device() -> str:
    """Wait for udev's link to the shared disk, and return the disk's device path.

    The LUN comes from Azure's instance metadata. Raise `DiskError` on timeout.
    """
    lun = ""
    for _ in range(DEVICE_WAIT_SECONDS * DEVICE_POLLS_PER_SECOND):
        lun = read_identity_value("disk_lun")
        for template in DEVICE_PATH_TEMPLATES:
            if lun and Path(template.format(lun)).exists():
                return os.path.realpath(template.format(lun))
        time.sleep(1 / DEVICE_POLLS_PER_SECOND)
    if lun:
        paths = " and ".join(template.format(lun) for template in DEVICE_PATH_TEMPLATES)
        raise DiskError(
            f"The shared disk is attached at LUN {lun}, but the device links {paths} are missing."
            " On a VM with NVMe disks, install the package azure-vm-utils. Debian 12 lacks that"
            " package, so it needs a VM size without NVMe"
        )
    raise DiskError(
        "The shared disk is not attached to the VM. To attach it, run `active-passive azure up`"
    )


def check_disk_readable(device: str, timeout_seconds: float) -> None:
    """Read one uncached block in a child process, and raise `DiskError` if it fails or hangs."""
    argv = [sys.executable, "-I", "-S", "-c", READ_BLOCK_SCRIPT, device]
    process = subprocess.Popen(argv, stdin=subprocess.DEVNULL)
    try:
        exit_code = process.wait(timeout_seconds)
    except subprocess.TimeoutExpired:  # A process that waits for a disk cannot be killed.
        raise DiskError(
            f"The shared disk is not responding. Reading {device} timed out after"
            f" {timeout_seconds:g} s"
        ) from None
    if exit_code:
        raise DiskError(f"Could not read from the shared disk {device}")


def find_mounted_disk_root() -> Path | None:
    """Return where the shared disk's current content is mounted, or None on a passive node."""
    if is_active_with_disk():
        return Path(MOUNT_POINT)
    return Path(LAB_DISK_DIR) if is_lab_container() else None


def run_debugfs(request: str, output_fd: int | None = None) -> None:
    """Run a debugfs request on the unmounted shared disk, printing to `output_fd` if given."""
    # The option -D bypasses this node's cache, which may be stale.
    argv = ["debugfs", "-D", "-c", "-R", request, wait_for_device()]
    run_disk_command(
        *argv, max_exit_code=1, timeout_seconds=DISK_TIMEOUT_SECONDS, output_fd=output_fd
    )


def query_debugfs(request: str) -> str:
    """Return the output of a debugfs request. It is empty if the file or file system is missing."""
    with tempfile.TemporaryFile() as output:
        run_debugfs(request, output.fileno())
        output.seek(0)
        return output.read(MAX_READ_BYTES).decode(errors="replace")


def print_disk_file(path: str) -> None:
    """Print a file from the shared disk, even if it is not mounted. A missing file is ignored."""
    if find_mounted_disk_root():
        print(read_disk_file(path), end="")
    else:
        run_debugfs(f"cat {path}")


def read_disk_file(path: str) -> str:
    """Return the text of a file on the shared disk, or "" if the file is missing.

    `path` is relative to the disk's root. A node that has not mounted the disk reads with debugfs.
    """
    root = find_mounted_disk_root()
    if root is None:
        return query_debugfs(f"cat {path}")
    try:
        return (root / path).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def query_debugfs_names(path: str) -> set[str]:
    """Return the names in a directory of the unmounted shared disk, including `.` and `..`."""
    # Each line has the form /INODE/MODE/UID/GID/NAME/SIZE/. Unused entries have inode 0. debugfs
    # follows a symbolic link unless it is the last part of the path.
    rows = [line.split("/") for line in query_debugfs(f"ls -p {Path(path)}/.").splitlines()]
    return {row[5] for row in rows if len(row) > 5 and row[1] != "0"}


def list_disk_directory(path: str) -> set[str]:
    """Return the names in a directory of the shared disk. A missing directory counts as empty.

    `path` is relative to the disk's root. A node that has not mounted the disk reads with debugfs.
    """
    root = find_mounted_disk_root()
    if root is None:
        return query_debugfs_names(path) - {".", ".."}
    try:
        return {entry.name for entry in (root / path).iterdir()}
    except FileNotFoundError:
        return set()


def is_disk_directory(path: str) -> bool:
    """Return whether a path leads to a directory on the shared disk, mounted or not."""
    root = find_mounted_disk_root()
    if root is None:
        return bool(query_debugfs_names(path))
    return (root / path).is_dir() and (root / path).resolve().is_relative_to(root)
