"""The places on the shared disk that backups and restores use, and the records in them."""

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from agent.backup.records import (
    JOB_RECORD_NAME,
    RESTORE_RECORD_NAME,
    STATE_DIR_NAME,
    BackupError,
    JobRecord,
    RestoreRecord,
)
from agent.directories.layout import SHARED_COPIES_NAME, encode_directory_name
from agent.util.files import sync_directory, write_atomic
from agent.util.json_codec import from_json, to_json


class NoDiskError(BackupError):
    """The node does not have the shared disk, or has lost it meanwhile."""


class SharedDisk(NamedTuple):
    """The mounted shared disk."""

    root: Path

    @property
    def state_dir(self) -> Path:
        """The directory with the records, and with the data that restores have replaced."""
        return self.root / STATE_DIR_NAME

    @property
    def is_mounted(self) -> bool:
        """Whether this node has the disk at this moment."""
        return (self.root / SHARED_COPIES_NAME).is_dir()

    def get_copy(self, directory: str) -> Path:
        """Return where the disk has a shared directory. A rename works only from there."""
        return self.root / SHARED_COPIES_NAME / encode_directory_name(Path(directory))

    def validate_is_mounted(self, directory: str) -> None:
        """Raise `BackupError` unless a directory shows the data on this disk."""
        with contextlib.suppress(OSError):
            if self.get_copy(directory).samefile(directory):
                return
        raise BackupError(
            f"{directory} is not mounted from the shared disk. It must be in `directories`, and"
            " the node must be active."
        )

    @contextlib.contextmanager
    def require_mount(self) -> Iterator[None]:
        """Raise `NoDiskError`, in place of any other, if the block has not seen the disk."""
        try:
            yield
        finally:
            if not self.is_mounted:
                raise NoDiskError("No node has the shared disk, so it is checked after the stop.")

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Keep other backups and restores out during the block."""
        if not self.is_mounted:
            raise BackupError("The node does not have the shared disk. Try again.")
        self.state_dir.mkdir(mode=0o700, exist_ok=True)
        sync_directory(self.root)
        descriptor = os.open(self.state_dir, os.O_RDONLY)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise BackupError("A backup or a restore is running. Let it finish.") from None
            yield
        finally:
            os.close(descriptor)

    def read(self, name: str, record_type: Any) -> Any:
        """Return a record, or its default if it has never been written."""
        path = self.state_dir / name
        try:
            return from_json(record_type, json.loads(path.read_bytes()), bounded=False)
        except FileNotFoundError:
            return record_type()
        except (KeyError, TypeError, ValueError):
            raise BackupError(f"{path} is damaged. Check the data, and delete that file.") from None

    def write(self, name: str, record: object) -> None:
        """Replace a record so that it survives a crash."""
        write_atomic(self.state_dir / name, json.dumps(to_json(record)), sync=True)

    def read_job(self) -> JobRecord:
        """Return the permission to save backups, and the job's progress."""
        record: JobRecord = self.read(JOB_RECORD_NAME, JobRecord)
        return record

    def read_restore(self) -> RestoreRecord:
        """Return how far the last restore has come."""
        record: RestoreRecord = self.read(RESTORE_RECORD_NAME, RestoreRecord)
        return record


def walk_tree(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the path and status of a directory and of all in it. Files may vanish meanwhile."""
    yield str(root), root.stat()
    pending = [str(root)]
    while pending:
        with (
            contextlib.suppress(FileNotFoundError, NotADirectoryError),
            os.scandir(pending.pop()) as entries,
        ):
            for entry in entries:
                with contextlib.suppress(FileNotFoundError):
                    yield entry.path, entry.stat(follow_symlinks=False)
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(entry.path)


def measure_tree(root: Path) -> int:
    """Return the bytes that a directory takes on the disk, or 0 if it does not exist."""
    return sum(status.st_blocks * 512 for _, status in walk_tree(root)) if root.exists() else 0
