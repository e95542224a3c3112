"""Render a cluster's status for the `status` and `watch` commands, and show progress spinners."""

import re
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

from agent.config.release import Release
from deploy.status.cluster_view import (
    ClusterView,
    DemoWrites,
    Verdict,
    describe_view_changes,
    find_check_failing_on_passives,
    find_lagging_nodes,
    format_name_list,
    format_release_refusal,
)
from deploy.status.compat_0_1 import get_version_and_build
from deploy.status.fetch import CLOCK_SKEW_WARNING_SECONDS
from deploy.status.hints import (
    APPLICATION_FAILURE_CODES,
    FAILED_VERSION_HINT,
    collect_reason_codes,
    format_hint,
    is_hint_repeated,
)
from deploy.status.next_steps import describe_blocked_updates, list_next_steps
from deploy.status.node_view import NodeView
from deploy.status.port_probe import is_untestable_port

MAX_RECENT_CHANGES = 5
STATUS_COLUMNS = (
    "node\nzone",
    "public\nprivate",
    "role\nversion",
    "vote\nlease",
    "updated\nbuild",
    "load balancer",
)
ROLE_STYLES = {"active": "bold green", "passive": "", "unknown": "bold yellow"}
DISK_WARNING_PERCENT = 90
MAX_SECONDS_SHOWN = 600
"""Ages of this length or more are shown in minutes."""
HUNG_SERVICE_TIP = (
    "Tip: This command tests only the port. If your service has no `check` of its responses, see"
    ' "Detect a hung service" in docs/service.md.'
)

StyledLines = Iterator[tuple[str, str]]
"""The notes below the status table, each as its text and its rich style."""


def render_status(
    view: ClusterView, *, is_lab: bool = False, release: Release | None = None
) -> RenderableType:
    """Return the output of `status`: a table of nodes, a summary, notes and the next steps.

    It fits 80 columns. `release` is the cluster's current release, if the caller has fetched it.
    """
    table = Table(*STATUS_COLUMNS, box=box.SIMPLE_HEAD, padding=(0, 1), pad_edge=False)
    reasons = Table.grid(padding=(0, 2))
    for node in view.nodes:
        table.add_row(*_render_node_cells(node, is_served=node.node == view.served_node))
        reasons.add_row(Text(node.node, ROLE_STYLES[node.role]), Text(node.reason))
    notes = [
        *chain(
            _describe_demo_writes(view.demo_writes),
            _describe_clock_skew(view),
            _describe_node_faults(view),
            _describe_updates_and_overdue_tasks(view),
            _describe_disk_usage(view),
            _describe_releases(view),
            _describe_application(view, is_lab=is_lab),
            _describe_directives(view),
        )
    ]
    if blocked_updates := describe_blocked_updates(view, release):
        notes.append((blocked_updates, "bold yellow"))
    shown_text = " ".join([view.summary, *(text for text, _ in notes)])
    next_steps = [
        step
        for step in list_next_steps(view, is_lab=is_lab)
        if not is_hint_repeated(step, shown_text)
    ]
    if next_steps:
        notes.append(("\nWhat to do:", "bold"))
        notes += [(f"- {step}", "") for step in next_steps]
    elif _is_only_port_tested(view):
        notes.append((HUNG_SERVICE_TIP, "dim"))
    rendered_notes = [_render_copyable_text(text, style) for text, style in notes]
    return Group(table, reasons, "", _render_summary(view), *rendered_notes)


def _is_only_port_tested(view: ClusterView) -> bool:
    """Return whether clients count as served merely because a TCP port accepts connections."""
    return (
        view.verdict == Verdict.SERVED
        and view.load_balancer.startswith("tcp:")
        and not is_untestable_port(view.load_balancer)
    )


