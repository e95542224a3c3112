"""Release the shared disk: unmount its directories, flush it, and unmount the disk itself."""

import contextlib
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

from agent.directories.conf import read_directories_conf
from agent.directories.empty_tmpfs import mount_empty_tmpfs, unmount_empty_tmpfs
from agent.directories.layout import DISK_COMMAND
from agent.directories.mounts import (
    detach_mount,
    find_top_mount,
    list_bind_mount_points,
    list_bind_mounts_from_disk,
    list_mounts_below,
    read_mounts,
    shows_empty_tmpfs,
    try_unmount,
)
from agent.directories.path_rules import MOUNT_POINT
from agent.disk.device import DISK_TIMEOUT_SECONDS, UNMOUNTING_FLAG_PATH, is_lab_container
from agent.disk.filesystem import run_disk_command
from agent.disk.findings import DiskFinding, PromotionFailure
from agent.disk.processes import find_device_users, find_directory_users
from agent.disk.reservation import DiskError
from agent.disk.service_units import kill_service, stop_units_ignoring_dependencies
from agent.util.process_scan import describe_processes

BUSY_WAIT_SECONDS = 2  # A request that a web server is still handling gets this long to finish.
BUSY_POLL_SECONDS = 0.1


def retry_while_busy(attempt: Callable[[], bool]) -> bool:
    """Call `attempt` until it returns True, for a short time. Return whether it has succeeded."""
    deadline = time.monotonic() + BUSY_WAIT_SECONDS
    while not attempt():
        if time.monotonic() > deadline:
            return False
        time.sleep(BUSY_POLL_SECONDS)
    return True


def stop_dependencies_using_disk() -> None:
    """Stop the systemd units that the service depends on, if they use the shared disk.

    Unlike the service, they keep running when the node becomes passive, and would block `umount`.
    """
    dependency_units = read_directories_conf().dependency_units
    if not dependency_units:
        return
    units_using_disk: set[str] = set()
    for directory in list_bind_mount_points():
        units_using_disk.update(process.unit for process in find_directory_users(directory))
    try:
        stop_units_ignoring_dependencies(units_using_disk & dependency_units, DISK_TIMEOUT_SECONDS)
    except DiskError as error:  # Go on, because the caller must still flush the disk.
        print(f"{error}.", file=sys.stderr)


def detach_other_filesystems(directory: Path) -> None:
    """Detach what somebody has mounted below a directory, because that keeps the directory busy."""
    top = find_top_mount(directory)
    for mount in list_mounts_below(top) if top else ():
        # A detached mount of the shared disk itself could stay in use without a trace.
        has_disk = any(path.is_relative_to(mount.mount_point) for path in list_bind_mount_points())
        if not has_disk and mount in read_mounts():  # An unmount also removes propagated copies.
            with contextlib.suppress(DiskError):  # The caller must still flush the disk.
                detach_mount(mount.mount_point)


def unmount_shared_directory(directory: Path) -> None:
    """Unmount a directory that is bind-mounted from the shared disk.

    If the mount stays busy, put an empty read-only tmpfs on top of it, so that no further process
    can write there. A later call removes that tmpfs and tries again.
    """
    if shows_empty_tmpfs(directory):  # An earlier call has found the mount busy.
        if find_directory_users(directory):
            return
        unmount_empty_tmpfs(directory)
    detach_other_filesystems(directory)
    if retry_while_busy(lambda: try_unmount(directory)):
        return
    # The mount is busy. Block it only if the cluster has made it, and not an administrator. The
    # cluster lists a directory's local copy as stale before it mounts the shared copy there.
    if directory in read_directories_conf().stale_local_copies:
        mount_empty_tmpfs(directory)


def flush_filesystem(path: Path) -> None:
    """Write a file system's cached data. That fails if another node has reserved the disk."""
    argv = ["sync", "--file-system", str(path)]
    run_disk_command(*argv, max_exit_code=1, timeout_seconds=DISK_TIMEOUT_SECONDS)


