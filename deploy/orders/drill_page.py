"""What a drill found, in lines for a terminal and as a page for the records."""

from collections.abc import Iterator
from dataclasses import dataclass
from html import escape
from typing import Annotated, Any

from agent.tools.json_codec import to_json
from deploy.orders.sampler import Gap


@dataclass(frozen=True)
class Move:
    """What one move of the role cost. `clients_seconds` is None if nobody knows."""

    what: Annotated[str, "what"]
    active: Annotated[str, "active"]  # who was active after it
    last_answer: Annotated[str, "last_answer"]
    next_answer: Annotated[str, "next_answer"]
    clients_seconds: Annotated[float | None, "clients_seconds"]  # the longest of `clients`
    # each time in which questions to the load balancer failed
    clients: Annotated[list[Gap], "clients"]
    nodes_seconds: Annotated[float, "nodes_seconds"]  # no node was active for so long
    holders: Annotated[list[tuple[str, str]], "holders"]  # who was active in turn, and since when

    @property
    def unasked(self) -> str:
        """What the role did, if that was not one move."""
        path = " to ".join(name for name, _ in self.holders) or "nobody"
        if len(self.holders) == 2:
            return ""
        if len(self.holders) < 2:
            return f"{self.what}: the role did not move from {path}."
        times = ", ".join(at[11:-1] for _, at in self.holders[1:])
        return f"{self.what}: the role moved from {path} (at {times}), and not once."


@dataclass(frozen=True)
class Report:
    """A drill, with the promised limits."""

    cluster: Annotated[str, "cluster"]
    began: Annotated[str, "began"]
    ended: Annotated[str, "ended"]
    signed_by: Annotated[str, "signed_by"]
    version: Annotated[str, "version"]
    moves: Annotated[list[Move], "moves"]
    clients_limit_seconds: Annotated[float, "clients_limit_seconds"]
    nodes_limit_seconds: Annotated[float, "nodes_limit_seconds"]
    answers_of_two: Annotated[int, "answers_of_two"]
    load_balancer: Annotated[str, "load_balancer"]  # where clients were asked for
    questions: Annotated[int, "questions"]
    is_as_before: Annotated[bool, "is_as_before"]
    # who was there, in seconds since it began
    answered: Annotated[dict[str, list[tuple[float, float]]], "answered"]

    @property
    def unmeasured(self) -> str:
        """What nobody knows of clients, "" if they get the cluster's own pages."""
        if self.load_balancer.startswith("http:"):
            return ""
        port = self.load_balancer.rpartition(":")[2]
        if self.load_balancer.startswith("udp:"):
            return f"What clients of UDP port {port} got was not measured."
        return f"Port {port} was asked for connections alone: its answers were not measured."

    @property
    def is_passed(self) -> bool:
        """Whether it was as promised."""
        are_kept = all(
            (move.clients_seconds or 0.0) <= self.clients_limit_seconds
            and move.nodes_seconds <= self.nodes_limit_seconds
            and not move.unasked
            for move in self.moves
        )
        return self.is_as_before and not self.answers_of_two and are_kept

    def as_json(self) -> dict[str, Any]:
        """Return what `drill --json` prints."""
        return {**to_json(self), "is_passed": self.is_passed}


def lines_of(report: Report) -> Iterator[str]:
    """The same for a terminal."""
    for move in report.moves:
        limit = f"(promised: {report.clients_limit_seconds:g} s)"
        clients = "".join(f"clients: {failed_in_words(gap)} {limit}, " for gap in move.clients)
        clients = clients or "clients noticed nothing, " * (move.clients_seconds is not None)
        nodes = f"no node answered for {move.nodes_seconds:.1f} s"
        yield f"{move.what}: {clients}{nodes} (promised: {report.nodes_limit_seconds:g} s)."
    yield from unasked(report)
    if report.unmeasured:
        yield report.unmeasured
    yield two_in_words(report)
    yield end_in_words(report)


def failed_in_words(gap: Gap) -> str:
    """What clients noticed once."""
    return f"{gap.failed} of {gap.asked} tries failed within {gap.seconds:.1f} s"


def unasked(report: Report) -> list[str]:
    """A sentence for each move after which the role did not stay."""
    return [move.unasked for move in report.moves if move.unasked]


def two_in_words(report: Report) -> str:
    """Whether two nodes were active."""
    count = report.answers_of_two
    return f"Two nodes answered at once, {count} times." if count else "Two nodes never answered."


def end_in_words(report: Report) -> str:
    """How the cluster was left."""
    state = "as it was" if report.is_as_before else "NOT as it was: see `status`"
    return f"The cluster is {state}."


STYLE = """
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


def page(report: Report) -> str:
    """The page."""
    verdict, style = ("As promised", "kept") if report.is_passed else ("Not as promised", "broken")
    verdict += report.unmeasured and f". {report.unmeasured}"
    facts = {
        "Cluster": report.cluster,
        "Time": f"{report.began} to {report.ended}",
        "Ordered with the key of": report.signed_by,
        "Two nodes active at once": two_in_words(report),
        "Moves that nobody asked for": " ".join(unasked(report)) or "None.",
        "Afterwards": end_in_words(report),
        "Measured by": f"{report.questions} questions, at least ten a second to"
        f" {report.load_balancer} and to each node; active-passive {report.version}",
    }
    title = f"Failover drill of {escape(report.cluster)}"
    rows = "".join(f"<tr><th>{name}<td>{escape(text)}" for name, text in facts.items())
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{title}</title>'
        f"<style>{STYLE}</style><h1>{title}</h1>"
        f'<p class="verdict {style}">{verdict}</p>{moves_table(report)}{timeline(report)}'
        f"<table>{rows}</table></html>\n"
    )


def moves_table(report: Report) -> str:
    """What each move cost, and the limit beside it."""
    heads = ("move", "then active", "what clients noticed", "promised", "no node active")
    text = "<table><tr>" + "".join(f"<th>{h}" for h in (*heads, "promised"))
    for move in report.moves:
        times = (f"{gap.last_answer[11:-1]}: {failed_in_words(gap)}" for gap in move.clients)
        unnoticed = "not measured" if move.clients_seconds is None else "nothing"
        clients = "<br>".join(times) or unnoticed
        text += f"<tr><td>{escape(move.what)}<td>{escape(move.active)}<td>{clients}"
        limits = report.clients_limit_seconds, move.nodes_seconds, report.nodes_limit_seconds
        text += "".join(f'<td class="number">{seconds:.1f} s' for seconds in limits)
    return f"{text}</table>"


def timeline(report: Report) -> str:
    """Who answered when: a row for the load balancer, and for each node."""
    left, width, row = 95, 600, 22
    spans = [span for own in report.answered.values() for span in own]
    scale = width / max((end for _, end in spans), default=1.0)
    height = row * (len(report.answered) + 1)
    text = f'<svg viewBox="0 0 {left + width + 5} {height}" role="img" aria-label="Who answered">'
    for number, (target, own) in enumerate(report.answered.items()):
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
