"""Keep the data that a restore replaces on the shared disk, under a name such as 20270109-023000.

A shared directory is a mount point, so its entries are moved one by one.
"""

import os
import shlex
import shutil
import time
from collections.abc import Collection
from itertools import count
from pathlib import Path

from agent.backup.records import KEPT_SIZE_NAME, BackupError, KeptData, format_bytes
from agent.backup.shared_disk import SharedDisk, measure_tree
from agent.data.mount_table import read_mount_table
from agent.directories.layout import decode_directory_name
from agent.util.files import sync_directory
from agent.util.json_codec import MAX_JSON_NUMBER
from agent.util.programs import run_program

SYNC_TIMEOUT_SECONDS = 3600


def sync_disk(disk: SharedDisk) -> None:
    """Write everything to the shared disk that a crash would otherwise lose."""
    run_program("sync", "--file-system", str(disk.root), timeout_seconds=SYNC_TIMEOUT_SECONDS)


def get_kept_root(disk: SharedDisk) -> Path:
    """Return the directory with all kept data."""
    return disk.state_dir / "kept"


def get_kept_path(disk: SharedDisk, name: str, directory: str) -> Path:
    """Return where one directory's data is kept under a name."""
    return get_kept_root(disk) / name / disk.get_copy(directory).name


def choose_new_name(disk: SharedDisk, taken: Collection[str]) -> str:
    """Return an unused name for kept data."""
    names = (time.strftime("%Y%m%d-%H%M%S", time.gmtime(now)) for now in count(int(time.time())))
    return next(
        name for name in names if name not in taken and not (get_kept_root(disk) / name).exists()
    )


def list_kept_directories(disk: SharedDisk, name: str) -> list[str]:
    """Return the shared directories whose data is kept under a name."""
    paths = (get_kept_root(disk) / name).glob("*") if name else ()
    return sorted(str(decode_directory_name(path.name)) for path in paths)


def list_kept_data(disk: SharedDisk) -> tuple[KeptData, ...]:
    """Return all kept data, oldest first."""
    return tuple(
        KeptData(path.name, measure_tree(path), tuple(directories))
        for path in sorted(get_kept_root(disk).glob("*"))
        if (directories := list_kept_directories(disk, path.name))
    )


def record_kept_size(disk: SharedDisk) -> int:
    """Return the room that the kept data takes, and leave that number for the agent."""
    size_bytes = sum(kept.size_bytes for kept in list_kept_data(disk))
    disk.write(KEPT_SIZE_NAME, min(size_bytes, int(MAX_JSON_NUMBER) - 1))
    return size_bytes


def copy_attributes(source: Path, target: Path) -> None:
    """Give a directory the owner, the mode and the access control lists of another one."""
    status = source.stat()
    os.chown(target, status.st_uid, status.st_gid)
    for name in os.listxattr(target):
        if name.startswith(("system.posix_acl", "user.")):
            os.removexattr(target, name)
    shutil.copystat(source, target)


def create_kept_directory(live: Path, kept: Path) -> None:
    """Create the place for a directory's data, which appears only with the right attributes."""
    if kept.exists():
        return
    staged = kept.parents[2] / "new"
    staged.mkdir(exist_ok=True)
    copy_attributes(live, staged)
    kept.parent.mkdir(parents=True, exist_ok=True)
    staged.rename(kept)


def move_entries(source: Path, target: Path) -> None:
    """Move all entries of a directory into another one, and never overwrite a file."""
    for path in sorted(source.iterdir()):
        if os.path.lexists(target / path.name):
            raise BackupError(f"Both {source} and {target} have {path.name!r}. Remove one of them.")
        path.rename(target / path.name)


def move_into_place(source: Path, live: Path) -> None:
    """Give a shared directory the attributes and the entries of another directory, if it exists."""
    if source.exists():
        copy_attributes(source, live)
        move_entries(source, live)
        source.rmdir()


def refuse_mounts_below(directory: Path) -> None:
    """Raise `BackupError` if a directory has a mount, whose files must not be moved or deleted."""
    prefix = f"{directory.resolve()}/"
    targets = [mount.target for mount in read_mount_table(Path("/"))]
    if below := [target for target in targets if target.startswith(prefix)]:
        raise BackupError(
            f"Another file system is mounted in {directory}. On the active node, run"
            f" `umount {shlex.quote(below[-1])}`, and then repeat this command."
        )


def delete_entries(directory: Path) -> None:
    """Delete all that is in a directory, if it exists. No link is followed."""
    if directory.exists():
        refuse_mounts_below(directory)
        argv = ("find", f"{directory}/", "-mindepth", "1", "-delete")
        run_program(*argv, timeout_seconds=SYNC_TIMEOUT_SECONDS)


def empty_trash(disk: SharedDisk) -> None:
    """Delete what an interrupted deletion or download has left."""
    for name in ("trash", "download"):
        if (path := disk.state_dir / name).exists():
            delete_entries(path)
            path.rmdir()


def delete_whole(disk: SharedDisk, path: Path) -> None:
    """Delete kept data so that no part of it can be taken for the whole."""
    empty_trash(disk)
    if path.exists():
        path.rename(disk.state_dir / "trash")
        sync_directory(disk.state_dir)
        empty_trash(disk)


def delete_kept_data(disk: SharedDisk) -> None:
    """Delete all kept data, except what an unfinished restore needs."""
    with disk.lock():
        record = disk.read_restore()
        needed = {record.undo_name, record.source_name, *record.kept_names.values()}
        for path in sorted(get_kept_root(disk).glob("*")):
            if record.is_unfinished and path.name in needed:
                print(f"The data {path.name} stays, because its restore is unfinished.")
            else:
                delete_whole(disk, path)
        empty_trash(disk)
        print(f"The kept data now takes {format_bytes(record_kept_size(disk))}.")
