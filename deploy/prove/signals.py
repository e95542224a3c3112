"""Lets termination signals stop a check of `azure prove`, but not the steps between the checks."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

REPEAT_SECONDS = 0.5
"""Signals within this time count as one. `timeout` signals a command and its process group too."""


class SignalCounter:
    """Counts termination signals, and raises `KeyboardInterrupt` for them only where allowed."""

    def __init__(self) -> None:
        self.count = 0
        self._limit = math.inf
        self._counted_at = -math.inf

    def handle_signal(self, *_: object) -> None:
        """Count a signal, and interrupt the current `interrupt_at` block if that is due."""
        now = time.monotonic()
        if now - self._counted_at < REPEAT_SECONDS:
            return
        self._counted_at = now
        self.count += 1
        if self.count >= self._limit:
            raise KeyboardInterrupt

    @contextmanager
    def interrupt_at(self, count: int) -> Iterator[None]:
        """Interrupt the block as soon as this many signals have arrived, even before it began."""
        try:
            self._limit = count
            if self.count < count:
                yield
        finally:
            self._limit = math.inf
            # Code in the block may have swallowed the interrupt, or replaced it with an error.
            if self.count >= count:
                raise KeyboardInterrupt
