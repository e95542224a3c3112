"""Render a cluster's role changes as a table, or save them as a timeline plot."""

from collections.abc import Iterator, Sequence
from itertools import groupby, zip_longest
from pathlib import Path

from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from agent.reporting.outages import STABLE_UPTIME_SECONDS, format_outage_length
from agent.util.clocks import format_utc
from deploy import CommandError
from deploy.status.history.long_outages import RecordedOutage
from deploy.status.history.role_history import (
    ROLLOUT_FAILURE_TOLERANCE_SECONDS,
    RoleChange,
    RoleHistory,
    parse_timestamp,
)
from deploy.status.reading.reason_codes import collect_reason_codes
from deploy.util.environment import format_install_hint
from deploy.util.files import write_atomically
lazy from deploy.display.history_plot import render_timeline

MAX_SECONDS_SHOWN = 600
"""Outages of this length or more are shown in minutes."""
MIN_UNCERTAINTY_SHOWN_SECONDS = 0.1

REPEATED_START_SECONDS = 3600  # An aborted start that recurs within this time is shown once.
SENTENCE_BY_COMMAND = {
    "stop": "`stop` stopped the service for work on its data",
    "start": "`start` let the service start again",
}


def render_history_table(history: RoleHistory) -> RenderableType:
    """Return a table of the role changes, with notes on outages and other events."""
    table = Table(box=box.SIMPLE_HEAD, padding=(0, 1), pad_edge=False)
    for heading in ("time", "from", "to", "no active node", "reason"):
        table.add_column(heading, overflow="fold")
    for change in history.role_changes:
        reason = Text(change.reason)
        if change.directive:
            signer = f", signed by {change.signed_by}" if change.signed_by else ""
            reason.append(f"\n{change.directive}{signer}", "bold")
        new_active = Text(change.new_active) if change.new_active else Text("none", "bold red")
        table.add_row(
            format_utc(change.at),
            Text(change.old_active or "-"),
            new_active,
            format_outage_duration(change),
            reason,
        )
    notes = [
        Text(
            f"Could not fetch the history of {name} ({error}). The table shows what the"
            " other nodes recorded.",
            "yellow",
        )
        for name, error in history.fetch_errors.items()
    ]
    incidents = [(outage.at, describe_outage(outage), "bold red") for outage in history.outages]
    incidents += [(at, text, "bold yellow") for at, text in describe_failure_events(history)]
    incidents += [(at, text, "bold") for at, text in describe_stops_and_starts(history)]
    notes += [Text(text, style) for _, text, style in sorted(incidents)]
    notes += [Text(line) for line in describe_patch_outages(history.role_changes)]
    return Group(
        table
        if history.role_changes
        else Text("No change of the active node was recorded in this period."),
        *notes,
    )


def describe_failure_events(history: RoleHistory) -> Iterator[tuple[float, str]]:
    """Yield the Unix time and a sentence for each failed rollout, start, stop and job."""
    last_logged_at: dict[str, float] = {}
    for event in history.events:
        at = parse_timestamp(event["at"])
        reason = event.get("reason", "")
        if event["event"] in ("killed", "job"):
            yield at, f"{event['node']}: {reason}."
        elif event["event"] == "aborted":
            # A service that fails everywhere is started again and again.
            text = f"on {event['node']}, {reason}"
            if at - last_logged_at.get(text, 0) > REPEATED_START_SECONDS:
                yield at, f"{format_utc(at)}: {text}."
            last_logged_at[text] = at
        elif event["event"] == "rollout":
            # Several nodes log the same failure, as each of them learns of it.
            if at - last_logged_at.get(reason, 0) > ROLLOUT_FAILURE_TOLERANCE_SECONDS:
                yield at, f"{format_utc(at)}: {reason}."
            last_logged_at[reason] = at


def describe_stops_and_starts(history: RoleHistory) -> Iterator[tuple[float, str]]:
    """Yield the Unix time and a sentence for each `stop` and `start`, which several nodes log."""
    events = [event for event in history.events if event["event"] in SENTENCE_BY_COMMAND]
    for command, group in groupby(events, key=lambda event: event["event"]):
        at = parse_timestamp(next(group)["at"])
        yield at, f"{format_utc(at)}: {SENTENCE_BY_COMMAND[command]}."


def describe_outage(outage: RecordedOutage) -> str:
    """Return when clients were not served, for how long, and why."""
    if outage.seconds is None:
        summary = (
            "an outage began, whose end no node has recorded. The nodes do that once the service"
            f" has run for up to {STABLE_UPTIME_SECONDS:.0f} s"
        )
    else:
        precision = "at least " if outage.is_lower_bound else ""
        summary = f"an outage lasted {precision}{format_outage_length(outage.seconds)}"
    return f"{format_utc(outage.at)}: {summary}. {outage.reason}."


def describe_patch_outages(changes: Sequence[RoleChange]) -> Iterator[str]:
    """Yield the total outage of each round of system updates: the failover and any failback."""
    for change, next_change in zip_longest(changes, changes[1:]):
        if "new_updates" not in collect_reason_codes(change.codes.get("why", {})):
            continue
        outage_seconds = change.no_active_seconds or 0
        if next_change and next_change.new_active == change.old_active:
            outage_seconds += next_change.no_active_seconds or 0
            yield (
                f"Operating system updates at {format_utc(change.at)} caused a switchover and a"
                f" failback, with no active node for {outage_seconds:.1f} s in total."
            )
        else:
            yield (
                f"Operating system updates at {format_utc(change.at)} caused one switchover,"
                f" with no active node for {outage_seconds:.1f} s."
            )


def save_history_plot(
    history: RoleHistory, nodes: list[str], since: float, now: float, file: Path
) -> None:
    """Save a timeline of the active node as SVG or PNG, depending on the file's extension."""
    image_format = file.suffix.lower().removeprefix(".")
    if image_format not in ("svg", "png"):
        raise CommandError(f"The file name for --picture must end in .svg or .png, but is {file}.")
    try:
        image = render_timeline(history.role_changes, nodes, since, now, image_format)
    except ModuleNotFoundError as error:
        raise CommandError(
            f"--picture needs the Python package {error.name}, which is not installed:"
            f" {format_install_hint('picture')}."
        ) from error
    write_atomically(file, image)


def format_outage_duration(change: RoleChange) -> str:
    """Format how long no node was active during a role change, with its margin of error."""
    seconds = change.no_active_seconds
    if seconds is None:
        return "unknown" if change.old_active else "-"
    if change.is_lower_bound:
        return f"at least {format_outage_length(seconds)}"
    if seconds >= MAX_SECONDS_SHOWN:
        return f"{seconds / 60:.0f} min"
    if change.uncertainty_seconds >= MIN_UNCERTAINTY_SHOWN_SECONDS:
        return f"{seconds:.1f} s ± {change.uncertainty_seconds:.1f}"
    return f"{seconds:.1f} s"
