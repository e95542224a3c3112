"""What has happened in a cluster: each node's own lines, made into one list of role changes.

A node knows exactly when its own tenures began and ended, unless it lost its power. The others know
it to within a look; they stand in for a node that can't be asked.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from itertools import groupby, pairwise, zip_longest
from typing import Annotated, Any, NamedTuple

from agent.util.json_codec import from_json, values_by_key
from deploy import CommandError
from deploy.status.compat_0_6 import infer_reason_codes
from deploy.status.fetch import (
    PARSE_ERRORS,
    ClusterEndpoints,
    fetch_from_all_nodes,
    parse_json_object,
)
from deploy.status.hints import ReasonFields, collect_reason_codes, is_valid_reason

SAME_TERM_TOLERANCE_SECONDS = 30.0
"""Tenures without a term are the same one if two nodes saw them begin so close together."""
PLANNED_HANDOVER_CODES = {"other_first", "drained"}
"""The causes of a handover for which an operator may have asked."""


class HistoryEntry(NamedTuple):
    """A line of a node's history (agent/runtime/history.py)."""

    at: Annotated[str, "at"]
    # "role", "fence" (the keeper ended it), "release", "refused", "check", "clock"
    event: Annotated[str, "event"]
    node: Annotated[str, "node"]  # who says so
    active: Annotated[str, "active"] = ""
    term: Annotated[int, "term"] = 0
    release: Annotated[int, "release"] = 0
    refused: Annotated[str, "refused"] = ""
    unfit: Annotated[str, "unfit"] = ""
    reason: Annotated[str, "reason"] = ""
    seen_at: Annotated[str, "seen_at"] = ""  # when a lost node last answered
    is_late: Annotated[bool, "is_late"] = False  # noted afterwards, as after a reboot
    directive: Annotated[str, "asked"] = ""  # what the operator wanted with a release,
    signed_by: Annotated[str, "signed_by"] = ""  # and whose key signed it
    step_seconds: Annotated[float, "step_seconds"] = 0.0
    codes: Annotated[Mapping[str, Any], "codes"] = {}  # of its sentences, by their names

    @property
    def timestamp(self) -> float:
        """When it happened, by the wall clock."""
        return parse_timestamp(self.at)


def parse_timestamp(at: str) -> float:
    """The time of a line, in seconds of the wall clock. Raises `ValueError`."""
    return datetime.fromisoformat(at.replace("Z", "+00:00")).timestamp()


class ObservedTerm(NamedTuple):
    """A tenure, as one node saw it."""

    start_entry: HistoryEntry
    end_entry: HistoryEntry | None  # None while it lasts

    @property
    def is_self_reported(self) -> bool:
        """Whether that node had the role itself."""
        return self.start_entry.node == self.start_entry.active


@dataclass(frozen=True)
class RoleChange:
    """A role change: who had the role before and after, "" for nobody."""

    at: Annotated[float, "at"]  # seconds of the wall clock
    old_active: Annotated[str, "before"]
    new_active: Annotated[str, "after"]
    reason: Annotated[str, "why"]
    directive: Annotated[str, "asked"] = ""  # the verb with which an operator asked for it
    signed_by: Annotated[str, "signed_by"] = ""
    # how long nobody was active; None where nobody knows
    no_active_seconds: Annotated[float | None, "nobody_seconds"] = None
    uncertainty_seconds: Annotated[float, "within_seconds"] = 0.0  # how exact `nobody_seconds` is
    # {"why": the code and parts of `why`}
    codes: Annotated[Mapping[str, Any], "codes"] = field(default_factory=dict)


@dataclass(frozen=True)
class RoleHistory:
    """The role changes of a cluster, its other events, and who could not be asked."""

    role_changes: Annotated[tuple[RoleChange, ...], "moves"]
    events: Annotated[tuple[dict[str, Any], ...], "events"]
    fetch_errors: Annotated[dict[str, str], "unasked"]  # node -> why

    def filter_since(self, seconds: float) -> "RoleHistory":
        """The newer part of it."""
        moves = tuple(move for move in self.role_changes if move.at >= seconds)
        events = tuple(event for event in self.events if parse_timestamp(event["at"]) >= seconds)
        return replace(self, role_changes=moves, events=events)


def fetch_history(cluster: ClusterEndpoints, now: float) -> RoleHistory:
    """Ask every node for what it has noted, and merge that. Raises `Refusal` where none answers."""
    found = fetch_from_all_nodes(
        cluster, "history.jsonl", limit_bytes=1_000_000, timeout_seconds=10.0
    )
    unasked = {
        name: answer.description for name, answer in found.items() if answer.status_code != 200
    }
    unasked |= {
        name: "its agent notes nothing yet" for name, a in found.items() if a.status_code == 404
    }
    books = [
        [*parse_history_entries(answer.body)]
        for answer in found.values()
        if answer.status_code == 200
    ]
    if not books:
        whys = "; ".join(f"{name}: {why}" for name, why in unasked.items())
        raise CommandError(f"no node tells its history ({whys}): `status` says more.")
    others = (line for book in books for line in book if line.event != "role")
    events = tuple(
        {key: value for key, value in values_by_key(line).items() if value}
        for line in sorted(others, key=lambda line: line.timestamp)
    )
    return RoleHistory(tuple(derive_role_changes(books, now)), events, unasked)


def parse_history_entries(body: bytes) -> Iterator[HistoryEntry]:
    """The lines of a node's history; what can't be read is left out."""
    for text in body.decode("utf-8", "replace").splitlines():
        try:
            line: HistoryEntry = from_json(HistoryEntry, parse_json_object(text))
            if line.timestamp:
                codes = line.codes or infer_reason_codes(values_by_key(line))
                whole = {name: reason for name, reason in codes.items() if is_valid_reason(reason)}
                yield line._replace(codes=whole)
        except PARSE_ERRORS:
            continue


