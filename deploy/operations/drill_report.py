"""What a drill found, in lines for a terminal and as a page for the records."""

from collections.abc import Iterator
from dataclasses import dataclass
from html import escape
from typing import Annotated, Any

from agent.util.json_codec import to_json
from deploy.operations.availability_sampler import AvailabilityGap


@dataclass(frozen=True)
class DrillMove:
    """What one move of the role cost. `clients_seconds` is None if nobody knows."""

    description: Annotated[str, "what"]
    active_node: Annotated[str, "active"]  # who was active after it
    last_response_at: Annotated[str, "last_answer"]
    next_response_at: Annotated[str, "next_answer"]
    client_outage_seconds: Annotated[float | None, "clients_seconds"]  # the longest of `clients`
    # each time in which questions to the load balancer failed
    client_gaps: Annotated[list[AvailabilityGap], "clients"]
    no_active_seconds: Annotated[float, "nodes_seconds"]  # no node was active for so long
    active_nodes: Annotated[
        list[tuple[str, str]], "holders"
    ]  # who was active in turn, and since when

    @property
    def anomaly(self) -> str:
        """What the role did, if that was not one move."""
        path = " to ".join(name for name, _ in self.active_nodes) or "nobody"
        if len(self.active_nodes) == 2:
            return ""
        if len(self.active_nodes) < 2:
            return f"{self.description}: the role did not move from {path}."
        times = ", ".join(at[11:-1] for _, at in self.active_nodes[1:])
        return f"{self.description}: the role moved from {path} (at {times}), and not once."


@dataclass(frozen=True)
class DrillReport:
    """A drill, with the promised limits."""

    cluster: Annotated[str, "cluster"]
    started_at: Annotated[str, "began"]
    ended_at: Annotated[str, "ended"]
    signed_by: Annotated[str, "signed_by"]
    version: Annotated[str, "version"]
    moves: Annotated[list[DrillMove], "moves"]
    client_outage_limit_seconds: Annotated[float, "clients_limit_seconds"]
    no_active_limit_seconds: Annotated[float, "nodes_limit_seconds"]
    dual_active_responses: Annotated[int, "answers_of_two"]
    load_balancer: Annotated[str, "load_balancer"]  # where clients were asked for
    request_count: Annotated[int, "questions"]
    is_restored: Annotated[bool, "is_as_before"]
    # who was there, in seconds since it began
    served_intervals: Annotated[dict[str, list[tuple[float, float]]], "answered"]

    @property
    def measurement_caveat(self) -> str:
        """What nobody knows of clients, "" if they get the cluster's own pages."""
        if self.load_balancer.startswith("http:"):
            return ""
        port = self.load_balancer.rpartition(":")[2]
        if self.load_balancer.startswith("udp:"):
            return f"What clients of UDP port {port} got was not measured."
        return f"Port {port} was asked for connections alone: its answers were not measured."

    @property
    def has_passed(self) -> bool:
        """Whether it was as promised."""
        are_kept = all(
            (move.client_outage_seconds or 0.0) <= self.client_outage_limit_seconds
            and move.no_active_seconds <= self.no_active_limit_seconds
            and not move.anomaly
            for move in self.moves
        )
        return self.is_restored and not self.dual_active_responses and are_kept

    def as_json(self) -> dict[str, Any]:
        """Return what `drill --json` prints."""
        return {**to_json(self), "is_passed": self.has_passed}


def format_report_lines(report: DrillReport) -> Iterator[str]:
    """The same for a terminal."""
    for move in report.moves:
        limit = f"(promised: {report.client_outage_limit_seconds:g} s)"
        clients = "".join(f"clients: {format_gap(gap)} {limit}, " for gap in move.client_gaps)
        clients = clients or "clients noticed nothing, " * (move.client_outage_seconds is not None)
        nodes = f"no node answered for {move.no_active_seconds:.1f} s"
        yield f"{move.description}: {clients}{nodes} (promised: {report.no_active_limit_seconds:g} s)."
    yield from list_anomalies(report)
    if report.measurement_caveat:
        yield report.measurement_caveat
    yield format_dual_active_result(report)
    yield format_final_state(report)


