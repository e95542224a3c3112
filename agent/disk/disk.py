"""Manage the shared disk, which accepts writes only from the newest active node.

`take` reserves the disk with the election term as its key, formats it if blank, and mounts it.
`watch` exits when this node can no longer use the disk. `print PATH` prints a file from it.
`leave` unmounts it but keeps the reservation, because a frozen node may resume at any time and
its pending writes must still be refused. active-disk.service runs this module, bundled with
its imports into a file of its own, so the agent can be replaced meanwhile.
"""

import contextlib
import errno
import json
import os
import pwd
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Mapping
from fcntl import ioctl
from pathlib import Path

from agent.disk.filesystem import (
    create_filesystem,
    has_cluster_filesystem,
    has_recorded_errors,
    run_disk_command,
    write_in_use_tag,
)
from agent.disk.reservation import DiskError, NvmeDisk, ScsiDisk, reserve_disk

MOUNT_POINT = "/srv/active"
OWNERS_FILE_NAME = ".owners"  # This file on the disk maps UIDs to user names.
IDENTITY_PATH = Path("/run/bootstrap/identity.json")  # The agent stores Azure's metadata here.
# While this file exists, the agent allows the service more time to start.
DISK_CHECK_FLAG_PATH = Path("/run/bootstrap/checks_disk")
# While this file exists, the agent delays a planned handover.
DISK_FLUSH_FLAG_PATH = Path("/run/bootstrap/saves_disk")
# The first path is for SCSI disks, and the second for NVMe disks.
DEVICE_PATH_TEMPLATES = ("/dev/disk/azure/scsi1/lun{}", "/dev/disk/azure/data/by-lun/{}")
DEVICE_WAIT_SECONDS = 30  # The disk may take this long to appear after a boot.
DEVICE_POLLS_PER_SECOND = 10
DISK_TIMEOUT_SECONDS = 10
WATCH_INTERVAL_SECONDS = 10
MAX_DIRTY_BYTES = 64 << 20  # A planned stop may leave this much for `umount` to write.
MAX_FLUSH_WAIT_SECONDS = 300  # A planned stop waits at most this long for a flush.
MOUNTED_DISK_TIMEOUT_SECONDS = 60  # A shorter hang costs less than a failover.
BLKFLSBUF = 0x1261  # This ioctl drops a block device's cached data.
FSCK_ERRORS_CORRECTED = 1  # This is an exit code of fsck.
UMOUNT_FAILED = 32  # This is an exit code of umount.


def repair_filesystem(device: str) -> None:
    """Run fsck, which takes seconds after a crash but may take hours if ext4 recorded errors."""
    if has_recorded_errors(device):
        print(f"The disk at {MOUNT_POINT} has errors: checking all of it. The role waits for that.")
        DISK_CHECK_FLAG_PATH.touch()
    try:
        run_disk_command("fsck.ext4", "-p", device, max_exit_code=FSCK_ERRORS_CORRECTED)
    finally:
        DISK_CHECK_FLAG_PATH.unlink(missing_ok=True)


def describe_disk_users() -> str:
    """Return the names and PIDs of processes that use the disk, or "a program" if none is found."""
    processes = set()
    for pattern in ("cwd", "root", "fd/*"):
        for link in Path("/proc").glob(f"[0-9]*/{pattern}"):
            pid = link.parts[2]
            with contextlib.suppress(OSError):  # The process exited or closed the file.
                if link.readlink().is_relative_to(MOUNT_POINT):
                    name = Path(f"/proc/{pid}/comm").read_text(encoding="utf-8").strip()
                    processes.add(f"{name} (process {pid})")
    return ", ".join(sorted(processes)) or "a program"


def unmount_disk() -> None:
    """Unmount the disk. Raises `DiskError` if it is in use, or hangs."""
    DISK_FLUSH_FLAG_PATH.unlink(missing_ok=True)
    if not os.path.ismount(MOUNT_POINT):
        return
    exit_code = run_disk_command(
        "umount", MOUNT_POINT, max_exit_code=UMOUNT_FAILED, timeout_seconds=DISK_TIMEOUT_SECONDS
    )
    if exit_code:
        # The next node needs the service's data even though unmounting failed.
        run_disk_command(
            "sync",
            "--file-system",
            MOUNT_POINT,
            max_exit_code=1,
            timeout_seconds=DISK_TIMEOUT_SECONDS,
        )
        raise DiskError(f"{describe_disk_users()} still uses the disk on this node: end it")