def _render_summary(view: ClusterView) -> Text:
    """Return the cluster's summary in green or red, with the term and worst-case failover time."""
    style = "bold green" if view.verdict == Verdict.SERVED else "bold red"
    summary = _render_copyable_text(view.summary, style)
    for node in view.nodes:
        if node.node == view.active and node.term:
            summary.append(f" Election term: {node.term}.", "not bold default")
    failover_seconds = [node.worst_case_failover_seconds or 0 for node in view.nodes]
    risks = [node.no_failover for node in view.nodes if node.node == view.active]
    if any(risks):
        summary.append(f" {risks[0]}.", "bold yellow")
    # During an outage, the failover time would read as a promise that the outage ends by itself.
    elif view.active and not view.has_outage and any(failover_seconds):
        summary.append(
            f" A failover takes at most {max(failover_seconds):g} s.", "not bold default"
        )
    return summary


def _render_copyable_text(text: str, style: str) -> Text:
    """Put each suggested command on its own line, so that it can be copied in one piece."""
    text = re.sub(r": (`(?:sudo|active-passive) [^`]*`)", r":\n  \1", text)
    text = re.sub(r"(\n  `[^`]*`\.) ", r"\1\n  ", text)
    return Text(text, style)


def _describe_demo_writes(writes: DemoWrites | None) -> StyledLines:
    """Yield notes on which node is writing to the lab's demo collector, if there is one."""
    if writes is None:
        return
    if writes.error:
        yield (
            f"Demo service: could not query the collector of its writes: {writes.error}.",
            "bold yellow",
        )
        return
    if not writes.node:
        yield "Demo service: no node has written to the collector yet.", "bold yellow"
        return
    since = datetime.fromtimestamp(writes.since, timezone.utc)
    message = (
        f"Demo service: {writes.node} has been writing since {since:%H:%M:%SZ} in term"
        f" {writes.term},"
        f" most recently {writes.age_seconds:.1f} s ago."
    )
    yield message, "" if writes.age_seconds < 1 else "bold yellow"
    if writes.refused:
        yield (
            f"The demo collector rejected a write from a former active node: {writes.refused}.",
            "yellow",
        )


def _describe_clock_skew(view: ClusterView) -> StyledLines:
    """Yield a warning for each node whose clock is far from the median of all nodes.

    Such a node gets no updates, or makes the other nodes wait for it.
    """
    clocks = {node.node: node.clock_seconds for node in view.nodes if node.clock_seconds}
    if not clocks:
        return
    median = statistics.median_low(clocks.values())
    for name, clock in clocks.items():
        skew_seconds = clock - median
        if abs(skew_seconds) > CLOCK_SKEW_WARNING_SECONDS:
            direction = "ahead of" if skew_seconds > 0 else "behind"
            message = (
                f"The clock of {name} is {abs(skew_seconds):.0f} s {direction} the other nodes."
                f" Check time synchronization with `timedatectl` on {name}."
            )
            yield message, "bold yellow"


def _describe_node_faults(view: ClusterView) -> StyledLines:
    """Yield each node's warnings, and the reason if it cannot become active."""
    for node in view.nodes:
        repeats_warning = node.get_reason_fields("unfit").get("code") == "promotion_would_fail"
        if node.setup:
            message = f"The application is not set up on {node.node}: {node.setup}"
            yield _add_hint(message, view, node, "setup"), "bold yellow"
        elif node.unfit and not repeats_warning:
            yield _add_hint(f"{node.node}: {node.unfit}", view, node, "unfit"), "bold yellow"
        for warning in node.warnings:
            yield f"{node.node}: {warning}.", "yellow"
    if check := find_check_failing_on_passives(view):
        message = (
            f"The health check {check} fails on all passive nodes, which prevents a failback."
            " A health check must not query your service, because passive nodes do not run it."
        )
        yield message, "yellow"


def _add_hint(message: str, view: ClusterView, node: NodeView, key: str) -> str:
    """Append the hint for a node's status field `key` to a message, unless it is a repeat."""
    hint = format_hint(node.get_reason_fields(key), node.node)
    if is_hint_repeated(hint, view.summary + message):
        hint = ""
    return f"{message}{hint}."


def _describe_updates_and_overdue_tasks(view: ClusterView) -> StyledLines:
    """Yield each message about system updates or overdue tasks, with the nodes that report it."""
    nodes_by_message: dict[str, list[str]] = {}
    for node in view.nodes:
        for message in dict.fromkeys([node.updates, *node.overdue.values()]):
            if message:
                nodes_by_message.setdefault(message, []).append(node.node)
    for message, names in nodes_by_message.items():
        yield f"{', '.join(names)}: {message}.", "yellow"


