"""Remember when systemd has held up the thread that votes, to explain the loss of a lease."""

from collections.abc import Iterator
from contextlib import contextmanager

from agent.util.clocks import read_raw_clock
from agent.util.reason import Reason

LONG_SYSTEMD_WAIT_SECONDS = 1.0  # A lease outlasts any shorter delay.
SYSTEMD_WAIT_REASON = Reason(
    "lease_ended", "the lease expired while the agent was waiting for systemd"
)
START_TIMEOUT_REASON = Reason(
    "lease_ended", "systemd did not respond to the start of the service in time"
)


class SystemdWaits:
    """Knows when the last long wait for systemd has ended."""

    def __init__(self) -> None:
        self._ended_at: float | None = None

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Count the duration of the block as a wait for systemd."""
        began_at = read_raw_clock()
        try:
            yield
        finally:
            now = read_raw_clock()
            if now - began_at > LONG_SYSTEMD_WAIT_SECONDS:
                self._ended_at = now

    def has_waited_since(self, moment: float) -> bool:
        """Return whether a long wait has ended after a time on the raw monotonic clock."""
        return self._ended_at is not None and self._ended_at > moment


SYSTEMD_WAITS = SystemdWaits()
"""There is one record for the process, because a lease outlasts a pass of the main loop."""
