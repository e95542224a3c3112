"""The disk that goes with the role: it takes writes from the newest active node alone.

`disk.py take` reserves the disk with the term as its key, and mounts it. The first time it also
makes the file system. `disk.py watch` ends when this node can't use it any more. `disk.py leave`
unmounts the disk, and leaves it reserved: a node that was frozen may wake up at any time, and the
disk must still refuse what that node has not written yet. `disk.py print PATH` shows a file on it.

Each node has it as a file of its own, joined of this module and those that it imports. Agents come
and go while active-disk.service runs it.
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
OWNERS_FILE_NAME = ".owners"  # in that folder
IDENTITY_PATH = Path("/run/bootstrap/identity.json")  # the agent's: what Azure says of this node
DISK_CHECK_FLAG_PATH = Path(
    "/run/bootstrap/checks_disk"
)  # tells the agent to wait for longer than usual
DISK_FLUSH_FLAG_PATH = Path("/run/bootstrap/saves_disk")  # tells the agent not to hand over yet
DEVICE_PATH_TEMPLATES = (
    "/dev/disk/azure/scsi1/lun{}",
    "/dev/disk/azure/data/by-lun/{}",
)  # SCSI, NVMe
ATTACHED_SECONDS = 30  # after a boot, until the disk appears
DISK_TIMEOUT_SECONDS = 10  # then it hangs
WATCH_INTERVAL_SECONDS = 10
MAX_DIRTY_BYTES = 64 << 20  # what a planned stop may leave for `umount`
MAX_FLUSH_WAIT_SECONDS = 300  # a planned stop waits for no more
MOUNTED_DISK_TIMEOUT_SECONDS = (
    60  # while it is in use: a shorter hang costs less than another node's start
)
BLKFLSBUF = 0x1261  # for ioctl(2)


def repair_filesystem(device: str) -> None:
    """Repair the file system: seconds after a crash, but perhaps hours if it has errors."""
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
    """Which programs have a file or their working folder on the disk."""
    found = set()
    for pattern in ("cwd", "root", "fd/*"):
        for link in Path("/proc").glob(f"[0-9]*/{pattern}"):
            with contextlib.suppress(OSError):  # it has ended, or closed the file
                if f"{os.readlink(link)}/".startswith(f"{MOUNT_POINT}/"):  # noqa: PTH115
                    name = Path(f"/proc/{link.parts[2]}/comm").read_text(encoding="utf-8").strip()
                    found.add(f"{name} (process {link.parts[2]})")
    return ", ".join(sorted(found)) or "a program"


def unmount_disk() -> None:
    """Unmount the disk. Raises `DiskError` if it is in use, or hangs."""
    DISK_FLUSH_FLAG_PATH.unlink(missing_ok=True)
    if not os.path.ismount(MOUNT_POINT):
        return
    if run_disk_command(
        "umount", MOUNT_POINT, max_exit_code=32, timeout_seconds=DISK_TIMEOUT_SECONDS
    ):
        # What the service has written must be there for the next node all the same.
        run_disk_command(
            "sync",
            "--file-system",
            MOUNT_POINT,
            max_exit_code=1,
            timeout_seconds=DISK_TIMEOUT_SECONDS,
        )
        raise DiskError(f"{describe_disk_users()} still uses the disk on this node: end it")


def attached() -> str:
    """The disk's path, as soon as the disk is there. Raises `DiskError`."""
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
    """Read past all caches: a disk that hangs must not hang this program. Raises `DiskError`."""
    options = "of=/dev/null bs=4096 count=1 iflag=direct status=none"
    run_disk_command("dd", f"if={device}", *options.split(), timeout_seconds=seconds)


def read_dirty_bytes() -> int:
    """What the kernel has yet to write, to all disks."""
    lines = Path("/proc/meminfo").read_text(encoding="utf-8").splitlines()
    sizes = {
        name: int(size.split()[0]) for name, _, size in (each.partition(":") for each in lines)
    }
    return (sizes["Dirty"] + sizes["Writeback"]) << 10


def flush_disks(waits_until: float) -> float:
    """Have all that was written on the disk. While that is much, the agent does not hand over.

    It waits until the given time at most; gives the time for the next call.
    """
    now, is_much = time.monotonic(), read_dirty_bytes() > MAX_DIRTY_BYTES
    waits_until = waits_until if is_much else now + MAX_FLUSH_WAIT_SECONDS
    if is_much and now < waits_until:
        DISK_FLUSH_FLAG_PATH.touch()
    else:
        DISK_FLUSH_FLAG_PATH.unlink(missing_ok=True)
    # Of all disks: to sync one alone, a program has it open, and it can't be unmounted.
    with contextlib.suppress(DiskError):
        run_disk_command("sync", timeout_seconds=max(WATCH_INTERVAL_SECONDS, waits_until - now))
    return waits_until