def _describe_disk_usage(view: ClusterView) -> StyledLines:
    """Yield which node has mounted the shared disk, and how full it is."""
    # Check every node, because one that is still starting its service is not active yet.
    for node in view.nodes:
        percent = node.disk_used_percent
        if percent is not None:
            style = "bold yellow" if percent > DISK_WARNING_PERCENT else ""
            yield f"The shared disk is mounted on {node.node}, and is {percent:.0f} % full.", style


def _describe_releases(view: ClusterView) -> StyledLines:
    """Yield the newest release, and notes on the nodes that have not applied it or reject it."""
    releases = [node.release for node in view.nodes if node.release]
    if not releases:
        return
    newest = max(release.current_generation for release in releases)
    lagging_nodes = {}
    if newest:
        suffixes = [
            release.directive_suffix for release in releases if release.current_generation == newest
        ]
        yield f"Release {newest}{max(suffixes)}.", "dim"
        lagging_nodes = find_lagging_nodes(view, newest)
    else:
        yield "No node has downloaded a release yet.", "dim"
    for name, reason in lagging_nodes.items():
        yield f"{name} has not applied release {newest}: {reason}.", "yellow"
    for ignored in {release.ignored for release in releases if release.ignored}:
        yield f"{ignored}.", "bold yellow"
    for node in view.nodes:
        refusal = format_release_refusal(node)
        if refusal and refusal != lagging_nodes.get(node.node):
            yield f"{node.node} rejected a release: {refusal}.", "bold yellow"
        is_patching = node.get_reason_fields("updates").get("code") == "updating"
        if node.release and not node.release.proven and not is_patching:
            yield (
                f"{node.node} is running a new agent version, which is still in its trial period.",
                "yellow",
            )


def _describe_application(view: ClusterView, *, is_lab: bool) -> StyledLines:
    """Yield the application version on each node, and the progress of any rollout."""
    nodes_by_version: dict[str, list[str]] = {}
    for node in view.nodes:
        if node.application:
            nodes_by_version.setdefault(node.application, []).append(node.node)
    if nodes_by_version:
        versions = [
            f"{version} on {format_name_list(names)}" for version, names in nodes_by_version.items()
        ]
        yield f"Application version: {', '.join(versions)}.", "dim" if len(versions) == 1 else ""
    # Every node reports a failed rollout, wherever the version failed.
    failures: dict[tuple[str, str], str] = {}
    for node in view.nodes:
        if not node.application_due:
            continue
        reason = node.get_reason_fields("application_due")
        if reason.get("code") == "application_failed":
            failure_id = (reason.get("version", node.application_due), reason.get("node", ""))
            failures.setdefault(failure_id, node.application_due)
            continue
        has_failed = collect_reason_codes(reason) & APPLICATION_FAILURE_CODES
        message = _add_hint(f"{node.node}: {node.application_due}", view, node, "application_due")
        yield message, "bold yellow" if has_failed else "yellow"
    for failure in failures.values():
        yield f"The rollout has stopped: {failure}.", "bold yellow"
    if failures:
        command = "lab up" if is_lab else "publish"
        yield f"{FAILED_VERSION_HINT.format(command=command)}.", "yellow"


def _describe_directives(view: ClusterView) -> StyledLines:
    """Yield the operator's overrides in effect: drains, switchovers, maintenance and failback."""
    for node in view.nodes:
        if node.drained:
            yield (
                f"{node.node} is drained. To undo this, run: `active-passive undrain {node.node}`.",
                "",
            )
    for name in sorted({node.prefer for node in view.nodes if node.prefer}):
        yield (
            f"A switchover to {name} is in effect. To end it, run:"
            " `active-passive switchover off`.",
            "",
        )
    for reason in sorted({node.role_pin_reason for node in view.nodes if node.role_pin_reason}):
        yield (
            f"A healthy active node stays active, even if another node is preferred: {reason}.",
            "",
        )
    if any(node.maintenance_until for node in view.nodes):
        yield "To end maintenance mode, run: `active-passive maintenance off`.", ""
    if any(node.failback == "never" for node in view.nodes):
        yield "To turn failback on, run: `active-passive failback auto`.", ""
    # "auto" is the default, and "never" is already part of `role_pin_reason`.
    delays = {node.failback for node in view.nodes} - {"auto", "never", None}
    for delay in sorted(map(str, delays)):
        yield f"Failback is delayed: a recovered preferred node becomes active {delay}.", ""