def save_device_number(device: int) -> None:
    """Save the disk's device number, by which its mounts in other namespaces are found later."""
    with contextlib.suppress(OSError):  # A full /run must not keep the disk from being released.
        UNMOUNTING_FLAG_PATH.write_text(str(device), encoding="utf-8")


def unmount_disk() -> None:
    """Stop the users of the shared disk, unmount its bind mounts, and flush and unmount the disk.

    A busy mount does not end the procedure, because the disk must be flushed before another node
    takes it over. Raise `DiskError` at the end if any mount is left, or at once if the disk hangs.
    """
    disk_mount = find_top_mount(Path(MOUNT_POINT))
    bind_mounts = list_bind_mounts_from_disk()
    if disk_mount or bind_mounts:
        save_device_number((disk_mount or bind_mounts[0]).device)

    is_service_stopped = True
    if bind_mounts:
        # The service may still run after a disk failure, and would keep its directories busy.
        is_service_stopped = kill_service()
    stop_dependencies_using_disk()

    if bind_mounts and not disk_mount:  # Somebody has unmounted the disk by hand.
        flush_filesystem(bind_mounts[0].mount_point)
    if is_service_stopped:
        for mount in list_bind_mounts_from_disk():
            unmount_shared_directory(mount.mount_point)
    if disk_mount:
        # An unmount flushes nothing while another mount namespace still has the file system.
        flush_filesystem(disk_mount.mount_point)
        if not list_bind_mounts_from_disk():
            detach_other_filesystems(disk_mount.mount_point)
            retry_while_busy(lambda: try_unmount(disk_mount.mount_point))

    # Give other namespaces a moment to let go, and then check whether all of the above has worked.
    retry_while_busy(lambda: find_device_mounted_in_other_namespace() is None)
    if leftover_mount := find_leftover_mount():
        raise DiskError(f"Could not unmount the shared disk. {leftover_mount}")
    UNMOUNTING_FLAG_PATH.unlink(missing_ok=True)


def find_device_mounted_in_other_namespace() -> int | None:
    """Return the shared disk's device number if only another mount namespace still mounts it.

    A container or a sandboxed unit keeps its own copy of a mount after we have unmounted ours.
    Return None if the disk is still mounted here, or is mounted nowhere.
    """
    if is_lab_container() or os.path.ismount(MOUNT_POINT):  # A test container has no real disk.
        return None
    with contextlib.suppress(OSError, ValueError):
        # `unmount_disk` has saved the device number in this file.
        device = int(UNMOUNTING_FLAG_PATH.read_text(encoding="utf-8"))
        name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").readlink().name
        # The kernel lists a device here while it is mounted in any namespace. Opening the device
        # exclusively would tell the same, but could make a concurrent mount fail.
        if Path("/sys/fs/ext4", name).exists():
            return device
    return None


def find_leftover_mount() -> DiskFinding | None:
    """Return a warning if this passive node still has the shared disk mounted anywhere, or None.

    The node's next promotion must first remove such a mount, and fails if the mount is busy.
    """
    mount_points = list_bind_mount_points()
    if os.path.ismount(MOUNT_POINT):
        mount_points.append(Path(MOUNT_POINT))
    if mount_points:
        processes = {process for path in mount_points for process in find_directory_users(path)}
        message = f"{mount_points[0]} is still mounted, although the node is passive"
        if processes:
            message += f", and is in use by {describe_processes(processes)}"
        remedy = f"Stop the processes that use it, and run `{DISK_COMMAND} leave`"
        # If no process was found, the next attempt to unmount might succeed.
        failure = PromotionFailure.CERTAIN if processes else PromotionFailure.LIKELY
        return DiskFinding("disk_still_mounted", message, remedy, failure)
    if device := find_device_mounted_in_other_namespace():
        return DiskFinding(
            "disk_still_in_use",
            "The shared disk is still mounted in the container or sandbox of"
            f" {describe_processes(find_device_users(device))}",
            "Stop these processes. If they belong to your service, tie their unit to active.target",
            PromotionFailure.CERTAIN,
        )
    return None
