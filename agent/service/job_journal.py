"""Read from systemd's journal whether a run of a job has succeeded.

`systemctl show` forgets a run's result when the next run starts. It also cannot tell a stopped run
from a good one that has exited with 143.
"""

import itertools
import json
import logging
from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

from agent.service.service_status import UnclearRun
from agent.util.programs import run_program

JOURNAL_TIMEOUT_SECONDS = 10
MAX_JOURNAL_ENTRIES = 200  # A run has about four entries.

JOURNAL_LEAD_SECONDS = 1
"""systemd logs the end of a run up to this long before it records the unit's new state."""


class RunEvent(Enum):
    """A step in a run of a unit, which systemd has logged."""

    STARTED = auto()
    """The start is complete, or was skipped. A oneshot service has already ended by then."""
    STOPPED = auto()
    """A stop or a restart has begun or ended, or `systemctl kill` has sent SIGTERM."""
    DEACTIVATED = auto()
    """The run has ended without a fault, perhaps because it was stopped."""
    FAILED = auto()
    SKIPPED = auto()
    """`ExecCondition=` has ended the run."""


RUN_EVENT_BY_MESSAGE_ID = {
    "39f53479d3a045ac8e11786248231fbf": RunEvent.STARTED,
    "de5b426a63be47a7b6ac3eaac82e2f6f": RunEvent.STOPPED,
    "9d1aaa27d60140bd96365438aad20286": RunEvent.STOPPED,
    "7ad2d189f7e94e70a38c781354912448": RunEvent.DEACTIVATED,
    "d9b373ed55a64feb8242e02dbe79a49c": RunEvent.FAILED,
    "0e4284a0caca4bfc81c0bb6786972673": RunEvent.SKIPPED,
}
"""systemd defines these IDs in sd-messages.h."""

CLIENT_SIGTERM_TEXT = ": Sent signal SIGTERM to main process "  # This message has no ID.
RUN_ENDING_EVENTS = (RunEvent.DEACTIVATED, RunEvent.FAILED, RunEvent.SKIPPED)


class UnitLogEntry(NamedTuple):
    """One of systemd's own entries in the journal about a unit."""

    event: RunEvent
    logged_at: float  # In seconds of the monotonic clock.
    invocation_id: str | None  # Each run has its own.


def find_good_runs(runs: Iterable[UnclearRun]) -> frozenset[str]:
    """Ask the journal about each run, and return the units for which it shows a success."""
    units: set[str] = set()
    for run in runs:
        try:
            entries = read_unit_log(run.unit)
        except (OSError, KeyError, TypeError, ValueError) as error:
            # The error's text may quote the journal, which can contain secrets.
            logging.warning("Could not read the journal of %s: %s", run.unit, type(error).__name__)
            continue
        if shows_good_run(entries, run):
            units.update(run.counts_for)
    return frozenset(units)


def query_unit_events(unit_name: str, fields: str, *matches: str) -> list[dict[str, Any]]:
    """Return some fields of systemd's latest entries about a unit in this boot, oldest first.

    Raises `OSError` if journalctl fails or does not answer, and `ValueError` for malformed output.
    """
    output = run_program(
        "journalctl",
        "--boot",
        "--quiet",
        f"--lines={MAX_JOURNAL_ENTRIES}",
        "--output=json",
        f"--output-fields={fields}",
        "_PID=1",  # Unlike --unit, this leaves out what the unit itself has logged.
        f"UNIT={unit_name}",
        *matches,
        timeout_seconds=JOURNAL_TIMEOUT_SECONDS,
        capture_stdout=True,
        capture_stderr=True,
    )
    return [json.loads(line) for line in output.split("\n") if line]


def read_unit_log(unit_name: str) -> list[UnitLogEntry]:
    """Return the events of a unit's latest runs in this boot, oldest first.

    Raises `OSError`, or `KeyError`, `TypeError` or `ValueError` for a malformed entry.
    """
    entries = []
    for fields in query_unit_events(unit_name, "MESSAGE_ID,MESSAGE,INVOCATION_ID"):
        logged_at = int(fields["__MONOTONIC_TIMESTAMP"]) / 1e6
        event = RUN_EVENT_BY_MESSAGE_ID.get(fields.get("MESSAGE_ID", ""))
        if event is None and CLIENT_SIGTERM_TEXT in str(fields.get("MESSAGE")):
            event = RunEvent.STOPPED
        if event is not None:
            entries.append(UnitLogEntry(event, logged_at, fields.get("INVOCATION_ID")))
    return entries


def shows_good_run(entries: Sequence[UnitLogEntry], run: UnclearRun) -> bool:
    """Return whether a unit has succeeded since the service's start, and has not failed since."""
    ends = [entry.logged_at for entry in entries if entry.event in RUN_ENDING_EVENTS]
    # The journal may lag behind, or its disk may be full. It could then lack a failure.
    if not ends or ends[-1] < run.ended_at - JOURNAL_LEAD_SECONDS:
        return False
    recent_entries = [entry for entry in entries if entry.logged_at > run.service_started_at]
    has_succeeded = False
    for _, run_entries in itertools.groupby(recent_entries, lambda entry: entry.invocation_id):
        events = [entry.event for entry in run_entries]
        if RunEvent.FAILED in events:
            has_succeeded = False
        # A stop comes between these two events, or replaces STARTED. Whatever follows them, such as
        # a skipped start or `Restart=`, still carries the ID of the finished run.
        elif set(events[:2]) == {RunEvent.STARTED, RunEvent.DEACTIVATED}:
            has_succeeded = True
    return has_succeeded