def _render_node_cells(node: NodeView, *, is_served: bool) -> list[Text]:
    """Return the cells of a node's row in the status table, matching `STATUS_COLUMNS`."""
    style = ROLE_STYLES[node.role]
    role = "ACTIVE" if node.role == "active" else node.role
    version, build = get_version_and_build(node)
    return [
        Text.assemble((node.node, style), f"\nzone {node.zone}"),
        Text(f"{node.public_ip}\n{node.private_ip}"),
        Text.assemble((role, style), f"\n{version[:8]}"),
        Text(_format_vote_and_lease(node)),
        Text(f"{_format_age(node.age_seconds)}\n{build[:8]}"),
        Text(_format_balancer_state(node, is_served=is_served)),
    ]


def _format_balancer_state(node: NodeView, *, is_served: bool) -> str:
    """Return the table cell with a node's load balancer health, and whether it gets traffic."""
    lines = []
    if node.role == "passive" and node.health_check == "down (403)":
        lines.append("standby")  # A passive node is supposed to fail the health probe.
    elif node.health_check:
        lines.append(node.health_check)
    if is_served:
        lines.append("gets traffic")
    return "\n".join(lines) or "-"


def _format_vote_and_lease(node: NodeView) -> str:
    """Return the table cell with the time that remains of a node's vote and lease."""
    lines = []
    if node.vote_holdoff_seconds:
        lines.append(f"can vote in {node.vote_holdoff_seconds:.0f} s")
    if node.vote and node.vote.remaining_seconds:
        lines.append(f"vote {node.vote.candidate} {node.vote.remaining_seconds:.0f} s")
    if node.lease_seconds:
        lines.append(f"lease {node.lease_seconds:.0f} s")
    return "\n".join(lines) or "-"


def _format_age(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    if seconds < MAX_SECONDS_SHOWN:
        return f"{seconds:.0f} s ago"
    return f"{seconds / 60:.0f} min ago"


def create_progress_display(console: Console) -> Progress:
    """Return a display with a spinner and a timer for each running step, on terminals only."""
    return Progress(
        SpinnerColumn(),
        TextColumn("{task.description}"),
        TimeElapsedColumn(),
        console=console,
        transient=True,
        disable=not console.is_terminal,
    )


def show_live_status(console: Console, views: Iterator[ClusterView], *, is_lab: bool) -> None:
    """Redraw the status table and the recent changes for each new snapshot of the cluster."""
    with Live(console=console, auto_refresh=False) as live:
        for frame in render_watch_frames(views, is_lab=is_lab):
            live.update(frame, refresh=True)


def render_watch_frames(
    views: Iterator[ClusterView], *, is_lab: bool = False
) -> Iterator[RenderableType]:
    """Yield one screen of `watch` per snapshot: the status, followed by the recent changes."""
    recent_changes = deque(
        [f"{_format_current_time()} started watching"], maxlen=MAX_RECENT_CHANGES
    )
    previous_view = None
    for view in views:
        if previous_view:
            for change in describe_view_changes(previous_view, view):
                recent_changes.append(f"{_format_current_time()} {change}")
        previous_view = view
        lines = [
            Text(change, no_wrap=True, overflow="ellipsis", style="dim")
            for change in recent_changes
        ]
        yield Group(render_status(view, is_lab=is_lab), "", *lines)


def print_status_changes(views: Iterator[ClusterView]) -> None:
    """Print a timestamped line for each change between consecutive snapshots of the cluster."""
    previous_view = None
    for view in views:
        for line in describe_view_changes(previous_view, view):
            click.echo(f"{datetime.now(timezone.utc):%Y-%m-%d} {_format_current_time()} {line}")
        previous_view = view


def _format_current_time() -> str:
    return f"{datetime.now(timezone.utc):%H:%M:%SZ}"
