"""Tell which of a repository's snapshots make up a backup.

A backup has a snapshot for each directory, which is called a part. A last, small snapshot marks it
as complete, and gives it its ID. All of them have the same tag `run`. Parts without that last
snapshot are no backup.
"""

import re
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

from agent.backup.records import Backup, BackupError
from agent.backup.repository import Repository
from agent.util.clocks import format_utc

COMPLETE_TAG = "cluster-backup"
PART_TAG = "cluster-backup-part"
ID_DIGITS = 8
LIST_TIMEOUT_SECONDS = 300


class Snapshot(NamedTuple):
    """One of restic's snapshots."""

    snapshot_id: str
    time: int
    name: str
    paths: tuple[str, ...]
    tags: Mapping[str, str]  # The tag KEY=VALUE, or KEY with an empty value.
    size_bytes: int | None

    @property
    def directories(self) -> tuple[str, ...]:
        """What the snapshot has saved. Only that of an operator's own job has several paths."""
        return (self.tags["directory"],) if "directory" in self.tags else self.paths


def format_tags(tags: Mapping[str, object]) -> list[str]:
    """Return restic's options for some tags. restic would split a tag at a comma."""
    return [f"--tag={key}={quote(str(value))}" for key, value in tags.items()]


def parse_time(text: str) -> int:
    """Convert one of restic's times to a Unix time."""
    time = datetime.fromisoformat(re.sub(r"\.\d+", "", text).replace("Z", "+00:00"))
    return int(time.timestamp())


def parse_snapshot(entry: Mapping[str, Any]) -> Snapshot:
    """Convert an entry of `restic snapshots --json`."""
    pairs = (tag.partition("=") for tag in entry.get("tags") or ())
    tags = {key: unquote(value) for key, _, value in pairs}
    size = tags.get("bytes") or (entry.get("summary") or {}).get("total_bytes_processed")
    return Snapshot(
        snapshot_id=entry["id"],
        time=parse_time(entry["time"]),
        name=entry.get("hostname", ""),
        paths=tuple(entry["paths"]),
        tags=tags,
        size_bytes=None if size is None else int(size),
    )


def read_snapshots(repository: Repository) -> list[Snapshot]:
    """Return all snapshots, oldest first."""
    entries = repository.query("snapshots", "--json", timeout_seconds=LIST_TIMEOUT_SECONDS)
    snapshots = map(parse_snapshot, entries or ())
    return sorted(snapshots, key=lambda snapshot: snapshot.time)


def select_backups(snapshots: Iterable[Snapshot]) -> list[Snapshot]:
    """Return the snapshots that mark a backup, and those that the operator's own job has saved."""
    return [snapshot for snapshot in snapshots if PART_TAG not in snapshot.tags]


def select_parts(backup: Snapshot, snapshots: Iterable[Snapshot]) -> list[Snapshot]:
    """Return the snapshots that have the data of a backup."""
    if COMPLETE_TAG not in backup.tags:
        return [backup]
    parts = [snapshot for snapshot in snapshots if PART_TAG in snapshot.tags]
    return [part for part in parts if part.tags["run"] == backup.tags["run"]]


def describe_backup(backup: Snapshot, snapshots: Iterable[Snapshot]) -> Backup:
    """Return what the operator is told about a backup."""
    parts = select_parts(backup, snapshots)
    return Backup(
        backup_id=backup.snapshot_id[:ID_DIGITS],
        time=format_utc(backup.time),
        name=backup.name,
        size_bytes=backup.size_bytes,
        version=backup.tags.get("version"),
        paths=tuple(path for part in parts for path in part.directories),
    )


def find_backup(backup_id: str, snapshots: Iterable[Snapshot]) -> Snapshot:
    """Return the backup with an ID, or raise `BackupError`."""
    found = [each for each in select_backups(snapshots) if each.snapshot_id.startswith(backup_id)]
    if len(found) != 1:
        raise BackupError(
            f"No backup has the ID {backup_id}. `active-passive backup list` shows the IDs."
        )
    return found[0]


def measure_snapshots(repository: Repository, *selection: str) -> tuple[int, int]:
    """Return the bytes and the number of files in some snapshots. This reads their whole index."""
    totals = repository.query("stats", "--json", "--mode=restore-size", *selection)
    return int(totals["total_size"]), int(totals.get("total_file_count", 0))
