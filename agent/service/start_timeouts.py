"""Give a slow systemd more time for the start of the service than it had at the last attempt.

A node whose systemd hangs keeps the role until a command times out, and clients wait meanwhile.
So the first remedy is not a longer timeout, but one unit for each command. Only if that fails too,
as on an overloaded machine, does the timeout grow.

A node gives up the role when a command times out. That does not count against a new version of the
service.
"""

from typing import Annotated, NamedTuple

from agent.util.clocks import read_raw_clock
from agent.util.paths import Paths
from agent.util.state_file import StateFile

MAX_UNITS_PER_COMMAND = 10
"""systemctl sends one request for each unit. With this limit, the time that a command takes does
not grow with the service."""

START_COMMAND_TIMEOUT_SECONDS = 4.0
"""A node whose systemd hangs keeps the role for this long, which is about as long as a lease."""

MAX_START_COMMAND_TIMEOUT_SECONDS = 32.0

RECENT_TIMEOUT_SECONDS = 600.0
"""This is shorter than the backoff after two failures. So unless an operator asks for it, a node
gets a longer timeout only while no better node can serve."""


class CommandLimits(NamedTuple):
    """How many units one command of a start may name, and how long it may take."""

    unit_count: int = MAX_UNITS_PER_COMMAND
    seconds: float = START_COMMAND_TIMEOUT_SECONDS


class TimeoutRecord(NamedTuple):
    """The starts that have timed out since this node has booted."""

    last_at: Annotated[float | None, "at"] = None  # This is on the raw monotonic clock.
    series_length: Annotated[int, "series"] = 0  # A start that systemd accepts ends a series.


class StartTimeouts:
    """Remembers the starts that have timed out, and derives the limits for the next one."""

    def __init__(self, paths: Paths) -> None:
        self._file = StateFile(paths.runtime_dir / "start_timeouts.json", TimeoutRecord())

    def choose_limits(self) -> CommandLimits:
        """Return the limits for the commands of the next start."""
        if self._file.value.last_at is None:
            return CommandLimits()
        doublings = min(max(self._count_recent() - 1, 0), 10)
        seconds = START_COMMAND_TIMEOUT_SECONDS * 2.0**doublings
        return CommandLimits(1, min(seconds, MAX_START_COMMAND_TIMEOUT_SECONDS))

    def record_timeout(self) -> None:
        """Count a start of which systemd has left a command unanswered."""
        self._file.save(TimeoutRecord(read_raw_clock(), self._count_recent() + 1))

    def record_accepted_start(self) -> None:
        """End the series of timeouts, so that a later hang is noticed as soon as before."""
        if self._file.value.series_length:
            self._file.save(self._file.value._replace(series_length=0))

    def _count_recent(self) -> int:
        last_at, series_length = self._file.value
        if last_at is None or read_raw_clock() - last_at > RECENT_TIMEOUT_SECONDS:
            return 0
        return series_length
