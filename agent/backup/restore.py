"""Replace the shared directories with a backup, or with the data that a restore has kept.

The record on the shared disk says that a restore is unfinished before any data is touched, and
until all of it is synced. Each directory goes through these steps, and each step can be repeated:

1. `kept_names` gets the place for its previous data. Each entry of that data is now either in the
   directory or in that place.
2. All entries are moved there, and the directory is added to `emptied`.
3. The directory is filled. After an interruption, a restore deletes this content, and an undo goes
   on moving entries.
"""

import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from agent.backup import kept_data
from agent.backup.catalog import (
    COMPLETE_TAG,
    PART_TAG,
    Snapshot,
    describe_backup,
    find_backup,
    measure_snapshots,
    read_snapshots,
    select_parts,
)
from agent.backup.owner_names import correct_owners, pass_on_files_of_root
from agent.backup.records import (
    RESTORE_RECORD_NAME,
    RESTORE_STOP_PREFIX,
    BackupError,
    BackupTable,
    RestoreRecord,
    format_bytes,
)
from agent.backup.repository import TRANSFER_TIMEOUT_SECONDS, Repository
from agent.backup.shared_disk import SharedDisk, measure_tree

RECIPE_DUMP_PATH = "/backup.sql"
BYTES_PER_FILE = 2048  # On average, the last block of a file is half empty.
DUMP_GROWTH = 2  # A database also has indexes and logs.
WITHOUT_NETWORK = ("unshare", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh")
"""No client can connect to a database that a command starts after this prefix."""


class Part(NamedTuple):
    """The snapshot that fills one directory."""

    snapshot: Snapshot
    path: str  # The path of the dump or the directory within the snapshot.
    script: str  # This loads a dump. It is empty for files.


def match_part(snapshot: Snapshot, directory: str, table: BackupTable) -> tuple[str, Part]:
    """Return the directory for a snapshot's path, and how to fill it. Raises `BackupError`."""
    is_dump = PART_TAG in snapshot.tags and "dump" in snapshot.tags
    path = snapshot.paths[0] if is_dump else directory
    if directory == RECIPE_DUMP_PATH:
        if len(table.dumps) != 1:
            raise BackupError(f"To load {directory}, `dumps` in [backup] needs exactly one entry.")
        (directory,) = table.dumps
        is_dump = True
    if is_dump and directory not in table.dumps:
        raise BackupError(
            f"The backup has a dump of {directory}. If it is this service's backup, add that"
            " directory's script to `dumps` in [backup], and publish."
        )
    return directory, Part(snapshot, path, table.dumps[directory] if is_dump else "")


def find_parts(
    backup_ids: Sequence[str], snapshots: Sequence[Snapshot], table: BackupTable
) -> dict[str, Part]:
    """Return the part for each directory that some backups cover, the files first."""
    parts: dict[str, Part] = {}
    for backup_id in backup_ids:
        backup = find_backup(backup_id, snapshots)
        found = select_parts(backup, snapshots)
        if COMPLETE_TAG in backup.tags and len(found) != int(backup.tags["parts"]):
            raise BackupError(f"A part of backup {backup_id} was deleted. Choose another backup.")
        matches = (match_part(each, path, table) for each in found for path in each.directories)
        for directory, part in matches:
            if directory in parts:
                raise BackupError(f"Two of the backups have {directory}. Choose one of them.")
            parts[directory] = part
    return dict(sorted(parts.items(), key=lambda item: bool(item[1].script)))


def validate_restore(disk: SharedDisk, record: RestoreRecord, covered: Collection[str]) -> None:
    """Raise `BackupError` unless filling these directories leaves all data complete."""
    for directory in covered:
        disk.validate_is_mounted(directory)
    if record.source_name:
        raise BackupError("An undo is unfinished. Run `active-passive restore --undo` first.")
    if missing := sorted(set(record.kept_names).difference(covered)):
        raise BackupError(
            f"An unfinished restore has changed {missing[0]}, which this backup does not have."
            " Repeat that restore, or run `active-passive restore --undo` first."
        )


def measure_parts(repository: Repository, parts: Mapping[str, Part]) -> tuple[int, int]:
    """Read the parts' index, and return the bytes that they need at least, and probably."""
    file_bytes = needed = 0
    for part in {part.snapshot.snapshot_id: part for part in parts.values()}.values():
        size_bytes, file_count = measure_snapshots(repository, part.snapshot.snapshot_id)
        file_bytes += 0 if part.script else size_bytes
        needed += size_bytes * (DUMP_GROWTH if part.script else 1) + file_count * BYTES_PER_FILE
    return file_bytes, needed


def validate_room(
    disk: SharedDisk, parts: Collection[str], sizes: tuple[int, int], *, may_discard: bool
) -> str:
    """Return a line about the room for the parts, or raise `BackupError` if that is short."""
    record = disk.read_restore()
    file_bytes, needed = sizes
    reusable = [disk.state_dir / "download", *map(disk.get_copy, record.emptied)]
    free = shutil.disk_usage(disk.root).free + sum(map(measure_tree, reusable))
    line = f"The restore needs about {format_bytes(needed)}, and {format_bytes(free)} are free."
    if needed <= free:
        return line
    present = [disk.get_copy(directory) for directory in parts if directory not in record.emptied]
    present += [kept_data.get_kept_path(disk, name, at) for at, name in record.kept_names.items()]
    remedy = "Make the shared disk bigger"
    if kept_data.list_kept_data(disk):
        remedy += ", or delete what earlier restores have kept with `restore --delete-kept`"
    # The size of a database is only a guess, so it cannot overrule the operator.
    if file_bytes > free + sum(map(measure_tree, present)):
        raise BackupError(f"{line} {remedy}.")
    if not may_discard:
        raise BackupError(f"{line} {remedy}. To give up the present data, add --discard-present.")
    return line


def describe_others(table: BackupTable, covered: Collection[str]) -> Iterator[str]:
    """Yield a line about the shared directories that stay as they are, if there are any."""
    if others := sorted({*table.files, *table.dumps, *table.skipped}.difference(covered)):
        yield f"These directories stay as they are: {', '.join(others)}."


def plan_restore(
    disk: SharedDisk,
    repository: Repository,
    table: BackupTable,
    backup_ids: Sequence[str],
    *,
    may_discard: bool,
) -> Iterator[str]:
    """Yield the lines that say what a restore would do, and raise `BackupError` if it cannot."""
    snapshots = read_snapshots(repository)
    parts = find_parts(backup_ids, snapshots, table)
    sizes = measure_parts(repository, parts)
    for backup_id in backup_ids:
        backup = describe_backup(find_backup(backup_id, snapshots), snapshots)
        version = f", with version {backup.version}" if backup.version else ""
        yield f"Backup {backup.backup_id} of {backup.name} is from {backup.time}{version}."
    yield f"It replaces all data in {', '.join(parts)}."
    yield from describe_others(table, parts)
    with disk.require_mount():
        record = disk.read_restore()
        validate_restore(disk, record, parts)
        room = validate_room(disk, parts, sizes, may_discard=may_discard)
    yield room
    if record.emptied:
        yield "The incomplete data of the last attempt is deleted."
    if may_discard or record.discarded:
        yield "The present data is DELETED, so the restore cannot be undone."
    else:
        yield "The present data is kept on the shared disk."


def save_record(disk: SharedDisk, record: RestoreRecord) -> RestoreRecord:
    """Write the record after all that it says is on the disk, and return it."""
    kept_data.sync_disk(disk)
    disk.write(RESTORE_RECORD_NAME, record)
    return record


def delete_incomplete_data(disk: SharedDisk, record: RestoreRecord) -> None:
    """Delete what an unfinished restore has written. On a full disk, nothing else works before."""
    kept_data.empty_trash(disk)
    for directory in record.emptied:
        kept_data.delete_entries(disk.get_copy(directory))


def begin_restore(
    disk: SharedDisk, record: RestoreRecord, directories: Collection[str], stop_id: str
) -> RestoreRecord:
    """Return the record of an unfinished restore, with a place for each directory's data."""
    if not record.is_unfinished and record.stop_id != stop_id:
        record = RestoreRecord(undo_name=kept_data.choose_new_name(disk, ()))
    later_name = kept_data.choose_new_name(disk, [record.undo_name])
    names = {}
    for directory in directories:
        is_taken = kept_data.get_kept_path(disk, record.undo_name, directory).exists()
        names[directory] = later_name if is_taken else record.undo_name
    names.update(record.kept_names)
    return record._replace(is_unfinished=True, stop_id=stop_id, kept_names=names)


def move_data_aside(disk: SharedDisk, record: RestoreRecord) -> RestoreRecord:
    """Empty the directories that still have previous data, and return the saved record."""
    for directory, name in record.kept_names.items():
        live, kept = disk.get_copy(directory), kept_data.get_kept_path(disk, name, directory)
        if directory in record.discarded:
            kept_data.delete_whole(disk, kept)
            kept_data.delete_entries(live)
        elif directory not in record.emptied:
            kept_data.create_kept_directory(live, kept)
            kept_data.move_entries(live, kept)
    return save_record(disk, record._replace(emptied=tuple(record.kept_names)))


def restore_files(disk: SharedDisk, repository: Repository, directory: str, part: Part) -> None:
    """Fill an empty directory with the files of a snapshot."""
    download = disk.state_dir / "download"
    download.mkdir()
    restored = download / directory.lstrip("/")
    snapshot = part.snapshot
    if PART_TAG in snapshot.tags:
        arguments = ("restore", "--no-lock", f"--target={download}", snapshot.snapshot_id)
        repository.run(*arguments, timeout_seconds=TRANSFER_TIMEOUT_SECONDS)
        correct_owners(restored, snapshot.tags)
    else:  # Only the archive has the names of the owners. It lacks the directory's own attributes.
        restored.mkdir(parents=True)
        kept_data.copy_attributes(disk.get_copy(directory), restored)
        tar = ("tar", "--extract", "--preserve-permissions", "--ignore-zeros")
        arguments = ("dump", "--archive=tar", snapshot.snapshot_id, directory)
        repository.feed(arguments, [*tar, f"--directory={download}"], "tar")
    kept_data.move_into_place(restored, disk.get_copy(directory))
    kept_data.empty_trash(disk)


def finish(disk: SharedDisk, record: RestoreRecord) -> None:
    """Let the service start again, and say how much room the kept data takes."""
    save_record(disk, RestoreRecord(stop_id=record.stop_id, undo_name=record.undo_name))
    if size_bytes := kept_data.record_kept_size(disk):
        print(
            f"The kept data takes {format_bytes(size_bytes)}. When you no longer need it, run"
            " `active-passive restore --delete-kept`."
        )


def run_restore(
    disk: SharedDisk,
    repository: Repository,
    parts: Mapping[str, Part],
    stop_id: str,
    *,
    may_discard: bool,
) -> None:
    """Replace the data of a stopped service with a backup. Raises `BackupError` or `OSError`."""
    with disk.lock():
        record = disk.read_restore()
        validate_restore(disk, record, parts)
        for directory in parts:  # Only now has the service ended its own mounts.
            kept_data.refuse_mounts_below(Path(directory))
        delete_incomplete_data(disk, record)
        record = begin_restore(disk, record, parts, stop_id)
        if may_discard:
            record = record._replace(discarded=tuple(parts))
        record = move_data_aside(disk, save_record(disk, record))
        for directory, part in parts.items():
            if part.script:
                print(f"Loading the dump of {directory}.")
                arguments = ("dump", part.snapshot.snapshot_id, part.path)
                load = [*WITHOUT_NETWORK, part.script, "load"]
                repository.feed(arguments, load, f"`{part.script} load`")
                pass_on_files_of_root(disk.get_copy(directory))
            else:
                print(f"Restoring the files in {directory}.")
                restore_files(disk, repository, directory, part)
        finish(disk, record)


def choose_undo_source(disk: SharedDisk, record: RestoreRecord, requested: str) -> str:
    """Return the name of the kept data that an undo brings back. Raises `BackupError`."""
    name = record.source_name or record.undo_name
    if record.discarded:
        raise BackupError("The previous data was discarded. Finish the restore of a backup.")
    if record.is_unfinished and requested not in ("", name):
        raise BackupError("A restore is unfinished. Run `active-passive restore --undo` first.")
    name = requested or name
    directories = kept_data.list_kept_directories(disk, name)
    if not record.is_unfinished and not directories:
        raise BackupError(
            "There is no such data to bring back. `active-passive backup list` shows what is kept."
        )
    for directory in directories:
        disk.validate_is_mounted(directory)
    return name


def is_undone(record: RestoreRecord, stop_id: str, requested: str) -> bool:
    """Return whether an undo repeats a finished one, or follows a restore that changed nothing.

    It must then reverse neither that undo nor the restore of an earlier stop.
    """
    if requested or record.is_unfinished:
        return False
    if stop_id.startswith(RESTORE_STOP_PREFIX):
        return record.stop_id != stop_id
    return record.stop_id == f"undo-{stop_id}"


def plan_undo(disk: SharedDisk, table: BackupTable, stop_id: str, requested: str) -> Iterator[str]:
    """Yield the lines that say what an undo would do, and raise `BackupError` if it cannot."""
    with disk.require_mount():
        record = disk.read_restore()
        if is_undone(record, stop_id, requested):
            yield "The previous data is in place, so no data is replaced."
            return
        name = choose_undo_source(disk, record, requested)
        directories = sorted({*kept_data.list_kept_directories(disk, name), *record.kept_names})
    yield f"The data that was kept at {name} (UTC) replaces all data in {', '.join(directories)}."
    yield from describe_others(table, directories)
    if record.is_unfinished and not record.source_name:
        yield "The incomplete data of the unfinished restore is deleted."
    else:
        yield "The present data is kept on the shared disk."


def roll_back(disk: SharedDisk, record: RestoreRecord) -> None:
    """Put back what an unfinished restore has moved aside. The record stays unfinished."""
    delete_incomplete_data(disk, record)
    save_record(disk, record._replace(emptied=()))
    for directory, name in record.kept_names.items():
        kept = kept_data.get_kept_path(disk, name, directory)
        kept_data.move_into_place(kept, disk.get_copy(directory))


def run_undo(disk: SharedDisk, stop_id: str, requested: str) -> None:
    """Bring kept data back while the service is stopped. Raises `BackupError` or `OSError`."""
    with disk.lock():
        record = disk.read_restore()
        if is_undone(record, stop_id, requested):
            return
        source = choose_undo_source(disk, record, requested)
        for directory in {*kept_data.list_kept_directories(disk, source), *record.kept_names}:
            kept_data.refuse_mounts_below(Path(directory))
        if not record.source_name:
            if record.is_unfinished:
                roll_back(disk, record)
            name = kept_data.choose_new_name(disk, [source])
            names = dict.fromkeys(kept_data.list_kept_directories(disk, source), name)
            record = RestoreRecord(
                is_unfinished=True, undo_name=name, source_name=source, kept_names=names
            )
        record = move_data_aside(disk, save_record(disk, record))
        for directory in record.kept_names:
            kept = kept_data.get_kept_path(disk, source, directory)
            kept_data.move_into_place(kept, disk.get_copy(directory))
        finish(disk, record._replace(stop_id=f"undo-{stop_id}"))
