"""Inspects the shared disk, and formats it only if it cannot hold any data."""

import os
import subprocess
import uuid
from typing import NamedTuple

from agent.disk.reservation import DiskError

FILESYSTEM_LABEL = b"cluster-active"  # An ext4 label has at most 16 bytes.
# This tag goes into the boot block, which ext4 does not use.
IN_USE_TAG = b"azure-active-passive-cluster has data on this disk\n"
# This tag goes near the end of the disk, followed by the new file system's UUID.
FORMATTING_TAG = b"azure-active-passive-cluster has not yet finished the file system "
# Version 0.4.0 wrote this tag instead.
LEGACY_FORMATTING_TAG = b"azure-active-passive-cluster is making a file system on this disk\n"
TAG_OFFSET_FROM_END_BYTES = 1 << 20
EDGE_SCAN_BYTES = 4 << 20  # File systems, partitions and volumes leave traces at a disk's ends.
BLOCK_GROUP_BYTES = 1 << 27  # This holds for ext4 with 4096-byte blocks.
FIRST_PARTITION_OFFSET_BYTES = 1 << 20
MAX_SCAN_SAMPLES = 1024  # Reading this many samples takes a second or two.


def run_disk_command(
    *argv: str, max_exit_code: int = 0, timeout_seconds: float | None = None
) -> int:
    """Run a command and return its exit code. Raise `DiskError` on timeout or too high a code."""
    program = subprocess.Popen(argv, stdin=subprocess.DEVNULL)
    try:
        code = program.wait(timeout_seconds)
    except subprocess.TimeoutExpired:  # A process that waits for a disk cannot be killed.
        raise DiskError(
            f"the disk does not answer: `{argv[0]}` took {timeout_seconds:g} s"
        ) from None
    if not 0 <= code <= max_exit_code:
        raise DiskError(f"`{' '.join(argv)}` ended with exit code {code}")
    return code


class Ext4Superblock(NamedTuple):
    """The fields of an ext4 superblock that identify a file system."""

    label: bytes
    uuid: bytes
    was_mounted: bool


