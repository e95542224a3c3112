"""Manages the shared disk, which accepts writes only from the newest active node.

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
import struct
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
ATTACHED_SECONDS = 30  # The disk may take this long to appear after a boot.
DISK_TIMEOUT_SECONDS = 10
WATCH_INTERVAL_SECONDS = 10
MAX_DIRTY_BYTES = 64 << 20  # A planned stop may leave this much for `umount` to write.
MAX_FLUSH_WAIT_SECONDS = 300  # A planned stop waits at most this long for a flush.
MOUNTED_DISK_TIMEOUT_SECONDS = 60  # A shorter hang costs less than a failover.
BLKFLSBUF = 0x1261  # This ioctl drops a block device's cached data.


def repair_filesystem(device: str) -> None:
    """Run fsck, which takes seconds after a crash but may take hours if ext4 recorded errors."""
    with Path(device).open("rb") as file:
        (state,) = struct.unpack_from("<H", file.read(2048), 1082)
    if state & 2:
        print(f"The disk at {MOUNT_POINT} has errors: checking all of it. The role waits for that.")
        DISK_CHECK_FLAG_PATH.touch()
    try:
        run_disk_command("fsck.ext4", "-p", device, max_exit_code=1)
    finally:
        DISK_CHECK_FLAG_PATH.unlink(missing_ok=True)


def describe_disk_users() -> str:
    """Return the names and PIDs of processes that use the disk, or "a program" if none is found."""
    processes = set()
    for pattern in ("cwd", "root", "fd/*"):
        for link in Path("/proc").glob(f"[0-9]*/{pattern}"):
            with contextlib.suppress(OSError):  # The process exited or closed the file.
                if f"{os.readlink(link)}/".startswith(f"{MOUNT_POINT}/"):  # noqa: PTH115
                    name = Path(f"/proc/{link.parts[2]}/comm").read_text(encoding="utf-8").strip()
                    processes.add(f"{name} (process {link.parts[2]})")
    return ", ".join(sorted(processes)) or "a program"


def unmount_disk() -> None:
    """Unmount the disk. Raises `DiskError` if it is in use, or hangs."""
    DISK_FLUSH_FLAG_PATH.unlink(missing_ok=True)
    if not os.path.ismount(MOUNT_POINT):
        return
    if run_disk_command(
        "umount", MOUNT_POINT, max_exit_code=32, timeout_seconds=DISK_TIMEOUT_SECONDS
    ):
        # The next node needs the service's data even though unmounting failed.
        run_disk_command(
            "sync",
            "--file-system",
            MOUNT_POINT,
            max_exit_code=1,
            timeout_seconds=DISK_TIMEOUT_SECONDS,
        )
        raise DiskError(f"{describe_disk_users()} still uses the disk on this node: end it")


def attached() -> str:
    """Wait for the shared disk and return its device path. Raise `DiskError` on timeout."""
    number = ""
    for _ in range(10 * ATTACHED_SECONDS):
        with contextlib.suppress(OSError, ValueError):
            number = json.loads(IDENTITY_PATH.read_text(encoding="utf-8")).get("disk_lun", "")
        for device in (path.format(number) for path in DEVICE_PATH_TEMPLATES if number):
            if Path(device).exists():
                return os.path.realpath(device)
        time.sleep(0.1)
    if number:
        missing = " and ".join(path.format(number) for path in DEVICE_PATH_TEMPLATES)
        raise DiskError(
            f"the disk is attached at LUN {number}, but {missing} are missing: with NVMe disks, the"
            " package azure-vm-utils makes that name, and Debian 12 has none"
        )
    raise DiskError("Azure has not attached the disk to this node: run `azure up`")


def check_disk_readable(device: str, seconds: float) -> None:
    """Read one uncached block in a child process, and raise `DiskError` if it fails or hangs."""
    options = "of=/dev/null bs=4096 count=1 iflag=direct status=none"
    run_disk_command("dd", f"if={device}", *options.split(), timeout_seconds=seconds)


def read_dirty_bytes() -> int:
    """Return how many bytes the kernel has yet to write to all disks."""
    lines = Path("/proc/meminfo").read_text(encoding="utf-8").splitlines()
    sizes = {
        name: int(size.split()[0]) for name, _, size in (each.partition(":") for each in lines)
    }
    return (sizes["Dirty"] + sizes["Writeback"]) << 10


def flush_disks(waits_until: float) -> float:
    """Sync all disks, and ask the agent to delay a handover while much data is unwritten.

    The delay ends at the monotonic time `waits_until`. Return that deadline for the next call.
    """
    now = time.monotonic()
    has_backlog = read_dirty_bytes() > MAX_DIRTY_BYTES
    if not has_backlog:
        waits_until = now + MAX_FLUSH_WAIT_SECONDS
    if has_backlog and now < waits_until:
        DISK_FLUSH_FLAG_PATH.touch()
    else:
        DISK_FLUSH_FLAG_PATH.unlink(missing_ok=True)
    # Syncing only this disk would hold it open, which prevents unmounting.
    with contextlib.suppress(DiskError):
        run_disk_command("sync", timeout_seconds=max(WATCH_INTERVAL_SECONDS, waits_until - now))
    return waits_until


def flush_disks_forever() -> None:
    """Sync all disks periodically, and sooner when much data is unwritten."""
    waits_until = time.monotonic() + MAX_FLUSH_WAIT_SECONDS
    while True:
        waits_until = flush_disks(waits_until)
        for _ in range(WATCH_INTERVAL_SECONDS):
            time.sleep(1)
            if DISK_FLUSH_FLAG_PATH.exists() or read_dirty_bytes() > MAX_DIRTY_BYTES:
                break


def watch_disk() -> None:
    """Monitor the disk until it hangs or refuses this node's writes, then raise `DiskError`."""
    device = attached()
    names: dict[int, str] = {}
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
            unknown = record_file_owners(names)
            if unknown and not lookup.is_alive():
                lookup = threading.Thread(
                    target=resolve_user_names, args=(unknown, names), daemon=True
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
    device = attached()
    file = open_exclusively(device)
    reserve_disk(NvmeDisk(file) if "/nvme" in device else ScsiDisk(file), term)
    ioctl(file, BLKFLSBUF)  # Other nodes may have changed blocks that this node has cached.
    # Linux reports writes that were refused in an earlier term once, at the next sync.
    with contextlib.suppress(OSError):
        os.fsync(file)
    is_ready = has_cluster_filesystem(device, file)
    os.close(file)
    if not is_ready:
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
    with contextlib.suppress(OSError, ValueError):
        lines = Path(MOUNT_POINT, OWNERS_FILE_NAME).read_text(encoding="utf-8").splitlines()
        return {int(number): name for number, name in (line.split(maxsplit=1) for line in lines)}
    return {}


def record_file_owners(names: Mapping[int, str]) -> set[int]:
    """Record on the disk who owns its top-level files, and return the UIDs that lack a name.

    On another node, the same UID may belong to a different user.
    """
    recorded = read_file_owners()
    numbers = {each.stat(follow_symlinks=False).st_uid for each in os.scandir(MOUNT_POINT)} - {0}
    known = {**names, **recorded}
    owners = {number: known[number] for number in sorted(numbers & known.keys())}
    if owners != recorded:
        staged = Path(MOUNT_POINT, f"{OWNERS_FILE_NAME}.new")
        staged.write_text("".join(f"{number} {name}\n" for number, name in owners.items()))
        staged.replace(Path(MOUNT_POINT, OWNERS_FILE_NAME))
    return numbers - owners.keys()


def resolve_user_names(numbers: Iterable[int], names: dict[int, str]) -> None:
    """Look up UIDs on this node and add their user names to `names`, skipping unknown ones."""
    for number in numbers:
        with contextlib.suppress(KeyError):
            names[number] = pwd.getpwuid(number).pw_name


def warn_about_uid_mismatches(recorded: Mapping[int, str]) -> None:
    """Warn about each user whose UID on this node differs from the one recorded on the disk."""
    for number, name in recorded.items():
        own: int | str = "no user"
        with contextlib.suppress(KeyError):
            own = pwd.getpwnam(name).pw_uid
        if own != number:
            what = f"files of {name} belong to number {number}, but {name} is {own} here"
            print(f"The disk at {MOUNT_POINT}: {what}: its service may fail.", flush=True)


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
        attached(),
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
