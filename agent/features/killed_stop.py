"""Reports units that were killed at a demotion because they had not stopped in time.

Such a unit may have been saving its data. stop.sh lists it, and this feature passes that on to
`status.json`, the history and the webhook.
"""

import contextlib
import time
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, NamedTuple

from agent.config.settings import SharedSettings
from agent.reporting.history import record_history_event
from agent.reporting.legacy_status import build_killed_stop_entry
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.service.systemd import SERVICE_CHECK_UNIT
from agent.util.clocks import format_utc
from agent.util.files import read_optional_text
from agent.util.node_warning import NodeWarning
from agent.util.reason import Reason
from agent.util.state_file import StateFile

KILLED_STOP_WARNING_SECONDS = 3600
"""The kill is over and no repair can end the warning, so it is brief. The history keeps it."""
SERVICE_SLICE = "active.slice"


class KilledStop(NamedTuple):
    """The last demotion at which this node killed units, stored in killed_stop.json."""

    killed_at: Annotated[int, "at"]  # This is a Unix time.
    message: Annotated[str, "message"]
    first_unit: Annotated[str, "unit"]
    other_units: Annotated[tuple[str, ...], "other_units"] = ()

    @property
    def age_seconds(self) -> float:
        """How long ago the units were killed. A clock that was set back counts as time passing."""
        return abs(time.time() - self.killed_at)

    def to_reason(self) -> Reason:
        """Return the message together with its reason code."""
        return Reason("stop_killed", self.message, unit=self.first_unit)


def describe_exceeded_limit(limit: str, settings: SharedSettings) -> str:
    """Return why a unit was killed, given the limit that stop.sh names."""
    if limit == "lease":
        return "the node was cut off or stalled, and had to make way for another node at once"
    if limit == "TimeoutStopSec":
        return "the stop took longer than the unit's own TimeoutStopSec="
    kind, _, seconds = limit.partition(" ")
    if kind == "planned" and seconds != str(settings.planned_stop_seconds):
        return f"the stop took longer than the {seconds} s that Azure's scheduled event left for it"
    if kind == "planned" or settings.stop_seconds:
        return f"the stop took longer than `stop_seconds` ({settings.planned_stop_seconds} s)"
    return (
        "the stop took longer than the default of `stop_seconds` after a failure"
        f" ({settings.failure_stop_seconds} s)"
    )


def parse_killed_stop(text: str, killed_at: int, settings: SharedSettings) -> KilledStop | None:
    """Return a report on the units that were killed while stopping, or None if there were none.

    stop.sh writes `text`. Each line has a unit and the time limit that the unit exceeded, for
    example "mysql.service stop_seconds", or "mysql.service planned 60" in a planned move.
    """
    limit_by_unit: dict[str, str] = {}
    for line in text.splitlines():
        unit, _, limit = line.partition(" ")
        if unit and limit:
            limit_by_unit.setdefault(unit, limit)
    # stop.sh also lists the slice that contains the units. Report the slice only if no unit is
    # listed.
    if len(limit_by_unit) > 1:
        limit_by_unit.pop(SERVICE_SLICE, None)
    limit_by_unit.pop(SERVICE_CHECK_UNIT, None)  # The check has no data to lose.
    if not limit_by_unit:
        return None
    units_by_limit: dict[str, list[str]] = {}
    for unit, limit in limit_by_unit.items():
        units_by_limit.setdefault(limit, []).append(unit)
    sentences = []
    for limit, units in units_by_limit.items():
        verb = "was" if len(units) == 1 else "were"
        sentences.append(
            f"{', '.join(units)} {verb} killed at {format_utc(killed_at)} and may have lost data:"
            f" {describe_exceeded_limit(limit, settings)}"
        )
    first_unit, *other_units = limit_by_unit
    return KilledStop(killed_at, "; ".join(sentences), first_unit, tuple(other_units))


class KilledStopFeature(Feature):
    """Keeps the report of the last killed stop on disk, because a reboot often follows a stop."""

    def start_run(self) -> None:
        """Load the saved report."""
        self.saved: StateFile[KilledStop | None] = StateFile(
            self.paths.killed_stop_report, None, KilledStop
        )

    def after_cycle(self, _result: CycleResult) -> Mapping[str, Any]:
        """Report it if units had to be killed when the service was last stopped.

        stop.sh kills the service's units that do not shut down in time, and lists them in a file.
        Usually it kills none, so the file is missing.
        """
        if not self.paths.stopping_flag.exists():
            with contextlib.suppress(FileNotFoundError):  # Normally, stop.sh has left no list.
                self.collect_report()
        report = self.saved.value
        return build_killed_stop_entry(report.to_reason(), report.age_seconds) if report else {}

    def list_warnings(self, _: CycleResult) -> Iterator[NodeWarning]:
        """Yield a warning for a while after a killed stop."""
        report = self.saved.value
        if report and report.age_seconds < KILLED_STOP_WARNING_SECONDS:
            remedy = (
                "this is like a power cut, and the warning ends after an hour. To see whether the"
                " service has recovered its data, run `active-passive logs`"
            )
            yield NodeWarning(
                "stop_killed",
                report.message,
                remedy,
                happened_at=report.killed_at,
                units=(report.first_unit, *report.other_units),
            )

    def collect_report(self) -> None:
        """Turn stop.sh's list of killed units into a saved report. Raises `OSError`."""
        killed_at = int(self.paths.overrun_units.stat().st_mtime)
        text = read_optional_text(self.paths.overrun_units) or ""
        report = parse_killed_stop(text, killed_at, self.settings)
        if report:
            if report != self.saved.value:
                self.saved.value = report  # Operators must learn of it even if the disk is full.
                record_history_event(self.paths, "killed", killed_at, report.to_reason())
            self.saved.commit(report)
        self.paths.overrun_units.unlink()
