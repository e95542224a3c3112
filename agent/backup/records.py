"""The records that `backup.py` shares with the agent and the command, which may run on Windows."""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, NamedTuple

from agent.util.json_codec import read_json

BACKUP_PROGRAM = "/etc/bootstrap/backup.py"
BACKUP_UNIT = "cluster-backup.service"
BACKUP_TIMER = "cluster-backup.timer"
TABLE_PATH = "/usr/local/lib/active-passive/backup.json"
STATE_DIR_NAME = "cluster-backups"  # This is on the shared disk, and in no backup.
JOB_RECORD_NAME = "job.json"
RESTORE_RECORD_NAME = "restore.json"
KEPT_SIZE_NAME = "kept-bytes.json"
RESTORE_STOP_PREFIX = "restore-"  # A stop has such an ID if a restore has begun it, not an undo.
EXIT_REFUSED = 2
EXIT_NO_DISK = 3  # A plan is incomplete, because the node does not have the shared disk.


class BackupError(Exception):
    """A backup or a restore cannot go on. The message tells the operator why, and what to do."""


class BackupTable(NamedTuple):
    """The `[backup]` table, as a version of the service brings it to the nodes."""

    secret: Annotated[str, "repository"]  # The path of the file with restic's variables.
    files: Annotated[tuple[str, ...], "files"]
    dumps: Annotated[Mapping[str, str], "dumps"]  # The path of each directory's script.
    skipped: Annotated[tuple[str, ...], "skip"]
    keep_days: Annotated[int, "keep_days"]
    keep_months: Annotated[int, "keep_months"]


class JobRecord(NamedTuple):
    """The permission to save backups under a name in one repository, and the job's progress."""

    repository_id: Annotated[str, "repository"] = ""
    name: Annotated[str, "name"] = ""
    saved_at: Annotated[int, "saved_at"] = 0  # When the last good backup began, as a Unix time.
    verified_at: Annotated[int, "verified_at"] = 0
    verified_count: Annotated[int, "verified_count"] = 0


class RestoreRecord(NamedTuple):
    """How far the last restore has come. agent/backup/restore.py explains the steps."""

    is_unfinished: Annotated[bool, "unfinished"] = False
    stop_id: Annotated[str, "stop"] = ""  # All restores during one stop count as attempts of one.
    undo_name: Annotated[str, "undo"] = ""  # This kept data is from before the first attempt.
    source_name: Annotated[str, "source"] = ""  # An unfinished undo brings this kept data back.
    # The name under which each directory's previous data is kept.
    kept_names: Annotated[Mapping[str, str], "kept"] = {}
    # These directories have nothing left of their previous data.
    emptied: Annotated[tuple[str, ...], "emptied"] = ()
    # The operator has given up the previous data of these directories.
    discarded: Annotated[tuple[str, ...], "discarded"] = ()


class Backup(NamedTuple):
    """A complete backup. A snapshot that the recipe of 0.18.0 has saved has no version."""

    backup_id: Annotated[str, "id"]
    time: Annotated[str, "time"]  # This is in UTC, in the format of ISO 8601.
    name: Annotated[str, "name"]
    size_bytes: Annotated[int | None, "bytes"]
    version: Annotated[str | None, "version"]
    paths: Annotated[tuple[str, ...], "paths"]


class KeptData(NamedTuple):
    """The data that a restore has replaced."""

    name: Annotated[str, "id"]
    size_bytes: Annotated[int, "bytes"]
    directories: Annotated[tuple[str, ...], "directories"]


class Listing(NamedTuple):
    """The result of `backup list`."""

    backups: Annotated[tuple[Backup, ...], "backups"]
    kept: Annotated[tuple[KeptData, ...], "kept"]


class BackupStatus(NamedTuple):
    """What the node with the shared disk publishes about backups."""

    saved_at: Annotated[int | None, "saved_at"] = None
    kept_bytes: Annotated[int, "kept_bytes"] = 0
    is_restore_unfinished: Annotated[bool, "restore_unfinished"] = False


def has_unfinished_restore(disk_root: Path) -> bool:
    """Return whether the mounted shared disk has incomplete data, or a damaged record of that."""
    path = disk_root / STATE_DIR_NAME / RESTORE_RECORD_NAME
    if not path.exists():
        return False
    record = read_json(path, RestoreRecord)
    return record is None or bool(record.is_unfinished)


def format_bytes(count: float) -> str:
    """Return a size with the unit that suits it, as in "1.5 GiB"."""
    for unit in ("KiB", "MiB", "GiB"):
        count /= 1024
        if count < 1024:
            return f"{count:.1f} {unit}"
    return f"{count / 1024:.1f} TiB"
