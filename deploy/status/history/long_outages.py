"""Merge the nodes' records of long outages, which are the outages that the webhook is told of."""

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, NamedTuple

from agent.reporting.outages import LONG_OUTAGE_SECONDS


class RecordedOutage(NamedTuple):
    """A time in which clients were not served, whether or not the active role moved."""

    at: Annotated[float, "at"]  # The Unix time at which it began.
    seconds: Annotated[float | None, "seconds"]  # This is None if no node has seen it end.
    reason: Annotated[str, "why"]
    codes: Annotated[Mapping[str, Any], "codes"]  # The code of `reason`, under the key "why".
    is_lower_bound: Annotated[bool, "at_least"] = False  # No node saw both its start and its end.

    @property
    def known_end(self) -> float:
        """The Unix time until which the outage is known to have lasted."""
        # The nodes record only long outages, so one without an end has lasted at least that long.
        return self.at + (self.seconds or LONG_OUTAGE_SECONDS)


def merge_outages(outages: Iterable[RecordedOutage]) -> tuple[RecordedOutage, ...]:
    """Return each outage once, oldest first. Overlapping records are of the same outage."""
    merged: list[RecordedOutage] = []
    for outage in sorted(outages, key=lambda outage: outage.at):
        if not merged or outage.at > merged[-1].known_end:
            merged.append(outage)
        elif outage.seconds is not None:
            first = merged[-1]
            merged[-1] = first._replace(
                seconds=max(first.known_end, outage.known_end) - first.at,
                is_lower_bound=first.is_lower_bound and outage.is_lower_bound,
            )
    return tuple(merged)
