"""Release the shared disk: unmount its directories, flush it, and unmount the disk itself."""

import contextlib
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

from agent.disk.covers import is_covered, mount_cover, unmount_cover
from agent.disk.declarations import DISK_COMMAND, read_declarations
from agent.disk.device import DISK_TIMEOUT_SECONDS, RELEASING_PATH, is_lab_container
from agent.disk.filesystem import run_disk_command
from agent.disk.findings import DiskFinding, PromotionFailure
from agent.disk.holders import describe_holders, find_device_users, find_directory_users
from agent.disk.mounts import find_top_mount, list_disk_binds, try_unmount
from agent.disk.path_rules import MOUNT_POINT
from agent.disk.reservation import DiskError
from agent.disk.service_units import kill_service, stop_units_alone

BUSY_WAIT_SECONDS = 2  # A request that a web server is still handling gets this long to finish.
BUSY_POLL_SECONDS = 0.1


def retry_while_busy(attempt: Callable[[], bool]) -> bool:
    """Repeat an attempt for a short time, and return whether it has succeeded."""
    deadline = time.monotonic() + BUSY_WAIT_SECONDS
    while not attempt():
        if time.monotonic() > deadline:
            return False
        time.sleep(BUSY_POLL_SECONDS)
    return True


def list_bound_directories() -> list[Path]:
    """Return where directories of the shared disk are mounted, even if a cover hides them."""
    return [mount.mount_point for mount in list_disk_binds()]


def stop_dependencies_on_disk() -> None:
    """Stop the service's dependencies that use a shared directory. They run on every node."""
    dependencies = read_declarations().dependencies
    if not dependencies:
        return
    users = set().union(*map(find_directory_users, list_bound_directories()))
    try:
        stop_units_alone({user.unit for user in users} & dependencies, DISK_TIMEOUT_SECONDS)
    except DiskError as error:  # The disk must be flushed anyway.
        print(f"{error}.", file=sys.stderr)


def release_bind(directory: Path) -> None:
    """Unmount a shared directory. If it stays busy, cover it, so that it gets no new writes."""
    if is_covered(directory):  # An earlier attempt has found it busy.
        if find_directory_users(directory):
            return
        unmount_cover(directory)
    is_busy = not retry_while_busy(lambda: try_unmount(directory))
    if is_busy and directory in read_declarations().stored:
        mount_cover(directory)


def flush_filesystem(path: Path) -> None:
    """Write a file system's cached data. That fails if another node has reserved the disk."""
    argv = ["sync", "--file-system", str(path)]
    run_disk_command(*argv, max_exit_code=1, timeout_seconds=DISK_TIMEOUT_SECONDS)


def unmount_disk() -> None:
    """Flush and unmount the shared disk. Raise `DiskError` if it stays in use or hangs."""
    disk = find_top_mount(Path(MOUNT_POINT))
    binds = list_disk_binds()
    if disk or binds:
        with contextlib.suppress(OSError):  # A full /run must not prevent the flush.
            RELEASING_PATH.write_text(str((disk or binds[0]).device), encoding="utf-8")
    # The service may still be running after a disk failure, and would keep its directories busy.
    is_service_stopped = not binds or kill_service()
    stop_dependencies_on_disk()
    if binds and not disk:  # Somebody has unmounted the disk by hand.
        flush_filesystem(binds[0].mount_point)
    if is_service_stopped:
        for directory in list_bound_directories():
            release_bind(directory)
    if disk:
        # An unmount flushes nothing while another mount namespace still has the file system.
        flush_filesystem(disk.mount_point)
        if not list_disk_binds():
            retry_while_busy(lambda: try_unmount(disk.mount_point))
    retry_while_busy(lambda: find_lingering_device() is None)
    if finding := find_remaining_use():
        raise DiskError(f"Could not unmount the shared disk. {finding}")
    RELEASING_PATH.unlink(missing_ok=True)


def find_lingering_device() -> int | None:
    """Return the disk's device if it is unmounted here, but not in every mount namespace."""
    if is_lab_container() or os.path.ismount(MOUNT_POINT):
        return None
    with contextlib.suppress(OSError, ValueError):
        device = int(RELEASING_PATH.read_text(encoding="utf-8"))
        name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").readlink().name
        # Opening the device exclusively would tell the same, but could make a promotion fail.
        if Path("/sys/fs/ext4", name).exists():
            return device
    return None


def find_remaining_use() -> DiskFinding | None:
    """Return what still uses the shared disk on a node that has given it up, or None."""
    mount_points = list_bound_directories()
    if os.path.ismount(MOUNT_POINT):
        mount_points.append(Path(MOUNT_POINT))
    if mount_points:
        users = set().union(*map(find_directory_users, mount_points))
        message = f"{mount_points[0]} is still mounted, although the node is passive"
        if users:
            message += f", and is in use by {describe_holders(users)}"
        remedy = f"Stop the processes that use it, and run `{DISK_COMMAND} leave`"
        # A promotion first unmounts the disk, which works if those processes have ended.
        failure = PromotionFailure.CERTAIN if users else PromotionFailure.LIKELY
        return DiskFinding("disk_still_mounted", message, remedy, failure)
    if device := find_lingering_device():
        return DiskFinding(
            "disk_still_in_use",
            "The shared disk is still mounted in the container or sandbox of"
            f" {describe_holders(find_device_users(device))}",
            "Stop these processes. If they belong to your service, tie their unit to active.target",
            PromotionFailure.CERTAIN,
        )
    return None