def flush_disks_forever() -> None:
    """Save every ten seconds, and at once where much was written."""
    waits_until = time.monotonic() + MAX_FLUSH_WAIT_SECONDS
    while True:
        waits_until = flush_disks(waits_until)
        for _ in range(WATCH_INTERVAL_SECONDS):
            time.sleep(1)
            if DISK_FLUSH_FLAG_PATH.exists() or read_dirty_bytes() > MAX_DIRTY_BYTES:
                break


def watch_disk() -> None:
    """Raise `DiskError` when the disk hangs, or takes nothing from this node any more."""
    device = attached()
    names: dict[int, str] = {}
    # A directory of users may hang, so a thread asks it. That thread must not read the disk: if the
    # disk hangs, this program could not end.
    asking = threading.Thread(
        target=warn_about_uid_mismatches, args=(read_file_owners(),), daemon=True
    )
    asking.start()
    while True:
        run_disk_command(
            "touch", MOUNT_POINT, timeout_seconds=MOUNTED_DISK_TIMEOUT_SECONDS
        )  # fails if the last one's write was refused
        check_disk_readable(device, MOUNTED_DISK_TIMEOUT_SECONDS)
        with contextlib.suppress(OSError):  # it may be full
            unknown = record_file_owners(names)
            if unknown and not asking.is_alive():
                asking = threading.Thread(
                    target=resolve_user_names, args=(unknown, names), daemon=True
                )
                asking.start()
        time.sleep(WATCH_INTERVAL_SECONDS)


def open_exclusively(device: str) -> int:
    """The disk for this program alone. Raises `DiskError`, `OSError`."""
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
    """Reserve the disk with this term, and mount it. Raises `DiskError`, `OSError`."""
    unmount_disk()  # the last stop may have been killed before it came to that
    device = attached()
    file = open_exclusively(device)
    reserve_disk(NvmeDisk(file) if "/nvme" in device else ScsiDisk(file), term)
    ioctl(file, BLKFLSBUF)  # this node may remember what others have changed since
    with contextlib.suppress(OSError):  # writes that the disk refused this node in an earlier term:
        os.fsync(file)  # Linux tells them once, to whoever syncs next
    is_ready = has_cluster_filesystem(device, file)
    os.close(file)
    if not is_ready:
        create_filesystem(device)
    write_in_use_tag(device)
    repair_filesystem(device)
    Path(MOUNT_POINT).mkdir(parents=True, exist_ok=True)
    # Nobody can write there while the disk is away: the next mount would hide those files.
    subprocess.run(["chattr", "+i", MOUNT_POINT], capture_output=True, check=False)
    run_disk_command("mount", "-t", "ext4", "-o", "errors=remount-ro", device, MOUNT_POINT)
    # The disk may be bigger than it was. If this fails, the data is there all the same.
    subprocess.run(["resize2fs", device], capture_output=True, check=False)


def read_file_owners() -> dict[int, str]:
    """The names of those whose files are on the disk, by their number."""
    with contextlib.suppress(OSError, ValueError):
        lines = Path(MOUNT_POINT, OWNERS_FILE_NAME).read_text(encoding="utf-8").splitlines()
        return {int(number): name for number, name in (line.split(maxsplit=1) for line in lines)}
    return {}


def record_file_owners(names: Mapping[int, str]) -> set[int]:
    """Note these names on the disk. On another node, a number may be somebody else's.

    Returns the numbers that have no name yet.
    """
    noted = read_file_owners()
    numbers = {each.stat(follow_symlinks=False).st_uid for each in os.scandir(MOUNT_POINT)} - {0}
    known = {**names, **noted}
    now = {number: known[number] for number in sorted(numbers & known.keys())}
    if now != noted:
        staged = Path(MOUNT_POINT, f"{OWNERS_FILE_NAME}.new")
        staged.write_text("".join(f"{number} {name}\n" for number, name in now.items()))
        staged.replace(Path(MOUNT_POINT, OWNERS_FILE_NAME))
    return numbers - now.keys()


def resolve_user_names(numbers: Iterable[int], names: dict[int, str]) -> None:
    """Add the names that these users have on this node."""
    for number in numbers:
        with contextlib.suppress(KeyError):
            names[number] = pwd.getpwuid(number).pw_name


def warn_about_uid_mismatches(noted: Mapping[int, str]) -> None:
    """Say which users have another number on this node than their files on the disk."""
    for number, name in noted.items():
        own: int | str = "no user"
        with contextlib.suppress(KeyError):
            own = pwd.getpwnam(name).pw_uid
        if own != number:
            what = f"files of {name} belong to number {number}, but {name} is {own} here"
            print(f"The disk at {MOUNT_POINT}: {what}: its service may fail.", flush=True)


def print_disk_file(path: str) -> None:
    """Print a file on the disk, also on a node that does not have it; nothing if it is missing."""
    if os.path.ismount(MOUNT_POINT):
        with contextlib.suppress(OSError):
            print(Path(MOUNT_POINT, path).read_text(encoding="utf-8"), end="")
        return
    # Past what this node remembers of it.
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
    """Do what the words say."""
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
