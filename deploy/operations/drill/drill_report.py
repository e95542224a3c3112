"""Hold the results of a failover drill, and format them for the terminal or as an HTML page."""

from collections.abc import Iterator
from dataclasses import dataclass
from html import escape
from typing import Annotated, Any

from agent.util.json_codec import to_json
from deploy.operations.drill.availability_sampler import AvailabilityGap
from deploy.status.reading.port_probe import is_untestable_port


@dataclass(frozen=True)
class DrillMove:
    """The measurements of one failover in a drill."""

    description: Annotated[str, "what"]
    active_node: Annotated[str, "active"]  # The active node after the failover.
    last_response_at: Annotated[str, "last_answer"]
    next_response_at: Annotated[str, "next_answer"]
    # The longest of `client_gaps`, or None if it could not be measured.
    client_outage_seconds: Annotated[float | None, "clients_seconds"]
    # The intervals in which requests to the load balancer failed.
    client_gaps: Annotated[list[AvailabilityGap], "clients"]
    no_active_seconds: Annotated[float, "nodes_seconds"]  # How long no node was active.
    # The nodes that were active in turn, each with the time of its first response.
    active_nodes: Annotated[list[tuple[str, str]], "holders"]

    @property
    def anomaly(self) -> str:
        """A message if the active node changed more than once or not at all, otherwise ""."""
        change_count = len(self.active_nodes) - 1
        if change_count == 1:
            return ""
        if not self.active_nodes:
            return f"{self.description}: no node was active at any time."
        path = " to ".join(name for name, _ in self.active_nodes)
        if change_count == 0:
            return f"{self.description}: no failover happened, and {path} stayed active."
        times = ", ".join(format_time_of_day(at) for _, at in self.active_nodes[1:])
        return (
            f"{self.description}: the active role moved more than once, from {path} (at {times})."
        )


@dataclass(frozen=True)
class DrillReport:
    """The results of a failover drill, with the outage limits that they are judged by."""

    cluster: Annotated[str, "cluster"]
    started_at: Annotated[str, "began"]
    ended_at: Annotated[str, "ended"]
    signed_by: Annotated[str, "signed_by"]
    version: Annotated[str, "version"]
    moves: Annotated[list[DrillMove], "moves"]
    client_outage_limit_seconds: Annotated[float, "clients_limit_seconds"]
    no_active_limit_seconds: Annotated[float, "nodes_limit_seconds"]
    dual_active_responses: Annotated[int, "answers_of_two"]
    load_balancer: Annotated[str, "load_balancer"]  # The URL probed as a client would.
    request_count: Annotated[int, "questions"]
    is_restored: Annotated[bool, "is_as_before"]
    # When each node and the load balancer were serving, in seconds since the drill began.
    served_intervals: Annotated[dict[str, list[tuple[float, float]]], "answered"]

    @property
    def measurement_caveat(self) -> str:
        """A note on what could not be measured for a TCP or UDP service, or "" for HTTP."""
        if self.load_balancer.startswith("http:"):
            return ""
        port = self.load_balancer.rpartition(":")[2]
        if self.load_balancer.startswith("udp:"):
            return (
                f"The outage for clients was not measured, because UDP port {port} cannot be"
                " tested."
            )
        if is_untestable_port(self.load_balancer):
            return (
                f"Port {port} was not tested, because MySQL and MariaDB block hosts that"
                " connect without logging in."
            )
        return (
            f"The drill only tested whether port {port} accepts connections. To check the service's"
            " responses too, run one of your own clients during the drill."
        )

    @property
    def has_passed(self) -> bool:
        """Whether both failovers were clean and within the limits, and the cluster is restored."""
        are_moves_within_limits = all(
            (move.client_outage_seconds or 0.0) <= self.client_outage_limit_seconds
            and move.no_active_seconds <= self.no_active_limit_seconds
            and not move.anomaly
            for move in self.moves
        )
        return self.is_restored and not self.dual_active_responses and are_moves_within_limits

    def as_json(self) -> dict[str, Any]:
        """Return what `drill --json` prints."""
        return {**to_json(self), "is_passed": self.has_passed}


def format_report_lines(report: DrillReport) -> Iterator[str]:
    """Yield the results of a failover drill as lines for the terminal."""
    client_limit = f"(limit: {report.client_outage_limit_seconds:g} s)"
    no_active_limit = f"(limit: {report.no_active_limit_seconds:g} s)"
    for move in report.moves:
        findings = [f"{format_gap(gap)} {client_limit}" for gap in move.client_gaps]
        if not findings and move.client_outage_seconds is not None:
            findings.append("no client request failed")
        findings.append(f"no node was active for {move.no_active_seconds:.1f} s {no_active_limit}")
        yield f"{move.description}: {', '.join(findings)}."
    yield from list_anomalies(report)
    if report.measurement_caveat:
        yield report.measurement_caveat
    yield format_dual_active_result(report)
    yield format_final_state(report)


def format_time_of_day(timestamp: str) -> str:
    """Return the time part of an ISO 8601 timestamp in UTC, without the date and the "Z"."""
    return timestamp.partition("T")[2].removesuffix("Z")


def format_gap(gap: AvailabilityGap) -> str:
    """Describe an outage by its duration and its number of failed requests."""
    return f"{gap.failed_requests} client requests failed in an outage of {gap.seconds:.1f} s"


