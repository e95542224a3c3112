"""What the operator sees: a cluster, and what changes in it."""

import statistics
from collections import deque
from collections.abc import Iterator
from datetime import datetime, timezone
from itertools import chain

import click
from rich import box
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

from deploy.status.cluster_view import (
    ClusterView,
    DemoWrites,
    describe_view_changes,
    find_check_failing_on_passives,
    find_lagging_nodes,
    format_name_list,
    format_release_refusal,
)
from deploy.status.fetch import CLOCK_SKEW_WARNING_SECONDS
from deploy.status.hints import APPLICATION_FAILURE_CODES, collect_reason_codes, format_hint
from deploy.status.node_view import NodeView

# ---- A cluster

MAX_RECENT_CHANGES = 5
STATUS_COLUMNS = (
    "node\nzone",
    "public\nprivate",
    "role\nversion",
    "vote\nlease",
    "last look\nagent",
    "load balancer",
)
ROLE_STYLES = {"active": "bold green", "passive": "", "unknown": "bold yellow"}


def render_status(view: ClusterView) -> RenderableType:
    """The table of the nodes, their reasons, and the one sentence; for 80 columns and more."""
    table = Table(*STATUS_COLUMNS, box=box.SIMPLE_HEAD, padding=(0, 1), pad_edge=False)
    reasons = Table.grid(padding=(0, 2))
    for node in view.nodes:
        table.add_row(*_render_node_cells(node, served=node.node == view.served_node))
        reasons.add_row(Text(node.node, ROLE_STYLES[node.role]), Text(node.reason))
    sentence = _render_copyable_text(
        view.summary, "bold green" if view.verdict == "served" else "bold red"
    )
    terms = [node.term for node in view.nodes if node.node == view.active and node.term]
    sentence.append("".join(f" Term {term}." for term in terms), "not bold default")
    failover = [node.worst_case_failover_seconds or 0 for node in view.nodes]
    if any(failover) and view.active:
        sentence.append(f" Worst-case failover {max(failover):g} s.", "not bold default")
    parts = (
        _describe_clock_skew,
        _describe_node_conditions,
        _describe_releases,
        _describe_application,
        _describe_directives,
    )
    notes = chain(_describe_demo_writes(view.demo_writes), *(part(view) for part in parts))
    return Group(
        table, reasons, "", sentence, *(_render_copyable_text(text, style) for text, style in notes)
    )


def _render_copyable_text(text: str, style: str) -> Text:
    """Put the command on a line of its own. If a terminal wraps it, people copy half of it."""
    return Text(text.replace(": `sudo ", ":\n  `sudo "), style)


StyledLines = Iterator[tuple[str, str]]
"""Lines under the table, each with its style."""


def _describe_demo_writes(writes: DemoWrites | None) -> StyledLines:
    """Whose writes arrive in the lab's demonstration."""
    if writes and writes.error:
        yield f"Demonstration: its collector: {writes.error}.", "bold yellow"
    elif writes and not writes.node:
        yield "Demonstration: nobody has written yet.", "bold yellow"
    elif writes:
        since = f"since {datetime.fromtimestamp(writes.since, timezone.utc):%H:%M:%SZ}"
        writer = f"Demonstration: {writes.node} writes {since}, term {writes.term}"
        last = f"the last line {writes.age_seconds:.1f} s ago"
        yield f"{writer}, {last}.", "" if writes.age_seconds < 1 else "bold yellow"
        if writes.refused:
            yield f"Refused: {writes.refused}.", "yellow"


def _describe_clock_skew(view: ClusterView) -> StyledLines:
    """Whose clock is wrong: such a node gets no updates, or the others wait for it."""
    clocks = {node.node: node.clock_seconds for node in view.nodes if node.clock_seconds}
    usual = statistics.median_low(clocks.values()) if clocks else 0.0
    for name, seconds in clocks.items():
        if abs(ahead_seconds := seconds - usual) > CLOCK_SKEW_WARNING_SECONDS:
            way = "ahead of" if ahead_seconds > 0 else "behind"
            off = f"{abs(ahead_seconds):.0f} s {way} the others'"
            yield f"{name}: its clock is {off}: `timedatectl` there says more.", "bold yellow"


def _describe_node_conditions(view: ClusterView) -> StyledLines:
    """Which nodes could not serve, and why; their updates, and the disk."""
    for node in view.nodes:
        if why := f"setup: {node.setup}" if node.setup else node.unfit:
            step = format_hint(node.get_reason_fields("setup" if node.setup else "unfit"))
            yield f"{node.node}: {why}{step * (step not in view.summary)}", "bold yellow"
        if node.warning:
            yield f"{node.node}: {node.warning}.", "yellow"
    if check := find_check_failing_on_passives(view):
        sentence = f"{check} fails on all passive nodes: does it ask the service?"
        yield f"{sentence} Then the role does not go back to the preferred node.", "yellow"
    said = {node.node: [node.updates, *node.overdue.values()] for node in view.nodes}
    for sentence in dict.fromkeys(filter(None, chain(*said.values()))):
        names = ", ".join(name for name, sentences in said.items() if sentence in sentences)
        yield f"{names}: {sentence}.", "yellow"
    for node in view.nodes:
        if (percent := node.disk_used_percent) is not None:  # also while its service starts
            style = "bold yellow" if percent > 90 else ""
            yield f"The disk is on {node.node}, {percent:.0f} % full.", style


