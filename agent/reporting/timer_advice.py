"""Find the relative timers of the service that a calendar timer would suit better."""

import contextlib
import math
from collections.abc import Iterator

from agent.service.records import known_units
from agent.service.systemd import show_units
from agent.service.timers import find_repeat_interval
from agent.util.paths import Paths

MIN_CALENDAR_INTERVAL_SECONDS = 3600


def describe_slow_relative_timers(paths: Paths) -> Iterator[str]:
    """Yield a warning for each timer of the service that counts a long time between its runs."""
    names = [name for name in known_units(paths) if name.endswith(".timer")]
    timers = {}
    with contextlib.suppress(OSError):  # `check` reports a silent systemd in another way.
        timers = show_units(names) if names else {}
    for name, timer in timers.items():
        interval_seconds = find_repeat_interval(timer)
        is_slow = MIN_CALENDAR_INTERVAL_SECONDS <= interval_seconds < math.inf
        if is_slow and not timer["TimersCalendar"]:
            yield (
                f"{name} starts counting anew whenever a node becomes active, and an OnBootSec="
                " fires at that moment. Its job can therefore run much more or less often than"
                f" every {interval_seconds / 3600:g} h. Use OnCalendar= instead."
            )
