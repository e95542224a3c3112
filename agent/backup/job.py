"""Save a backup, delete the expired ones, and verify a part of the stored data."""

import contextlib
import os
import stat
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from agent.backup.catalog import (
    COMPLETE_TAG,
    PART_TAG,
    format_tags,
    measure_snapshots,
    parse_time,
    read_snapshots,
    select_backups,
)
from agent.backup.owner_names import name_owners
from agent.backup.records import (
    JOB_RECORD_NAME,
    STATE_DIR_NAME,
    BackupError,
    BackupTable,
    JobRecord,
    format_bytes,
)
from agent.backup.repository import QUERY_TIMEOUT_SECONDS, TRANSFER_TIMEOUT_SECONDS, Repository
from agent.backup.shared_disk import SharedDisk, walk_tree
from agent.directories.layout import SHARED_COPIES_NAME

DAY_SECONDS = 24 * 3600
VERIFY_INTERVAL_SECONDS = 20 * 3600
LOCK_LIFETIME_SECONDS = 1800  # restic renews a lock every five minutes.
MAX_LOCKED_SECONDS = 7 * DAY_SECONDS
VERIFIED_FRACTIONS = 30
KNOWN_DISK_ENTRIES = (SHARED_COPIES_NAME, STATE_DIR_NAME, "lost+found", "backup.env")
DATABASE_FILES = ("PG_VERSION", "ibdata1", "WiredTiger")  # PostgreSQL, MariaDB or MySQL, MongoDB
SQLITE_SUFFIXES = (".db", ".db3", ".sqlite", ".sqlite3")
SQLITE_HEADER = b"SQLite format 3\0"


def permit_backups(
    disk: SharedDisk, repository: Repository, name: str, *, may_create: bool, may_take_over: bool
) -> None:
    """Let this disk's cluster save backups under a name, unless that could displace another's."""
    try:
        repository_id = repository.read_id()
    except BackupError as error:
        if not may_create or "--create-repository" not in str(error):
            raise
        repository.run("init")  # restic refuses if the repository exists.
        print("The repository was created.")
        repository_id = repository.read_id()
    with disk.lock():
        if disk.read_job().repository_id == repository_id:
            return
    backups = select_backups(read_snapshots(repository))
    if not may_take_over and any(backup.name == name for backup in backups):
        raise BackupError(
            f"The repository already has backups named {name}, and new ones would make those"
            " expire. If this cluster has the data that they are to go on with, run"
            " `active-passive backup --take-over`. Otherwise give it another RESTIC_REPOSITORY."
        )
    with disk.lock():
        disk.write(JOB_RECORD_NAME, JobRecord(repository_id, name))


def list_other_data(disk: SharedDisk, table: BackupTable) -> Iterator[Path]:
    """Yield what the shared disk has besides the directories that the table accounts for."""
    known = {disk.root / name for name in KNOWN_DISK_ENTRIES}
    known.update(map(disk.get_copy, (*table.files, *table.dumps, *table.skipped)))
    known |= {path.resolve() for path in known}  # A copy may be a link to another place.
    for path in sorted([*disk.root.iterdir(), *(disk.root / SHARED_COPIES_NAME).iterdir()]):
        if path not in known and not path.name.startswith("."):
            yield path


def is_sqlite_database(path: str) -> bool:
    """Return whether a regular file is an SQLite database."""
    with contextlib.suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        with os.fdopen(descriptor, "rb") as file:
            return file.read(len(SQLITE_HEADER)) == SQLITE_HEADER
    return False


def is_being_written(directory: Path) -> bool:
    """Return whether a file in a directory is open for writing, under whatever path."""
    written = set()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has exited.
            for link in (process / "fd").iterdir():
                with contextlib.suppress(OSError):  # The process has closed the file.
                    if link.lstat().st_mode & stat.S_IWUSR:
                        status = link.stat()
                        written.add((status.st_dev, status.st_ino))
    return any((status.st_dev, status.st_ino) in written for _, status in walk_tree(directory))


def inspect_files(directory: str) -> dict[str, str]:
    """Warn of databases among the files, refuse a running one, and return tags for the owners."""
    owners = set()
    for path, status in walk_tree(Path(directory)):
        owners.add((status.st_uid, status.st_gid))
        parent, _, name = path.rpartition("/")
        if name in DATABASE_FILES and is_being_written(Path(parent)):
            raise BackupError(
                f"A database is running in {parent!r}, so a copy of its files would be damaged."
                f" In [backup], move {directory} from `files` to `dumps`."
            )
        may_be_sqlite = stat.S_ISREG(status.st_mode) and name.endswith(SQLITE_SUFFIXES)
        if may_be_sqlite and is_sqlite_database(path):
            print(
                f"warning: {path!r} is an SQLite database, whose copy is damaged if the service"
                f" writes to it meanwhile. In [backup], move {directory} from `files` to `dumps`."
            )
    return name_owners(owners)