def wait_for_device() -> str:
    """Wait for the shared disk and return its device path. Raise `DiskError` on timeout."""
    lun = ""
    for _ in range(DEVICE_WAIT_SECONDS * DEVICE_POLLS_PER_SECOND):
        with contextlib.suppress(OSError, ValueError):
            lun = json.loads(IDENTITY_PATH.read_text(encoding="utf-8")).get("disk_lun", "")
        for template in DEVICE_PATH_TEMPLATES:
            if lun and Path(template.format(lun)).exists():
                return os.path.realpath(template.format(lun))
        time.sleep(1 / DEVICE_POLLS_PER_SECOND)
    if lun:
        paths = " and ".join(template.format(lun) for template in DEVICE_PATH_TEMPLATES)
        raise DiskError(
            f"the disk is attached at LUN {lun}, but {paths} are missing: with NVMe disks, the"
            " package azure-vm-utils makes that name, and Debian 12 has none"
        )
    raise DiskError("Azure has not attached the disk to this node: run `azure up`")


def check_disk_readable(device: str, timeout_seconds: float) -> None:
    """Read one uncached block in a child process, and raise `DiskError` if it fails or hangs."""
    options = ["of=/dev/null", "bs=4096", "count=1", "iflag=direct", "status=none"]
    run_disk_command("dd", f"if={device}", *options, timeout_seconds=timeout_seconds)


def read_dirty_bytes() -> int:
    """Return how many bytes the kernel has yet to write to all disks."""
    dirty_kib = 0
    for line in Path("/proc/meminfo").read_text(encoding="utf-8").splitlines():
        name, size, *_ = line.split()
        if name in ("Dirty:", "Writeback:"):
            dirty_kib += int(size)
    return dirty_kib * 1024


def flush_disks(deadline: float) -> float:
    """Sync all disks, and ask the agent to delay a handover while much data is unwritten.

    The delay ends at the monotonic time `deadline`. Return the deadline for the next call.
    """
    now = time.monotonic()
    has_backlog = read_dirty_bytes() > MAX_DIRTY_BYTES
    if not has_backlog:
        deadline = now + MAX_FLUSH_WAIT_SECONDS
    if has_backlog and now < deadline:
        DISK_FLUSH_FLAG_PATH.touch()
    else:
        DISK_FLUSH_FLAG_PATH.unlink(missing_ok=True)
    # Syncing only this disk would hold it open, which prevents unmounting.
    with contextlib.suppress(DiskError):
        run_disk_command("sync", timeout_seconds=max(WATCH_INTERVAL_SECONDS, deadline - now))
    return deadline


def flush_disks_forever() -> None:
    """Sync all disks periodically, and sooner when much data is unwritten."""
    deadline = time.monotonic() + MAX_FLUSH_WAIT_SECONDS
    while True:
        deadline = flush_disks(deadline)
        for _ in range(WATCH_INTERVAL_SECONDS):
            time.sleep(1)
            if DISK_FLUSH_FLAG_PATH.exists() or read_dirty_bytes() > MAX_DIRTY_BYTES:
                break


def watch_disk() -> None:
    """Monitor the disk until it hangs or refuses this node's writes, then raise `DiskError`."""
    device = wait_for_device()
    user_names: dict[int, str] = {}
    # User lookups may hang, so they run in a thread. That thread must not read the disk,
    # or a hung disk would keep this program from exiting.
    lookup = threading.Thread(
        target=warn_about_uid_mismatches, args=(read_file_owners(),), daemon=True
    )
    lookup.start()
    while True:
        # This fails if the disk refused the write of the previous `touch`.
        run_disk_command("touch", MOUNT_POINT, timeout_seconds=MOUNTED_DISK_TIMEOUT_SECONDS)
        check_disk_readable(device, MOUNTED_DISK_TIMEOUT_SECONDS)
        with contextlib.suppress(OSError):  # The disk may be full.
            unnamed_uids = record_file_owners(user_names)
            if unnamed_uids and not lookup.is_alive():
                lookup = threading.Thread(
                    target=resolve_user_names, args=(unnamed_uids, user_names), daemon=True
                )
                lookup.start()
        time.sleep(WATCH_INTERVAL_SECONDS)


def open_exclusively(device: str) -> int:
    """Open the device exclusively and return its descriptor. Raise `DiskError` if it is busy."""
    check_disk_readable(device, DISK_TIMEOUT_SECONDS)
    try:
        return os.open(device, os.O_RDONLY | os.O_EXCL)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        raise DiskError(
            f"{device} is still in use on this node: end the program that has it mounted"
            f" (`grep -l {MOUNT_POINT} /proc/*/mountinfo`)"
        ) from None


