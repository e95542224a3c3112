"""Reports where the confined units of the installed version cannot write, or have failed to.

A failed write is only a warning, because programs tolerate some. It ends with the next version.
"""

import logging
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from agent.data.failed_writes import FailedWrite, select_distinct_writes
from agent.reporting.closed_directories import describe_closed_directories, list_confined_units
from agent.reporting.failed_write_advice import (
    describe_failed_write,
    read_failed_writes,
    read_version_time,
)
from agent.reporting.node_status import ConfinementStatus
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.util.background import BackgroundWorker
from agent.util.clocks import read_raw_clock
from agent.util.files import read_optional_text
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths
from agent.util.state_file import StateFile

MIN_JOURNAL_PAUSE_SECONDS = 1.0
MAX_JOURNAL_PAUSE_SECONDS = 60.0
JOURNAL_OVERLAP_SECONDS = 10  # The journal may store an entry somewhat later than its time says.


class LoggedWrite(NamedTuple):
    """The fields of a `FailedWrite`, and its warning."""

    fields: Annotated[tuple[str, ...], "fields"]
    warning: Annotated[NodeWarning, "warning"]


class WritesReport(NamedTuple):
    """What the node knows about the installation that has ended at a Unix time."""

    installed_at: Annotated[float, "installed_at"] = 0.0
    version_hash: Annotated[str, "version_hash"] = ""
    notes: Annotated[tuple[str, ...] | None, "notes"] = None  # None means not yet known.
    writes: Annotated[tuple[LoggedWrite, ...], "writes"] = ()
    read_until: Annotated[float, "read_until"] = 0.0  # This is a Unix time.
    phase: Annotated[str, "phase"] = ""
    pause_seconds: Annotated[float, "pause"] = 0.0
    next_at: Annotated[float, "next"] = 0.0  # This is on the raw monotonic clock.


UNSAVED_WRITES_REPORTS: dict[Path, WritesReport] = {}
"""A slow review ends only after the pass of the main loop that has started it."""


def read_service_phase(paths: Paths) -> str:
    """Return "serving", "changing" while the service starts or stops, or else "idle"."""
    if paths.probe.exists():
        return "serving"
    return (
        "changing" if paths.start_allowed_flag.exists() or paths.stopping_flag.exists() else "idle"
    )


def add_failed_writes(root: Path, report: WritesReport) -> WritesReport:
    """Return the report with the failures that the journal has gained since the last review."""
    now = time.time()
    # The clock may have been set back.
    since = max(report.installed_at, min(report.read_until, now) - JOURNAL_OVERLAP_SECONDS)
    try:
        found = read_failed_writes(root, since)
    except (OSError, TypeError, ValueError) as error:
        # The error's text may quote the journal, which can contain secrets.
        logging.warning("Could not search the journal for failed writes: %s", type(error).__name__)
        found = []  # A part of the journal that is too large to read must not hide all later ones.
    known = {FailedWrite(*each.fields): each.warning for each in report.writes}
    writes = tuple(
        LoggedWrite(tuple(write), known.get(write) or describe_failed_write(root, write))
        for write in select_distinct_writes([*known, *found])
    )
    return report._replace(writes=writes, read_until=now)


def review_writes(paths: Paths, report: WritesReport, phase: str) -> WritesReport:
    """Return the updated report. Reviews are frequent after a change of phase, and then rare."""
    root = Path(paths.root)
    if report.notes is None:
        version_hash = (read_optional_text(paths.config_dir / "setup.version") or "").strip()
        report = report._replace(version_hash=version_hash)
        try:
            report = report._replace(notes=tuple(describe_closed_directories(root)))
        except OSError as error:  # systemd may be busy. The search stays due.
            logging.warning("Could not search for closed directories: %s", error)
    pause = 2 * report.pause_seconds if phase == report.phase else MIN_JOURNAL_PAUSE_SECONDS
    pause = min(pause, MAX_JOURNAL_PAUSE_SECONDS)
    report = add_failed_writes(root, report)
    return report._replace(phase=phase, pause_seconds=pause, next_at=read_raw_clock() + pause)


class ConfinedWritesFeature(Feature):
    """Reads the new part of the journal at intervals, but only while the service runs."""

    def start_run(self) -> None:
        """Load the last report."""
        self.saved = StateFile(self.paths.runtime_dir / "confined_writes.json", WritesReport())
        self.reviewer: BackgroundWorker[None] = self.create_worker()
        self.report = WritesReport()

    def after_cycle(self, _: CycleResult) -> Mapping[str, Any]:
        """Start a review if one is due, and return the notes about the installed version."""
        self._collect_result(0)
        installed_at = read_version_time(self.paths)
        report = self.saved.value
        if report.installed_at != installed_at:
            report = WritesReport(installed_at or 0.0)
        self.report = report
        if not installed_at:
            return {}
        phase = read_service_phase(self.paths)
        is_outdated = phase != report.phase
        has_work = phase != "idle" or report.notes is None
        is_due = is_outdated or (has_work and read_raw_clock() >= report.next_at)
        if is_due and not self.reviewer.is_pending:
            self.reviewer.submit(lambda _: self._review(report, phase))
        is_pending = is_outdated and bool(list_confined_units(Path(self.paths.root)))
        if report.notes or report.writes or is_pending:
            notes = report.notes or ()
            return {"confinement": ConfinementStatus(report.version_hash, notes, is_pending)}
        return {}

    def list_warnings(self, _: CycleResult) -> Iterable[NodeWarning]:
        """Return a warning for each failed write of the installed version."""
        return [write.warning for write in self.report.writes]

    def finish_run(self) -> bool:
        """Wait briefly for a review in progress, because the process may exit, and return True."""
        self._collect_result(self.settings.timing.optional_wait_seconds)
        return True

    def _review(self, report: WritesReport, phase: str) -> None:
        """Review the writes, and leave the result for the main thread to save."""
        UNSAVED_WRITES_REPORTS[self.saved.path] = review_writes(self.paths, report, phase)

    def _collect_result(self, timeout_seconds: float) -> None:
        """Save the result of a review that has ended."""
        self.reviewer.result(timeout_seconds)
        if report := UNSAVED_WRITES_REPORTS.pop(self.saved.path, None):
            self.saved.save(report)
