"""How the past of a cluster is shown."""

from collections.abc import Iterator, Sequence
from itertools import zip_longest
from pathlib import Path

from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from agent.util.clocks import format_utc
from deploy import CommandError
from deploy.status.hints import collect_reason_codes
from deploy.status.history import RoleChange, RoleHistory
from deploy.util.environment import format_install_hint
from deploy.util.files import write_atomically


def render_history_table(history: RoleHistory) -> RenderableType:
    """Each role change, and of whom nothing could be heard."""
    table = Table(box=box.SIMPLE_HEAD, padding=(0, 1), pad_edge=False)
    for name in ("when", "before", "after", "nobody active", "why"):
        table.add_column(name, overflow="fold")
    for move in history.role_changes:
        why = Text(move.reason)
        if move.directive:
            by = f", signed by {move.signed_by}" if move.signed_by else ""
            why.append(f"\n{move.directive}{by}", "bold")
        after = Text(move.new_active or "nobody", "" if move.new_active else "bold red")
        table.add_row(
            format_utc(move.at), move.old_active or "-", after, format_outage_duration(move), why
        )
    lines = [
        Text(f"{name}: {why}: what the others saw of it is here.", "yellow")
        for name, why in history.fetch_errors.items()
    ]
    lines += [Text(line) for line in describe_patch_outages(history.role_changes)]
    return Group(table if history.role_changes else Text("No role change is known."), *lines)


def describe_patch_outages(moves: Sequence[RoleChange]) -> Iterator[str]:
    """What each patch day has cost: the move away from the node that was last, and the one back."""
    for move, back in zip_longest(moves, moves[1:]):
        if "new_updates" in collect_reason_codes(move.codes.get("why", {})):
            both = [move, back] if back and back.new_active == move.old_active else [move]
            nobody_seconds = sum(each.no_active_seconds or 0 for each in both)
            count = "two moves" if both[1:] else "one move"
            yield f"Updates, {format_utc(move.at)}: {count}, {nobody_seconds:.1f} s."


def save_history_plot(
    history: RoleHistory, nodes: list[str], since: float, now: float, file: Path
) -> None:
    """Write the timeline as the kind of picture that the file's name says."""
    kind = file.suffix.lower().removeprefix(".")
    if kind not in ("svg", "png"):
        raise CommandError(f"--picture {file}: use a name that ends in .svg or .png.")
    try:
        from deploy.display.history_plot import render_timeline  # noqa: PLC0415 - needs matplotlib
    except ModuleNotFoundError as error:
        raise CommandError(
            f"{error.name} is not installed: {format_install_hint('picture')}."
        ) from error
    write_atomically(file, render_timeline(history.role_changes, nodes, since, now, kind))


def format_outage_duration(move: RoleChange) -> str:
    """How long nobody was active, as exactly as that is known."""
    if move.no_active_seconds is None:
        return "-" if not move.old_active else "not known"
    gap_seconds, within_seconds = move.no_active_seconds, move.uncertainty_seconds
    if gap_seconds >= 600:
        return f"{gap_seconds / 60:.0f} min"
    return f"{gap_seconds:.1f} s" + (f" ± {within_seconds:.1f}" if within_seconds >= 0.1 else "")