def acquire_disk(term: int) -> None:
    """Reserve the shared disk for an election term, format it if it is blank, and mount it."""
    unmount_disk()  # The previous stop may have been killed before it unmounted.
    device = wait_for_device()
    fd = open_exclusively(device)
    reserve_disk(NvmeDisk(fd) if "/nvme" in device else ScsiDisk(fd), term)
    ioctl(fd, BLKFLSBUF)  # Other nodes may have changed blocks that this node has cached.
    # Linux reports writes that were refused in an earlier term once, at the next sync.
    with contextlib.suppress(OSError):
        os.fsync(fd)
    is_formatted = has_cluster_filesystem(device, fd)
    os.close(fd)
    if not is_formatted:
        create_filesystem(device)
    write_in_use_tag(device)
    repair_filesystem(device)
    Path(MOUNT_POINT).mkdir(parents=True, exist_ok=True)
    # Forbid writes to the bare mount point, because the next mount would hide those files.
    subprocess.run(["chattr", "+i", MOUNT_POINT], capture_output=True, check=False)
    run_disk_command("mount", "-t", "ext4", "-o", "errors=remount-ro", device, MOUNT_POINT)
    # The disk may have been enlarged. A failed resize does not harm the data.
    subprocess.run(["resize2fs", device], capture_output=True, check=False)


def read_file_owners() -> dict[int, str]:
    """Return the user names recorded on the disk by UID, or an empty dict if unreadable."""
    owners = {}
    try:
        for line in Path(MOUNT_POINT, OWNERS_FILE_NAME).read_text(encoding="utf-8").splitlines():
            uid, name = line.split(maxsplit=1)
            owners[int(uid)] = name
    except (OSError, ValueError):
        return {}
    return owners


def record_file_owners(user_names: Mapping[int, str]) -> set[int]:
    """Record on the disk who owns its top-level files, and return the UIDs that lack a name.

    On another node, the same UID may belong to a different user.
    """
    recorded_owners = read_file_owners()
    uids = {entry.stat(follow_symlinks=False).st_uid for entry in os.scandir(MOUNT_POINT)}
    uids.discard(0)  # The UID of root is the same everywhere.
    names_by_uid = {**user_names, **recorded_owners}
    owners = {uid: names_by_uid[uid] for uid in sorted(uids) if uid in names_by_uid}
    if owners != recorded_owners:
        staged_path = Path(MOUNT_POINT, f"{OWNERS_FILE_NAME}.new")
        staged_path.write_text("".join(f"{uid} {name}\n" for uid, name in owners.items()))
        staged_path.replace(Path(MOUNT_POINT, OWNERS_FILE_NAME))
    return uids - owners.keys()


def resolve_user_names(uids: Iterable[int], user_names: dict[int, str]) -> None:
    """Look up UIDs on this node and add them to `user_names`, skipping unknown ones."""
    for uid in uids:
        with contextlib.suppress(KeyError):
            user_names[uid] = pwd.getpwuid(uid).pw_name


def warn_about_uid_mismatches(recorded_owners: Mapping[int, str]) -> None:
    """Warn about each user whose UID on this node differs from the one recorded on the disk."""
    for recorded_uid, name in recorded_owners.items():
        local_uid: int | str = "no user"
        with contextlib.suppress(KeyError):
            local_uid = pwd.getpwnam(name).pw_uid
        if local_uid != recorded_uid:
            print(
                f"The disk at {MOUNT_POINT}: files of {name} belong to number {recorded_uid},"
                f" but {name} is {local_uid} here: its service may fail.",
                flush=True,
            )


def print_disk_file(path: str) -> None:
    """Print a file from the shared disk, even if it is not mounted. A missing file is ignored."""
    if os.path.ismount(MOUNT_POINT):
        with contextlib.suppress(OSError):
            print(Path(MOUNT_POINT, path).read_text(encoding="utf-8"), end="")
        return
    # The option -D bypasses this node's cache, which may be stale.
    run_disk_command(
        "debugfs",
        "-D",
        "-c",
        "-R",
        f"cat {path}",
        wait_for_device(),
        max_exit_code=1,
        timeout_seconds=DISK_TIMEOUT_SECONDS,
    )


def main() -> None:
    """Run the subcommand that the command line names."""
    try:
        match sys.argv[1:]:
            case ["take"]:
                acquire_disk(int(os.environ.get("CLUSTER_TERM", "0")))
            case ["watch"]:
                threading.Thread(target=flush_disks_forever, daemon=True).start()
                watch_disk()
            case ["leave"]:
                unmount_disk()
            case ["print", path]:
                print_disk_file(path)
            case _:
                sys.exit("Use: disk.py take | watch | leave | print PATH")
    except (DiskError, OSError) as error:
        sys.exit(f"The disk at {MOUNT_POINT}: {error}.")


if __name__ == "__main__":
    main()