# ---- Tenures


def extract_observed_terms(book: Iterable[HistoryEntry]) -> Iterator[ObservedTerm]:
    """The tenures that one node saw, in order."""
    roles = (line for line in book if line.event in ("role", "fence"))
    firsts = [next(same) for _, same in groupby(roles, key=lambda line: (line.active, line.term))]
    for began, ended in zip_longest(firsts, firsts[1:]):
        if began.active:
            yield ObservedTerm(began, ended)


def group_observed_terms(books: Iterable[list[HistoryEntry]]) -> list[list[ObservedTerm]]:
    """All sightings of each tenure, in order: by its term, or by the clock where it has none."""
    found: dict[tuple[str, int, float], list[ObservedTerm]] = defaultdict(list)
    seen = (sighting for book in books for sighting in extract_observed_terms(book))
    for sighting in sorted(seen, key=lambda each: each.start_entry.timestamp):
        active, term, at = (
            sighting.start_entry.active,
            sighting.start_entry.term,
            sighting.start_entry.timestamp,
        )
        near = (
            key
            for key in found
            if key[:2] == (active, 0) and at - key[2] < SAME_TERM_TOLERANCE_SECONDS
        )
        found[(active, term, 0.0) if term else next(near, (active, 0, at))].append(sighting)
    return sorted(found.values(), key=estimate_term_start)


def estimate_term_start(seen: list[ObservedTerm]) -> float:
    """When a tenure began: by its own node's word, else by who saw it first."""
    own = [
        each.start_entry.timestamp
        for each in seen
        if each.is_self_reported and not each.start_entry.is_late
    ]
    return min(own or [each.start_entry.timestamp for each in seen])


class TermEnd(NamedTuple):
    """When a tenure ended, and how exact that is."""

    at: float
    uncertainty_seconds: float
    entry: HistoryEntry


def estimate_term_end(seen: list[ObservedTerm]) -> TermEnd | None:
    """The end that its own node noted, else what the last witness saw, or None."""
    lines = [each.end_entry for each in seen if each.end_entry]
    own = [each.end_entry for each in seen if each.end_entry and each.is_self_reported]
    exact = [line for line in own if not line.is_late]
    if exact:
        return TermEnd(exact[-1].timestamp, 0.0, exact[-1])
    others = [line for line in lines if line not in own]
    if not others:
        return None
    last = max(others, key=lambda line: line.seen_at or line.at)
    lost = parse_timestamp(last.seen_at) if last.seen_at else last.timestamp
    half_seconds = max(0.0, last.timestamp - lost) / 2
    return TermEnd(lost + half_seconds, half_seconds, (own or [last])[-1])


# ---- Moves


def derive_role_changes(books: list[list[HistoryEntry]], now: float) -> Iterator[RoleChange]:
    """Every role change, each once."""
    found = group_observed_terms(books)
    requests = {line.release: line for book in books for line in book if line.directive}
    if found:
        first = found[0][0].start_entry
        began = estimate_term_start(found[0])
        yield RoleChange(began, "", first.active, first.reason, codes=extract_reason_codes(first))
    for before, after in pairwise(found):
        yield build_role_change(before, after, estimate_term_start(after), requests)
    if (
        found
        and (end := estimate_term_end(found[-1]))
        and all(each.end_entry for each in found[-1])
    ):
        rest = end.entry.reason, "", "", now - end.at, end.uncertainty_seconds
        codes = extract_reason_codes(end.entry)
        yield RoleChange(end.at, found[-1][0].start_entry.active, "", *rest, codes=codes)


def build_role_change(
    before: list[ObservedTerm],
    after: list[ObservedTerm],
    at: float,
    requests: dict[int, HistoryEntry],
) -> RoleChange:
    """From one tenure to the next."""
    names, end = (
        (before[0].start_entry.active, after[0].start_entry.active),
        estimate_term_end(before),
    )
    said = end.entry if end else after[0].start_entry
    nobody_seconds = max(0.0, at - end.at) if end else None
    request = None
    if end and is_planned_handover(said.codes.get("reason", {})):
        asked = range(end.entry.release, before[0].start_entry.release, -1)
        led = (
            requests[n]
            for n in asked
            if n in requests and could_cause_role_change(requests[n], *names)
        )
        request = next(led, None)
    order = (request.directive, request.signed_by) if request else ("", "")
    within_seconds = end.uncertainty_seconds if end else 0.0
    codes = extract_reason_codes(said)
    return RoleChange(at, *names, said.reason, *order, nobody_seconds, within_seconds, codes)


def extract_reason_codes(line: HistoryEntry) -> dict[str, Any]:
    """The codes of the reason of a line, which is the `why` of a move."""
    return {"why": line.codes["reason"]} if "reason" in line.codes else {}


def is_planned_handover(reason: ReasonFields) -> bool:
    """Whether an operator may have asked for the end of a tenure. Other nodes see no cause."""
    seen_by_others = reason.get("code") == "gave_up" and "node" in reason
    return seen_by_others or bool(collect_reason_codes(reason) & PLANNED_HANDOVER_CODES)


def could_cause_role_change(request: HistoryEntry, before: str, after: str) -> bool:
    """Whether what an operator asked for moves the role from one of these nodes to the other."""
    for part in request.directive.split(", "):
        verb, *words = part.split(" ")
        moves_any = verb in ("order", "publish") or words == ["off"]
        if moves_any or (before if verb == "drain" else after) in words:
            return True
    return False