def list_anomalies(report: DrillReport) -> list[str]:
    """Return a message for each failover in which the active node did not change exactly once."""
    return [move.anomaly for move in report.moves if move.anomaly]


def format_dual_active_result(report: DrillReport) -> str:
    """Return a sentence that says whether two nodes were ever active at once during the drill."""
    count = report.dual_active_responses
    if count:
        return f"TWO NODES WERE ACTIVE AT THE SAME TIME, in {count} health probe responses."
    return "At most one node was active at any time."


def format_final_state(report: DrillReport) -> str:
    """Return a sentence that says whether the cluster was restored after the drill."""
    if report.is_restored:
        return "The cluster was restored to its original state."
    return "The cluster was NOT restored to its original state. Run `active-passive status`."


REPORT_CSS = """
@page { size: A4; margin: 18mm }
body { font: 11pt/1.45 system-ui, sans-serif; color: #111; max-width: 175mm; margin: 2em auto }
h1 { font-size: 18pt; margin: 0 0 .2em }
.verdict { font-size: 13pt; font-weight: 600; border-left: 5px solid; padding-left: .6em }
.kept { color: #146c2e } .broken { color: #b3261e }
table { border-collapse: collapse; width: 100%; margin: 1.2em 0 }
th, td { text-align: left; padding: .35em .8em .35em 0; border-bottom: 1px solid #ccc }
th { vertical-align: top; font-weight: 600 }
td.number { white-space: nowrap }
svg { width: 100%; height: auto } svg text { font: 11px system-ui, sans-serif; fill: #111 }
rect { print-color-adjust: exact; -webkit-print-color-adjust: exact }
@media print { body { margin: 0; max-width: none } }
"""


def render_report_html(report: DrillReport) -> str:
    """Return the results of a failover drill as a self-contained HTML page."""
    verdict = "The drill passed" if report.has_passed else "The drill failed"
    css_class = "kept" if report.has_passed else "broken"
    if report.measurement_caveat:
        verdict += f". {report.measurement_caveat}"
    details = {
        "Cluster": report.cluster,
        "Time": f"{report.started_at} to {report.ended_at}",
        "Operator's signing key": report.signed_by,
        "Two nodes active at once": format_dual_active_result(report),
        "Unexpected role changes": " ".join(list_anomalies(report)) or "None.",
        "Final state": format_final_state(report),
        "Method": f"active-passive {report.version} sent {report.request_count} requests, about ten"
        f" per second to each node and to {report.load_balancer}.",
    }
    title = f"Failover drill of {escape(report.cluster)}"
    rows = "".join(f"<tr><th>{name}<td>{escape(text)}" for name, text in details.items())
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{title}</title>'
        f"<style>{REPORT_CSS}</style><h1>{title}</h1>"
        f'<p class="verdict {css_class}">{verdict}</p>'
        f"{render_moves_table(report)}{render_timeline_svg(report)}"
        f"<table>{rows}</table></html>\n"
    )


def render_moves_table(report: DrillReport) -> str:
    """Return an HTML table with the outage of each failover next to its limit."""
    headings = (
        "step",
        "new active node",
        "outage for clients",
        "limit",
        "time without an active node",
        "limit",
    )
    html = "<table><tr>" + "".join(f"<th>{heading}" for heading in headings)
    for move in report.moves:
        if move.client_gaps:
            client_cell = "<br>".join(
                f"{format_time_of_day(gap.last_response_at)}: {format_gap(gap)}"
                for gap in move.client_gaps
            )
        elif move.client_outage_seconds is None:
            client_cell = "not measured"
        else:
            client_cell = "none"
        html += f"<tr><td>{escape(move.description)}<td>{escape(move.active_node)}<td>{client_cell}"
        durations = (
            report.client_outage_limit_seconds,
            move.no_active_seconds,
            report.no_active_limit_seconds,
        )
        html += "".join(f'<td class="number">{seconds:.1f} s' for seconds in durations)
    return f"{html}</table>"


def render_timeline_svg(report: DrillReport) -> str:
    """Return an SVG timeline that shows when the load balancer and each node were serving."""
    label_width = 95
    bar_width = 600
    row_height = 22
    height = row_height * (len(report.served_intervals) + 1)
    end_times = [end for intervals in report.served_intervals.values() for _, end in intervals]
    duration = max(end_times, default=1.0)
    pixels_per_second = bar_width / duration

    right_edge = label_width + bar_width
    label = "When the load balancer and each node were serving"
    svg = f'<svg viewBox="0 0 {right_edge + 5} {height}" role="img" aria-label="{label}">'
    for row, (target, intervals) in enumerate(report.served_intervals.items()):
        top = row * row_height
        svg += f'<text x="0" y="{top + 15}">{escape(target)}</text>'
        svg += (
            f'<rect x="{label_width}" y="{top + 3}" width="{bar_width}" height="16" fill="#eee"/>'
        )
        for start, end in intervals:
            left = label_width + start * pixels_per_second
            width = max(0.5, (end - start) * pixels_per_second)
            svg += (
                f'<rect x="{left:.1f}" y="{top + 3}" height="16"'
                f' width="{width:.1f}" fill="#2e7d4f"/>'
            )
    svg += f'<text x="{label_width}" y="{height - 6}">0 s</text>'
    svg += f'<text x="{right_edge}" y="{height - 6}" text-anchor="end">{duration:.0f} s</text>'
    return f"{svg}</svg>"