def _describe_releases(view: ClusterView) -> StyledLines:
    """Which release is in force, who is behind, and why."""
    known = {node.node: node.release for node in view.nodes if node.release}
    if not known:
        return
    newest = max(release.current_generation for release in known.values())
    request = max(
        release.directive_suffix
        for release in known.values()
        if release.current_generation == newest
    )
    yield f"Release {newest}{request}." if newest else "No release is held.", "dim"
    behind = find_lagging_nodes(view, newest) if newest else {}
    for name, why in behind.items():
        yield f"{name}: release {newest}: {why}.", "yellow"
    for ignored in {release.ignored for release in known.values()} - {""}:
        yield f"{ignored}.", "bold yellow"
    updating = {
        node.node
        for node in view.nodes
        if node.get_reason_fields("updates").get("code") == "updating"
    }
    for node in view.nodes:
        if (why := format_release_refusal(node)) and why != behind.get(node.node):
            yield f"{node.node} refuses {why}", "bold yellow"
        if node.release and not node.release.proven and node.node not in updating:
            yield f"{node.node}: its new agent is on trial.", "yellow"


def _describe_application(view: ClusterView) -> StyledLines:
    """Which version of the application each node has, and what becomes of a new one."""
    versions: dict[str, list[str]] = {}
    for node in view.nodes:
        if node.application:
            versions.setdefault(node.application, []).append(node.node)
    if versions:
        places = ", ".join(
            f"{version} on {format_name_list(names)}" for version, names in versions.items()
        )
        yield f"Application: {places}.", "dim" if len(versions) == 1 else ""
    for node in view.nodes:
        if due := node.application_due:
            has_failed = (
                collect_reason_codes(node.get_reason_fields("application_due"))
                & APPLICATION_FAILURE_CODES
            )
            yield f"{node.node}: {due}.", "bold yellow" if has_failed else "yellow"


def _describe_directives(view: ClusterView) -> StyledLines:
    """What operators have asked for and is not usual, as the nodes say it."""
    if drained := [node.node for node in view.nodes if node.drained]:
        yield f"Drained: {', '.join(drained)}.", ""
    for name in sorted({node.prefer for node in view.nodes if node.prefer}):
        yield f"Preferred for now: {name}.", ""
    for why in sorted({node.role_pin_reason for node in view.nodes if node.role_pin_reason}):
        yield f"The role stays: {why}.", ""
    for rule in sorted({str(node.failback) for node in view.nodes} - {"auto", "never", "None"}):
        yield f"Failback: {rule}.", ""


def _render_node_cells(node: NodeView, *, served: bool) -> list[Text]:
    style = ROLE_STYLES[node.role]
    role = node.role.upper() if node.role == "active" else node.role
    # Agents from before there were versions sent their build as one.
    version = (node.build and node.version) or "-"
    build = node.build or node.version or "-"
    refuses = node.role == "passive" and node.health_check == "down (403)"  # as it should
    checks = "standby" if refuses else node.health_check or ("" if served else "-")
    return [
        Text.assemble((node.node, style), f"\nzone {node.zone}"),
        Text(f"{node.public_ip}\n{node.private_ip}"),
        Text.assemble((role, style), f"\n{version[:8]}"),
        Text("\n".join(_format_vote_and_lease(node)) or "-"),
        Text(f"{_format_age(node.age_seconds)}\n{build[:8]}"),
        Text("\n".join(filter(None, [checks, "serves it" if served else ""]))),
    ]


def _format_vote_and_lease(node: NodeView) -> list[str]:
    candidate, vote_seconds = node.vote or ("", None)
    promises = {
        "no vote": node.vote_holdoff_seconds,  # it has just booted
        f"vote {candidate}": vote_seconds,
        "lease": node.lease_seconds,
    }
    return [f"{what} {seconds:.0f} s" for what, seconds in promises.items() if seconds]


def _format_age(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    return f"{seconds:.0f} s ago" if seconds < 600 else f"{seconds / 60:.0f} min ago"


# ---- What goes on


def create_progress_display(console: Console) -> Progress:
    """On a terminal, a line with a clock for each step that runs."""
    return Progress(
        SpinnerColumn(),
        TextColumn("{task.description}"),
        TimeElapsedColumn(),
        console=console,
        transient=True,
        disable=not console.is_terminal,
    )


# ---- What changes


def show_live_status(console: Console, views: Iterator[ClusterView]) -> None:
    """The table, anew with every view, and the last changes under it."""
    with Live(console=console, auto_refresh=False) as live:
        for frame in render_watch_frames(views):
            live.update(frame, refresh=True)


def render_watch_frames(views: Iterator[ClusterView]) -> Iterator[RenderableType]:
    """What `watch` shows at each view."""
    seen: deque[str] = deque([f"{_format_current_time()} watching"], maxlen=MAX_RECENT_CHANGES)
    before = None
    for view in views:
        if before:
            seen.extend(
                f"{_format_current_time()} {line}" for line in describe_view_changes(before, view)
            )
        before = view
        last = [Text(line, no_wrap=True, overflow="ellipsis", style="dim") for line in seen]
        yield Group(render_status(view), "", *last)


def print_status_changes(views: Iterator[ClusterView]) -> None:
    """One line for every change."""
    before = None
    for view in views:
        for line in describe_view_changes(before, view):
            click.echo(f"{datetime.now(timezone.utc):%Y-%m-%d} {_format_current_time()} {line}")
        before = view


def _format_current_time() -> str:
    return f"{datetime.now(timezone.utc):%H:%M:%SZ}"
