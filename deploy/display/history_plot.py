"""Plot which node was active over time, using matplotlib."""

import io
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import zip_longest
from typing import Any, NamedTuple

from matplotlib import rc_context
from matplotlib.dates import AutoDateLocator, ConciseDateFormatter
from matplotlib.figure import Figure

from deploy.status.history.role_history import RoleChange

NO_ACTIVE_LABEL = "no active node"
ACTIVE_COLOR = "#1b7f5c"
OUTAGE_COLOR = "#c4314b"
MAX_LABELED_OUTAGES = 12
"""With more outages than this, their labels would overlap."""


class ActiveInterval(NamedTuple):
    """A span of Unix time in which one node was active, or none if `node` is `NO_ACTIVE_LABEL`."""

    node: str
    start: float
    end: float


def list_active_intervals(changes: tuple[RoleChange, ...], now: float) -> Iterator[ActiveInterval]:
    """Convert role changes to consecutive intervals in which one node, or no node, was active."""
    for change, next_change in zip_longest(changes, changes[1:]):
        node = change.new_active or NO_ACTIVE_LABEL
        if next_change is None:
            yield ActiveInterval(node, change.at, now)
            return
        end = next_change.at
        if next_change.new_active and next_change.no_active_seconds:
            end -= next_change.no_active_seconds
        yield ActiveInterval(node, change.at, end)
        if end < next_change.at:
            yield ActiveInterval(NO_ACTIVE_LABEL, end, next_change.at)


def render_timeline(
    changes: tuple[RoleChange, ...], nodes: list[str], since: float, now: float, image_format: str
) -> bytes:
    """Return an SVG or PNG timeline with one row per node and one row for outages."""
    rows = [*nodes, NO_ACTIVE_LABEL]
    intervals = [
        interval._replace(start=max(interval.start, since))
        for interval in list_active_intervals(changes, now)
        if interval.end > since and interval.node in rows
    ]
    outages = [interval for interval in intervals if interval.node == NO_ACTIVE_LABEL]
    with rc_context({"svg.fonttype": "none", "font.family": "sans-serif"}):
        figure = Figure(figsize=(11, 1.2 + 0.5 * len(rows)), layout="constrained")
        axes: Any = figure.add_subplot()
        for interval in intervals:
            start = to_utc_datetime(interval.start)
            width = to_utc_datetime(interval.end) - start
            color = OUTAGE_COLOR if interval.node == NO_ACTIVE_LABEL else ACTIVE_COLOR
            axes.barh(rows.index(interval.node), width, left=start, height=0.6, color=color)
        mark_outages(axes, outages, row=len(nodes))
        axes.set_yticks(range(len(rows)), rows)
        axes.set_ylim(len(rows) - 0.5, -0.5)
        plot_start = max(since, changes[0].at) if changes else since
        axes.set_xlim(to_utc_datetime(plot_start), to_utc_datetime(now))
        locator = AutoDateLocator(tz=UTC)
        axes.xaxis.set_major_locator(locator)
        axes.xaxis.set_major_formatter(ConciseDateFormatter(locator, tz=UTC))
        axes.set_title("Active node (UTC)", loc="left")
        axes.grid(axis="x", alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
        image = io.BytesIO()
        figure.savefig(image, format=image_format, dpi=150)
    return image.getvalue()


def mark_outages(axes: Any, outages: list[ActiveInterval], row: int) -> None:
    """Draw a triangle at each outage, because a few seconds are invisible on an axis of days."""
    for outage in outages:
        axes.plot(to_utc_datetime(outage.start), row, "v", color=OUTAGE_COLOR, markersize=7)
        if len(outages) <= MAX_LABELED_OUTAGES:
            axes.annotate(
                f"{outage.end - outage.start:.1f} s",
                (to_utc_datetime(outage.end), row),
                xytext=(6, 0),
                textcoords="offset points",
                va="center",
            )


def to_utc_datetime(seconds: float) -> datetime:
    """Convert a Unix time to a datetime in UTC."""
    return datetime.fromtimestamp(seconds, UTC)