def format_gap(gap: AvailabilityGap) -> str:
    """What clients noticed once."""
    return f"{gap.failed_requests} of {gap.total_requests} tries failed within {gap.seconds:.1f} s"


def list_anomalies(report: DrillReport) -> list[str]:
    """A sentence for each move after which the role did not stay."""
    return [move.anomaly for move in report.moves if move.anomaly]


def format_dual_active_result(report: DrillReport) -> str:
    """Whether two nodes were active."""
    count = report.dual_active_responses
    return f"Two nodes answered at once, {count} times." if count else "Two nodes never answered."


def format_final_state(report: DrillReport) -> str:
    """How the cluster was left."""
    state = "as it was" if report.is_restored else "NOT as it was: see `status`"
    return f"The cluster is {state}."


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
    """The page."""
    verdict, style = ("As promised", "kept") if report.has_passed else ("Not as promised", "broken")
    verdict += report.measurement_caveat and f". {report.measurement_caveat}"
    facts = {
        "Cluster": report.cluster,
        "Time": f"{report.started_at} to {report.ended_at}",
        "Ordered with the key of": report.signed_by,
        "Two nodes active at once": format_dual_active_result(report),
        "Moves that nobody asked for": " ".join(list_anomalies(report)) or "None.",
        "Afterwards": format_final_state(report),
        "Measured by": f"{report.request_count} questions, at least ten a second to"
        f" {report.load_balancer} and to each node; active-passive {report.version}",
    }
    title = f"Failover drill of {escape(report.cluster)}"
    rows = "".join(f"<tr><th>{name}<td>{escape(text)}" for name, text in facts.items())
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{title}</title>'
        f"<style>{REPORT_CSS}</style><h1>{title}</h1>"
        f'<p class="verdict {style}">{verdict}</p>{render_moves_table(report)}{render_timeline_svg(report)}'
        f"<table>{rows}</table></html>\n"
    )


def render_moves_table(report: DrillReport) -> str:
    """What each move cost, and the limit beside it."""
    heads = ("move", "then active", "what clients noticed", "promised", "no node active")
    text = "<table><tr>" + "".join(f"<th>{h}" for h in (*heads, "promised"))
    for move in report.moves:
        times = (f"{gap.last_response_at[11:-1]}: {format_gap(gap)}" for gap in move.client_gaps)
        unnoticed = "not measured" if move.client_outage_seconds is None else "nothing"
        clients = "<br>".join(times) or unnoticed
        text += f"<tr><td>{escape(move.description)}<td>{escape(move.active_node)}<td>{clients}"
        limits = (
            report.client_outage_limit_seconds,
            move.no_active_seconds,
            report.no_active_limit_seconds,
        )
        text += "".join(f'<td class="number">{seconds:.1f} s' for seconds in limits)
    return f"{text}</table>"


def render_timeline_svg(report: DrillReport) -> str:
    """Who answered when: a row for the load balancer, and for each node."""
    left, width, row = 95, 600, 22
    spans = [span for own in report.served_intervals.values() for span in own]
    scale = width / max((end for _, end in spans), default=1.0)
    height = row * (len(report.served_intervals) + 1)
    text = f'<svg viewBox="0 0 {left + width + 5} {height}" role="img" aria-label="Who answered">'
    for number, (target, own) in enumerate(report.served_intervals.items()):
        top = number * row
        text += f'<text x="0" y="{top + 15}">{escape(target)}</text>'
        text += f'<rect x="{left}" y="{top + 3}" width="{width}" height="16" fill="#eee"/>'
        text += "".join(
            f'<rect x="{left + start * scale:.1f}" y="{top + 3}" height="16"'
            f' width="{max(0.5, (end - start) * scale):.1f}" fill="#2e7d4f"/>'
            for start, end in own
        )
    seconds = width / scale
    return (
        f'{text}<text x="{left}" y="{height - 6}">0 s</text><text x="{left + width}"'
        f' y="{height - 6}" text-anchor="end">{seconds:.0f} s</text></svg>'
    )
