"""The past of a cluster as a drawing: who was active when, and when nobody was."""

import io
from collections.abc import Iterator
from datetime import datetime, timezone
from itertools import zip_longest
from typing import Any

from matplotlib import rc_context
from matplotlib.dates import AutoDateLocator, ConciseDateFormatter
from matplotlib.figure import Figure

from deploy.status.history import RoleChange

NO_ACTIVE_LABEL = "nobody"
COLOR_BY_OUTAGE = {True: "#c4314b", False: "#1b7f5c"}
"""Of the time without an active node, and of the time with one."""
MAX_LABELED_GAPS = 12
"""Of more gaps than that the lengths would stand on each other."""


def list_active_intervals(
    moves: tuple[RoleChange, ...], now: float
) -> Iterator[tuple[str, float, float]]:
    """Who was active, from when to when."""
    for move, later in zip_longest(moves, moves[1:]):
        end = now
        if later:
            gap_seconds = later.no_active_seconds if later.new_active else None
            end = later.at - (gap_seconds or 0.0)
        yield move.new_active or NO_ACTIVE_LABEL, move.at, end
        if later and end < later.at:
            yield NO_ACTIVE_LABEL, end, later.at


def render_timeline(
    moves: tuple[RoleChange, ...], nodes: list[str], since: float, now: float, kind: str
) -> bytes:
    """A row for each node and one for nobody, as "svg" or "png"."""
    rows = [*nodes, NO_ACTIVE_LABEL]
    shown = [
        (name, max(begin, since), end) for name, begin, end in list_active_intervals(moves, now)
    ]
    shown = [(name, begin, end) for name, begin, end in shown if end > since and name in rows]
    gaps = [(begin, end) for name, begin, end in shown if name == NO_ACTIVE_LABEL]
    with rc_context({"svg.fonttype": "none", "font.family": "sans-serif"}):
        figure = Figure(figsize=(11, 1.2 + 0.5 * len(rows)), layout="constrained")
        axes: Any = figure.add_subplot()
        for name, begin, end in shown:
            left, width = to_utc_datetime(begin), to_utc_datetime(end) - to_utc_datetime(begin)
            axes.barh(
                rows.index(name),
                width,
                left=left,
                height=0.6,
                color=COLOR_BY_OUTAGE[name == NO_ACTIVE_LABEL],
            )
        for begin, end in gaps:  # seconds would not be seen among days
            axes.plot(
                to_utc_datetime(begin), len(nodes), "v", color=COLOR_BY_OUTAGE[True], markersize=7
            )
            if len(gaps) <= MAX_LABELED_GAPS:
                where = {"xytext": (6, 0), "textcoords": "offset points", "va": "center"}
                axes.annotate(f"{end - begin:.1f} s", (to_utc_datetime(end), len(nodes)), **where)
        axes.set_yticks(range(len(rows)), rows)
        axes.set_ylim(len(rows) - 0.5, -0.5)
        first = max(since, moves[0].at) if moves else since
        axes.set_xlim(to_utc_datetime(first), to_utc_datetime(now))
        locator = AutoDateLocator(tz=timezone.utc)
        axes.xaxis.set_major_locator(locator)
        axes.xaxis.set_major_formatter(ConciseDateFormatter(locator, tz=timezone.utc))
        axes.set_title("Active node (UTC)", loc="left")
        axes.grid(axis="x", alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
        file = io.BytesIO()
        figure.savefig(file, format=kind, dpi=150)
    return file.getvalue()


def to_utc_datetime(seconds: float) -> datetime:
    """As matplotlib takes it."""
    return datetime.fromtimestamp(seconds, timezone.utc)
