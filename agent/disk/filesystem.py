"""What is on a disk. It gets a file system only if no data can be there."""

import os
import subprocess
import uuid
from typing import NamedTuple

from agent.disk.reservation import DiskError

FILESYSTEM_LABEL = b"cluster-active"  # of a finished file system, at most 16 bytes
IN_USE_TAG = (
    b"azure-active-passive-cluster has data on this disk\n"  # in the boot block: ext4 leaves it
)
FORMATTING_TAG = (
    b"azure-active-passive-cluster has not yet finished the file system "  # and its UUID
)
LEGACY_FORMATTING_TAG = (
    b"azure-active-passive-cluster is making a file system on this disk\n"  # 0.4.0
)
TAG_OFFSET_FROM_END_BYTES = 1 << 20  # so far before the end it says so
EDGE_SCAN_BYTES = (
    4 << 20
)  # other file systems, partitions and volumes leave a trace at one of the ends
BLOCK_GROUP_BYTES = 1 << 27  # of an ext4 with blocks of 4096 bytes
FIRST_PARTITION_OFFSET_BYTES = 1 << 20  # so far after the beginning of a disk its first one begins
MAX_SCAN_SAMPLES = 1024  # where a disk is read that seems to be empty: a second or two


def run_disk_command(
    *words: str, max_exit_code: int = 0, timeout_seconds: float | None = None
) -> int:
    """Run a program; gives its exit code, which is `most` at most. Raises `DiskError`."""
    program = subprocess.Popen(words, stdin=subprocess.DEVNULL)
    try:
        code = program.wait(timeout_seconds)
    except subprocess.TimeoutExpired:  # and it can't be killed while it waits for the disk
        raise DiskError(
            f"the disk does not answer: `{words[0]}` took {timeout_seconds:g} s"
        ) from None
    if not 0 <= code <= max_exit_code:
        raise DiskError(f"`{' '.join(words)}` ended with exit code {code}")
    return code


class Ext4Superblock(NamedTuple):
    """What a superblock says."""

    label: bytes
    uuid: bytes
    was_mounted: bool


def find_ext4_superblocks(file: int) -> dict[int, Ext4Superblock]:
    """The superblock of an ext4, and the copies that are left of it, by their block."""
    groups = sorted({base**power for base in (3, 5, 7) for power in range(12)})
    places = {
        0: 1024,
        **{group * BLOCK_GROUP_BYTES // 4096: group * BLOCK_GROUP_BYTES for group in groups},
    }
    found = {}
    for block, place in places.items():
        each = os.pread(file, 1024, place)
        if each[56:58] == b"\x53\xef":
            found[block] = Ext4Superblock(
                each[120:136].rstrip(b"\0"), each[104:120], any(each[44:48])
            )
    return found


def list_disk_signatures(device: str) -> set[str]:
    """The file systems, partition tables, volumes and the like that have a signature there."""
    words = ["wipefs", "--noheadings", "--output", "TYPE", device]  # it only lists them
    listed = subprocess.run(words, capture_output=True, text=True, check=False)
    if listed.returncode:
        raise DiskError(f"`wipefs {device}` ended with exit code {listed.returncode}")
    return {*listed.stdout.split()}


def is_disk_blank(file: int) -> bool:
    """Whether no data can be there: nothing at the ends, where copies would be, or in between."""
    end = os.lseek(file, 0, os.SEEK_END)
    step = BLOCK_GROUP_BYTES // 2 * (1 + end // BLOCK_GROUP_BYTES * 2 // MAX_SCAN_SAMPLES)
    places = {0: EDGE_SCAN_BYTES, max(0, end - EDGE_SCAN_BYTES): EDGE_SCAN_BYTES}
    quarter = end // 4 & -4096  # where XFS has copies
    for begin, every in (
        (step, step),
        (step + FIRST_PARTITION_OFFSET_BYTES, step),
        (quarter, quarter),
    ):
        places |= dict.fromkeys(range(begin, end - 4096, every), 4096)
    parts = (os.pread(file, size, place) for place, size in places.items())
    return not (find_ext4_superblocks(file) or any(part != bytes(len(part)) for part in parts))


def has_cluster_filesystem(device: str, file: int) -> bool:
    """Whether there is one of ours; False if we may make one, as no data is there.

    Whatever else is on the disk stays as it is: `DiskError`.
    """
    found, kinds = find_ext4_superblocks(file), list_disk_signatures(device)
    named = any(each.label == FILESYSTEM_LABEL for each in found.values())
    if 0 in found and (named or os.pread(file, len(IN_USE_TAG), 0) == IN_USE_TAG):
        return True
    end = os.lseek(file, 0, os.SEEK_END) - TAG_OFFSET_FROM_END_BYTES
    words, making = (
        os.pread(file, len(FORMATTING_TAG), end),
        os.pread(file, 16, end + len(FORMATTING_TAG)),
    )
    unfinished = all(
        each == Ext4Superblock(b"", making, was_mounted=False) for each in found.values()
    )
    if (words == FORMATTING_TAG and unfinished and kinds <= {"ext4"}) or is_disk_blank(file):
        return False
    raise DiskError(describe_unusable_disk(device, found, kinds))


def describe_unusable_disk(device: str, found: dict[int, Ext4Superblock], kinds: set[str]) -> str:
    """Why the cluster does not use this disk, and what an administrator can do."""
    stays = f"and stays as it is: {device}"
    if 0 in found:
        name = found[0].label.decode("utf-8", "replace") or "nameless"
        remedy = f"`e2label {device} {FILESYSTEM_LABEL.decode()}`"
        return f"its file system is {name}, {stays}. If it is the cluster's: {remedy}"
    if found:
        remedy = f"`e2fsck -b {min(found)} {device}`"
        return f"the beginning of its file system was overwritten, {stays}. To repair it: {remedy}"
    kind = ", ".join(sorted(kinds)) or "of an unknown kind"
    return f"it has data that is not the cluster's, {stays} ({kind})"


def create_filesystem(device: str) -> None:
    """Make an ext4, and name it when it is complete: without that name it is made again."""
    made = uuid.uuid4()
    with open(device, "r+b", buffering=0) as file:  # noqa: PTH123 - a device
        end = file.seek(0, os.SEEK_END) - TAG_OFFSET_FROM_END_BYTES
        os.pwrite(file.fileno(), FORMATTING_TAG + made.bytes, end)
        os.fsync(file.fileno())
    # Without the last MiB, which has these words. The first mount adds it.
    words = ["-q", "-b", "4096", "-E", "nodiscard", "-U", str(made), device, str(end // 4096)]
    run_disk_command("mkfs.ext4", *words)
    run_disk_command("e2label", device, FILESYSTEM_LABEL.decode())


def write_in_use_tag(device: str) -> None:
    """Say on the disk that it has data: so the cluster knows it by any name, and keeps it."""
    with open(device, "r+b", buffering=0) as file:  # noqa: PTH123 - a device
        os.pwrite(file.fileno(), IN_USE_TAG, 0)
        end = file.seek(0, os.SEEK_END) - TAG_OFFSET_FROM_END_BYTES
        # Agents of 0.4.0 make a file system again because of their words. A file may begin alike.
        if os.pread(file.fileno(), 99, end).startswith((FORMATTING_TAG, LEGACY_FORMATTING_TAG)):
            os.pwrite(file.fileno(), IN_USE_TAG.ljust(99, b"\0"), end)
        os.fsync(file.fileno())