def save_output(repository: Repository, command: list[str], options: list[str]) -> None:
    """Save a program's output as a snapshot, and raise `BackupError` if either side fails."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd="/") as writer:
        try:
            repository.run(
                *("backup", "--stdin", *options),
                stdin=writer.stdout or subprocess.DEVNULL,
                timeout_seconds=TRANSFER_TIMEOUT_SECONDS,
            )
            writer.wait(QUERY_TIMEOUT_SECONDS)
        finally:
            exit_code = writer.poll()
            writer.kill()
            if exit_code:  # If restic has failed too, this is the cause.
                raise BackupError(f"`{' '.join(command)}` has failed with exit code {exit_code}.")


def save_backup(
    disk: SharedDisk, repository: Repository, table: BackupTable, name: str, version: str
) -> int:
    """Save the parts of a backup, mark it as complete, and return its size."""
    run = {"run": os.urandom(8).hex()}
    options = [f"--host={name}", *format_tags(run)]
    directories = [*table.dumps, *table.files]
    # The files come last, so that the backup has each file that a dump refers to.
    for directory in directories:
        disk.validate_is_mounted(directory)
        part = [*options, f"--tag={PART_TAG}", *format_tags({"directory": directory})]
        if script := table.dumps.get(directory):
            print(f"Saving a dump of {directory}.")
            file_name = f"--stdin-filename=/{disk.get_copy(directory).name}.dump"
            save_output(repository, [script, "dump"], [*part, "--tag=dump", file_name])
        else:
            print(f"Saving the files in {directory}.")
            part += format_tags(inspect_files(directory))
            repository.run("backup", *part, directory, timeout_seconds=TRANSFER_TIMEOUT_SECONDS)
        disk.validate_is_mounted(directory)
    size_bytes, _ = measure_snapshots(repository, *format_tags(run))
    options += format_tags({"parts": len(directories), "bytes": size_bytes, "version": version})
    options += [f"--tag={COMPLETE_TAG}", "--stdin-filename=/directories"]
    save_output(repository, ["printf", r"%s\n", *directories], options)
    return size_bytes


def delete_expired_backups(repository: Repository, table: BackupTable, name: str) -> None:
    """Apply the retention to a name's complete backups, and delete the parts that have none."""
    repository.run(
        *("forget", f"--host={name}", f"--tag={COMPLETE_TAG}", "--group-by=host"),
        *(f"--keep-within={table.keep_days}d", f"--keep-monthly={table.keep_months}"),
    )
    snapshots = [snapshot for snapshot in read_snapshots(repository) if snapshot.name == name]
    runs = {snapshot.tags["run"] for snapshot in snapshots if COMPLETE_TAG in snapshot.tags}
    parts = [part for part in snapshots if PART_TAG in part.tags and part.tags["run"] not in runs]
    # A recent part may belong to a backup that a replaced cluster is still saving.
    if old_ids := [part.snapshot_id for part in parts if part.time < time.time() - DAY_SECONDS]:
        repository.run("forget", *old_ids)
    repository.run("prune", timeout_seconds=TRANSFER_TIMEOUT_SECONDS)


def remove_expired_locks(repository: Repository) -> None:
    """Remove the locks of crashed runs, unless any lock is recent.

    `restic unlock` would take a running backup of another cluster for a crashed one, because the
    nodes of all clusters have the same host names. A prune could then delete that backup's data.
    """
    lock_ids = repository.run("list", "locks", "--no-lock").split()
    try:
        times = [parse_time(repository.query("cat", "lock", each)["time"]) for each in lock_ids]
    except BackupError:  # The lock's owner has just renewed or removed it.
        return
    if times and max(times) <= time.time() - LOCK_LIFETIME_SECONDS:
        repository.run("unlock")


def maintain_repository(repository: Repository, table: BackupTable, job: JobRecord) -> JobRecord:
    """Verify the next fraction of the stored data and apply the retention, about once a day."""
    elapsed = abs(job.saved_at - job.verified_at)
    if elapsed < VERIFY_INTERVAL_SECONDS:
        return job
    may_wait = elapsed < MAX_LOCKED_SECONDS or not job.verified_at
    if may_wait and repository.run("list", "locks", "--no-lock").strip():
        print("Another run has a lock, so the next backup verifies and tidies the repository.")
        return job._replace(verified_at=job.verified_at or job.saved_at - VERIFY_INTERVAL_SECONDS)
    fraction = f"{job.verified_count % VERIFIED_FRACTIONS + 1}/{VERIFIED_FRACTIONS}"
    print(f"Verifying part {fraction} of the stored data, and deleting expired backups.")
    repository.run(
        "check", f"--read-data-subset={fraction}", timeout_seconds=TRANSFER_TIMEOUT_SECONDS
    )
    delete_expired_backups(repository, table, job.name)
    return job._replace(verified_at=job.saved_at, verified_count=job.verified_count + 1)


def run_job(disk: SharedDisk, repository: Repository, table: BackupTable, version: str) -> None:
    """Make one backup. Raises `BackupError` or `OSError`."""
    with disk.lock():
        if disk.read_restore().is_unfinished:
            raise BackupError("The data is incomplete. Finish `active-passive restore` first.")
        job = disk.read_job()
        if job.repository_id != repository.read_id():
            raise BackupError(
                "This cluster has no permission to save backups in the repository yet. To make"
                " its first backup, run `active-passive backup`."
            )
        for path in list_other_data(disk, table):
            print(f"warning: no backup has {str(path)!r}, which is outside `directories`.")
        remove_expired_locks(repository)
        job = job._replace(saved_at=int(time.time()))
        size_bytes = save_backup(disk, repository, table, job.name, version)
        disk.write(JOB_RECORD_NAME, job)
        print(f"The backup of {format_bytes(size_bytes)} is saved under the name {job.name}.")
        disk.write(JOB_RECORD_NAME, maintain_repository(repository, table, job))
