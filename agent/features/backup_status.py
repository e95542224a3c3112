"""Publishes the time of the last good backup, and what restores have left on the shared disk."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from agent.backup.records import (
    JOB_RECORD_NAME,
    KEPT_SIZE_NAME,
    RESTORE_RECORD_NAME,
    STATE_DIR_NAME,
    TABLE_PATH,
    BackupStatus,
    JobRecord,
    RestoreRecord,
)
from agent.directories.layout import SHARED_COPIES_NAME
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.util.background import BackgroundWorker
from agent.util.json_codec import read_json
from agent.util.node_warning import NodeWarning
from agent.util.state_file import StateFile


class LastReading(NamedTuple):
    """What the shared disk has said, if the node has that disk and a `[backup]` table."""

    status: Annotated[BackupStatus | None, "status"] = None


class BackupStatusFeature(Feature):
    """Reads the records of `backup.py` in the background, because the shared disk may hang."""

    def start_run(self) -> None:
        """Load the last reading."""
        self.saved = StateFile(self.paths.runtime_dir / "backup_status.json", LastReading())
        self.reader: BackgroundWorker[LastReading] = self.create_worker()

    def read_records(self) -> LastReading:
        """Return what the records on the shared disk say."""
        directory = self.paths.shared_disk / STATE_DIR_NAME
        if not directory.with_name(SHARED_COPIES_NAME).is_dir():
            return LastReading()
        job = read_json(directory / JOB_RECORD_NAME, JobRecord) or JobRecord()
        restore = read_json(directory / RESTORE_RECORD_NAME, RestoreRecord) or RestoreRecord()
        kept_bytes = read_json(directory / KEPT_SIZE_NAME, int) or 0
        return LastReading(BackupStatus(job.saved_at or None, kept_bytes, restore.is_unfinished))

    def collect_reading(self, timeout_seconds: float) -> None:
        """Save the result of a reading that has finished."""
        if isinstance(reading := self.reader.result(timeout_seconds), LastReading):
            self.saved.save(reading)

    def finish_run(self) -> bool:
        """Wait briefly for the last reading, because the process may exit, and return True."""
        self.collect_reading(self.settings.timing.optional_wait_seconds)
        return True

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Return the last reading, and begin the next one."""
        self.collect_reading(0)
        if not result.state.has_role or not Path(self.paths.root, TABLE_PATH.lstrip("/")).exists():
            self.saved.save(LastReading())
        elif not self.reader.is_pending:
            self.reader.submit(lambda _: self.read_records())
        return {"backup": self.saved.value.status} if self.saved.value.status else {}

    def list_warnings(self, _: CycleResult) -> Iterator[NodeWarning]:
        """Yield a warning if a restore is unfinished."""
        status = self.saved.value.status
        if status and status.is_restore_unfinished:
            yield NodeWarning(
                "restore_unfinished",
                "a restore is running or was interrupted, so the data is incomplete",
                "unless it is still running, repeat it, or run `active-passive restore --undo`",
                should_notify=False,
            )