def find_ext4_superblocks(file: int) -> dict[int, Ext4Superblock]:
    """Return the disk's primary and backup ext4 superblocks by block number."""
    groups = sorted({base**power for base in (3, 5, 7) for power in range(12)})
    places = {
        0: 1024,
        **{group * BLOCK_GROUP_BYTES // 4096: group * BLOCK_GROUP_BYTES for group in groups},
    }
    superblocks = {}
    for block, place in places.items():
        each = os.pread(file, 1024, place)
        if each[56:58] == b"\x53\xef":
            superblocks[block] = Ext4Superblock(
                each[120:136].rstrip(b"\0"), each[104:120], any(each[44:48])
            )
    return superblocks


def list_disk_signatures(device: str) -> set[str]:
    """Return the types of file systems, partition tables and volumes that `wipefs` detects."""
    argv = ["wipefs", "--noheadings", "--output", "TYPE", device]  # This erases nothing.
    listed = subprocess.run(argv, capture_output=True, text=True, check=False)
    if listed.returncode:
        raise DiskError(f"`wipefs {device}` ended with exit code {listed.returncode}")
    return {*listed.stdout.split()}


def is_disk_blank(file: int) -> bool:
    """Return whether the disk has only zeros at both ends and at sampled offsets in between."""
    end = os.lseek(file, 0, os.SEEK_END)
    step = BLOCK_GROUP_BYTES // 2 * (1 + end // BLOCK_GROUP_BYTES * 2 // MAX_SCAN_SAMPLES)
    places = {0: EDGE_SCAN_BYTES, max(0, end - EDGE_SCAN_BYTES): EDGE_SCAN_BYTES}
    quarter = end // 4 & -4096  # XFS keeps superblock copies at each quarter.
    for begin, every in (
        (step, step),
        (step + FIRST_PARTITION_OFFSET_BYTES, step),
        (quarter, quarter),
    ):
        places |= dict.fromkeys(range(begin, end - 4096, every), 4096)
    parts = (os.pread(file, size, place) for place, size in places.items())
    return not (find_ext4_superblocks(file) or any(part != bytes(len(part)) for part in parts))


def has_cluster_filesystem(device: str, file: int) -> bool:
    """Return True if the disk has the cluster's file system, or False if it is safe to format.

    Raise `DiskError` if the disk holds anything else.
    """
    superblocks = find_ext4_superblocks(file)
    signatures = list_disk_signatures(device)
    named = any(each.label == FILESYSTEM_LABEL for each in superblocks.values())
    if 0 in superblocks and (named or os.pread(file, len(IN_USE_TAG), 0) == IN_USE_TAG):
        return True
    end = os.lseek(file, 0, os.SEEK_END) - TAG_OFFSET_FROM_END_BYTES
    tag = os.pread(file, len(FORMATTING_TAG), end)
    new_uuid = os.pread(file, 16, end + len(FORMATTING_TAG))
    unfinished = all(
        each == Ext4Superblock(b"", new_uuid, was_mounted=False) for each in superblocks.values()
    )
    if (tag == FORMATTING_TAG and unfinished and signatures <= {"ext4"}) or is_disk_blank(file):
        return False
    raise DiskError(describe_unusable_disk(device, superblocks, signatures))


def describe_unusable_disk(
    device: str, superblocks: dict[int, Ext4Superblock], signatures: set[str]
) -> str:
    """Return a message that says why the disk's contents are refused, with a fix if one exists."""
    stays = f"and stays as it is: {device}"
    if 0 in superblocks:
        name = superblocks[0].label.decode("utf-8", "replace") or "nameless"
        remedy = f"`e2label {device} {FILESYSTEM_LABEL.decode()}`"
        return f"its file system is {name}, {stays}. If it is the cluster's: {remedy}"
    if superblocks:
        remedy = f"`e2fsck -b {min(superblocks)} {device}`"
        return f"the beginning of its file system was overwritten, {stays}. To repair it: {remedy}"
    kind = ", ".join(sorted(signatures)) or "of an unknown kind"
    return f"it has data that is not the cluster's, {stays} ({kind})"


def create_filesystem(device: str) -> None:
    """Format the disk as ext4, and label it last so that an interrupted format is repeated."""
    new_uuid = uuid.uuid4()
    with open(device, "r+b", buffering=0) as file:  # noqa: PTH123 - a device
        end = file.seek(0, os.SEEK_END) - TAG_OFFSET_FROM_END_BYTES
        os.pwrite(file.fileno(), FORMATTING_TAG + new_uuid.bytes, end)
        os.fsync(file.fileno())
    # Leave out the last MiB, which holds the tag. The resize after mounting adds it.
    argv = ["-q", "-b", "4096", "-E", "nodiscard", "-U", str(new_uuid), device, str(end // 4096)]
    run_disk_command("mkfs.ext4", *argv)
    run_disk_command("e2label", device, FILESYSTEM_LABEL.decode())


def write_in_use_tag(device: str) -> None:
    """Tag the disk as holding cluster data, so that it is recognized even if it is relabeled."""
    with open(device, "r+b", buffering=0) as file:  # noqa: PTH123 - a device
        os.pwrite(file.fileno(), IN_USE_TAG, 0)
        end = file.seek(0, os.SEEK_END) - TAG_OFFSET_FROM_END_BYTES
        # A leftover tag makes version 0.4.0 reformat. Match it in full, as a file may be here.
        if os.pread(file.fileno(), 99, end).startswith((FORMATTING_TAG, LEGACY_FORMATTING_TAG)):
            os.pwrite(file.fileno(), IN_USE_TAG.ljust(99, b"\0"), end)
        os.fsync(file.fileno())
