"""Merge the event logs of all nodes into one list of role changes.

A term is the time for which one node is active. That node logs exactly when its term began and
ended, unless it lost power. Its peers log the same to within one election cycle, and their logs
fill in for a node that is unreachable.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from http import HTTPStatus
from itertools import groupby, pairwise, zip_longest
from typing import Annotated, Any, NamedTuple

from agent.util.json_codec import from_json, values_by_key
from deploy import CommandError
from deploy.status.history.long_outages import RecordedOutage, merge_outages
from deploy.status.history.uncoded_entries import infer_reason_codes
from deploy.status.reading.fetch import (
    MAX_PLAUSIBLE_NUMBER,
    PARSE_ERRORS,
    ClusterEndpoints,
    fetch_from_all_nodes,
    parse_json_object,
)
from deploy.status.reading.reason_codes import ReasonFields, collect_reason_codes, is_valid_reason

SAME_TERM_TOLERANCE_SECONDS = 30.0
"""Observations without a term number belong to the same term if they began this close together."""
PLANNED_HANDOVER_CODES = {"other_first", "drained"}
"""The reason codes of a handover that an operator's command may have caused."""
ROLLOUT_FAILURE_TOLERANCE_SECONDS = 15.0
"""A rollout is declared failed within this time of the handover that the failure causes."""
RESTART_SECONDS = 60.0
"""An agent that `start` has restarted logs that command within this time of stepping down."""
MAX_HISTORY_BYTES = 1_000_000
HISTORY_TIMEOUT_SECONDS = 10.0


class HistoryEntry(NamedTuple):
    """One line of a node's event log, as written by agent/reporting/history.py."""

    at: Annotated[str, "at"]
    # One of "role", "fence" (the lease expired), "killed" (units did not stop in time), "job" (a
    # run was lost or failed), "outage" and "served" (a long outage began or ended), "rollout" (one
    # failed), "aborted" (a start of the service), "stop" and "start" (these commands), "release",
    # "refused", "check" and "clock".
    event: Annotated[str, "event"]
    node: Annotated[str, "node"]  # The node that logged the entry.
    active: Annotated[str, "active"] = ""
    term: Annotated[int, "term"] = 0
    release: Annotated[int, "release"] = 0
    refused: Annotated[str, "refused"] = ""
    unfit: Annotated[str, "unfit"] = ""
    reason: Annotated[str, "reason"] = ""
    seen_at: Annotated[str, "seen_at"] = ""  # When a lost node last responded.
    is_late: Annotated[bool, "is_late"] = False  # It was logged later, such as after a reboot.
    directive: Annotated[str, "asked"] = ""  # The operator's command that created the release.
    signed_by: Annotated[str, "signed_by"] = ""  # The key that signed the release.
    step_seconds: Annotated[float, "step_seconds"] = 0.0  # The size of a clock step.
    codes: Annotated[Mapping[str, Any], "codes"] = {}  # The reason code of each message field.

    @property
    def timestamp(self) -> float:
        """The Unix time of the event."""
        return parse_timestamp(self.at)


def parse_timestamp(at: str) -> float:
    """Convert an ISO 8601 timestamp to Unix time. Raise `ValueError` if it is implausible."""
    moment = datetime.fromisoformat(at.replace("Z", "+00:00"))
    if moment.tzinfo is None or not 0 < moment.timestamp() < MAX_PLAUSIBLE_NUMBER:
        raise ValueError(f"{at} is not a time that an agent writes")
    return moment.timestamp()


class ObservedTerm(NamedTuple):
    """The log entries with which one node recorded the start and the end of an active term."""

    start_entry: HistoryEntry
    end_entry: HistoryEntry | None  # None if the node has not seen the term end.

    @property
    def is_self_reported(self) -> bool:
        """Whether the node that logged this term was itself the active node."""
        return self.start_entry.node == self.start_entry.active


class TermEnd(NamedTuple):
    """The estimated time at which a node stopped being active, and the entry that says why."""

    at: float
    uncertainty_seconds: float
    entry: HistoryEntry
    is_late: bool = False  # No node saw the term end, so that may have happened earlier.


@dataclass(frozen=True)
class RoleChange:
    """A change of the active node. An empty node name means that no node was active."""

    at: Annotated[float, "at"]  # A Unix time.
    old_active: Annotated[str, "before"]
    new_active: Annotated[str, "after"]
    reason: Annotated[str, "why"]
    directive: Annotated[str, "asked"] = ""  # The operator's command that caused it, if any.
    signed_by: Annotated[str, "signed_by"] = ""
    # How long no node was active, or None if that is unknown.
    no_active_seconds: Annotated[float | None, "nobody_seconds"] = None
    # The margin of error of `no_active_seconds`.
    uncertainty_seconds: Annotated[float, "within_seconds"] = 0.0
    # The code and fields of `reason`, under the key "why".
    codes: Annotated[Mapping[str, Any], "codes"] = field(default_factory=dict)
    is_lower_bound: Annotated[bool, "at_least"] = False  # This applies to `no_active_seconds`.


@dataclass(frozen=True)
class RoleHistory:
    """The role changes and other events of a cluster, merged from the logs of its nodes."""

    role_changes: Annotated[tuple[RoleChange, ...], "moves"]
    events: Annotated[tuple[dict[str, Any], ...], "events"]
    fetch_errors: Annotated[dict[str, str], "unasked"]  # Why a node's log is missing, by node.
    outages: Annotated[tuple[RecordedOutage, ...], "outages"] = ()

    def filter_since(self, since: float) -> RoleHistory:
        """Return a copy without what happened before the Unix time `since`."""
        changes = tuple(change for change in self.role_changes if change.at >= since)
        events = tuple(event for event in self.events if parse_timestamp(event["at"]) >= since)
        outages = tuple(outage for outage in self.outages if outage.known_end >= since)
        return replace(self, role_changes=changes, events=events, outages=outages)


def fetch_history(cluster: ClusterEndpoints, now: float) -> RoleHistory:
    """Fetch and merge the event logs of all nodes. Raise `CommandError` if no node returns one."""
    responses = fetch_from_all_nodes(
        cluster,
        "history.jsonl",
        limit_bytes=MAX_HISTORY_BYTES,
        timeout_seconds=HISTORY_TIMEOUT_SECONDS,
    )
    logs = []
    errors = {}
    for name, response in responses.items():
        if response.status_code == HTTPStatus.OK:
            logs.append(list(parse_history_entries(response.body)))
        elif response.status_code == HTTPStatus.NOT_FOUND:
            errors[name] = "the agent has not recorded any history yet"
        else:
            errors[name] = response.description
    if not logs:
        details = "; ".join(f"{name}: {error}" for name, error in errors.items())
        raise CommandError(
            f"Could not fetch the history from any node ({details})."
            " Run `active-passive status` to check the nodes."
        )

    other_entries = [entry for log in logs for entry in log if entry.event != "role"]
    events = []
    for entry in sorted(other_entries, key=lambda entry: entry.timestamp):
        events.append({key: value for key, value in values_by_key(entry).items() if value})
    rollouts = [entry for entry in other_entries if entry.event == "rollout"]
    changes = [blame_failed_rollout(change, rollouts) for change in derive_role_changes(logs, now)]
    starts = [entry for entry in other_entries if entry.event == "start"]
    changes = [credit_start_command(change, starts) for change in changes]
    outages = merge_outages(outage for log in logs for outage in extract_outages(log))
    return RoleHistory(tuple(changes), tuple(events), errors, outages)


def parse_history_entries(body: bytes) -> Iterator[HistoryEntry]:
    """Yield the entries in a node's `history.jsonl`, skipping malformed lines."""
    for line in body.decode("utf-8", "replace").splitlines():
        try:
            # Numbers are not bounded, because a clock step can be negative.
            entry: HistoryEntry = from_json(HistoryEntry, parse_json_object(line), bounded=False)
            parse_timestamp(entry.at)
            parse_timestamp(entry.seen_at or entry.at)
            codes = entry.codes or infer_reason_codes(values_by_key(entry))
            valid_codes = {key: reason for key, reason in codes.items() if is_valid_reason(reason)}
        except PARSE_ERRORS:
            continue
        yield entry._replace(codes=valid_codes)


def extract_outages(log: Iterable[HistoryEntry]) -> Iterator[RecordedOutage]:
    """Yield the outages in one node's log, which has entries only for long ones.

    The length of an outage is unknown if it still lasts, or if the node has rebooted during it.
    """
    entries = [entry for entry in log if entry.event in ("outage", "served")]
    for start, end in zip_longest(entries, entries[1:]):
        if start.event != "outage":
            continue
        seconds = None
        is_lower_bound = True
        if end and end.event == "served":
            seconds = max(0.0, end.timestamp - start.timestamp)
            is_lower_bound = start.is_late or end.is_late
        yield RecordedOutage(
            start.timestamp, seconds, start.reason, extract_reason_codes(start), is_lower_bound
        )


def blame_failed_rollout(change: RoleChange, failures: Iterable[HistoryEntry]) -> RoleChange:
    """Return the role change, with a failed rollout as its reason if one failed at that time.

    A node on which a new version fails hands over, and logs only that another node ranks higher.
    """
    if not is_planned_handover(change.codes.get("why", {})):
        return change
    earliest = change.at - (change.no_active_seconds or 0) - ROLLOUT_FAILURE_TOLERANCE_SECONDS
    for entry in failures:
        failed_node = entry.codes.get("reason", {}).get("node")
        is_near = earliest <= entry.timestamp <= change.at + ROLLOUT_FAILURE_TOLERANCE_SECONDS
        # The earlier move, which let the failed node try the version, was not due to the failure.
        is_move_to_failed_node = change.new_active == failed_node
        if is_near and not is_move_to_failed_node:
            return replace(change, reason=entry.reason, codes=extract_reason_codes(entry))
    return change


def credit_start_command(change: RoleChange, starts: Iterable[HistoryEntry]) -> RoleChange:
    """Return the role change, with `start` as its reason if that has restarted the node's agent."""
    if "leaving" not in collect_reason_codes(change.codes.get("why", {})):
        return change
    ended_at = change.at - (change.no_active_seconds or 0) if change.new_active else change.at
    for entry in starts:
        if entry.node == change.old_active and abs(entry.timestamp - ended_at) < RESTART_SECONDS:
            reason = f"{entry.node} stepped down in order to start the service afresh"
            return replace(change, reason=reason, directive="start")
    return change


def extract_observed_terms(log: Iterable[HistoryEntry]) -> Iterator[ObservedTerm]:
    """Yield the start and end of each period in which one node's log shows some node as active."""
    role_entries = (entry for entry in log if entry.event in ("role", "fence"))
    # Of consecutive entries with the same active node and term, only the first is a change.
    groups = groupby(role_entries, key=lambda entry: (entry.active, entry.term))
    changes = [next(entries) for _, entries in groups]
    for start_entry, end_entry in zip_longest(changes, changes[1:]):
        if start_entry.active:
            yield ObservedTerm(start_entry, end_entry)


def group_observed_terms(logs: Iterable[list[HistoryEntry]]) -> list[list[ObservedTerm]]:
    """Group the nodes' observations of the same active term, and return the groups oldest first."""
    observations = [term for log in logs for term in extract_observed_terms(log)]
    groups: list[list[ObservedTerm]] = []
    # A term is identified by its node and number. Without a number, its start time must match too.
    groups_by_term: dict[tuple[str, int], list[ObservedTerm]] = {}
    for observation in sorted(observations, key=lambda term: term.start_entry.timestamp):
        entry = observation.start_entry
        group = groups_by_term.get((entry.active, entry.term))
        if group and not entry.term:
            seconds_apart = entry.timestamp - group[0].start_entry.timestamp
            if seconds_apart >= SAME_TERM_TOLERANCE_SECONDS:
                group = None
        if group is None:
            group = []
            groups.append(group)
            groups_by_term[entry.active, entry.term] = group
        group.append(observation)
    return sorted(groups, key=estimate_term_start)


def estimate_term_start(observations: list[ObservedTerm]) -> float:
    """Return when a node became active, from its own log or else from the earliest observer."""
    exact = [
        term for term in observations if term.is_self_reported and not term.start_entry.is_late
    ]
    return min(term.start_entry.timestamp for term in exact or observations)


def estimate_term_end(observations: list[ObservedTerm]) -> TermEnd | None:
    """Estimate when a node stopped being active, or return None if no log shows the time.

    The node's own log is exact, unless the entry was written late. Otherwise, take the midpoint
    between the node's last response to a peer and the moment at which that peer noticed the loss.
    """
    end_entries = [term.end_entry for term in observations if term.end_entry]
    own_entries = [
        term.end_entry for term in observations if term.end_entry and term.is_self_reported
    ]
    exact_entries = [entry for entry in own_entries if not entry.is_late]
    if exact_entries:
        return TermEnd(exact_entries[-1].timestamp, 0.0, exact_entries[-1])
    peer_entries = [entry for entry in end_entries if entry not in own_entries]
    if not peer_entries:
        return None
    timely_entries = [entry for entry in peer_entries if not entry.is_late]
    if not timely_entries:
        noticed_at = min(entry.timestamp for entry in end_entries)
        return TermEnd(noticed_at, 0.0, (own_entries or peer_entries)[-1], is_late=True)
    latest = max(timely_entries, key=lambda entry: entry.seen_at or entry.at)
    last_seen_at = parse_timestamp(latest.seen_at or latest.at)
    uncertainty_seconds = max(0.0, latest.timestamp - last_seen_at) / 2
    explaining_entry = own_entries[-1] if own_entries else latest
    return TermEnd(last_seen_at + uncertainty_seconds, uncertainty_seconds, explaining_entry)


def derive_role_changes(logs: list[list[HistoryEntry]], now: float) -> Iterator[RoleChange]:
    """Yield each change of the active node in the nodes' logs once, oldest first."""
    terms = group_observed_terms(logs)
    if not terms:
        return
    directives = {entry.release: entry for log in logs for entry in log if entry.directive}

    first_entry = terms[0][0].start_entry
    yield RoleChange(
        at=estimate_term_start(terms[0]),
        old_active="",
        new_active=first_entry.active,
        reason=first_entry.reason,
        codes=extract_reason_codes(first_entry),
    )
    for old_term, new_term in pairwise(terms):
        yield build_role_change(old_term, new_term, directives)

    # If every observer saw the last term end, no node is active at present.
    last_term = terms[-1]
    end = estimate_term_end(last_term)
    if end and all(observation.end_entry for observation in last_term):
        yield RoleChange(
            at=end.at,
            old_active=last_term[0].start_entry.active,
            new_active="",
            reason=end.entry.reason,
            no_active_seconds=now - end.at,
            is_lower_bound=end.is_late,
            uncertainty_seconds=end.uncertainty_seconds,
            codes=extract_reason_codes(end.entry),
        )


def build_role_change(
    old_term: list[ObservedTerm], new_term: list[ObservedTerm], directives: dict[int, HistoryEntry]
) -> RoleChange:
    """Return the failover between two consecutive active terms, with its cause and its outage.

    `directives` maps a release number to the entry with the operator's command that created it.
    """
    old_start = old_term[0].start_entry
    new_start = new_term[0].start_entry
    end = estimate_term_end(old_term)
    explaining_entry = end.entry if end else new_start
    change = RoleChange(
        at=estimate_term_start(new_term),
        old_active=old_start.active,
        new_active=new_start.active,
        reason=explaining_entry.reason,
        codes=extract_reason_codes(explaining_entry),
    )
    if end is None:
        return change
    change = replace(
        change,
        no_active_seconds=max(0.0, change.at - end.at),
        is_lower_bound=end.is_late,
        uncertainty_seconds=end.uncertainty_seconds,
    )
    if is_planned_handover(end.entry.codes.get("reason", {})):
        # Search the releases that arrived during the old term, newest first.
        for generation, entry in sorted(directives.items(), reverse=True):
            is_in_old_term = old_start.release < generation <= end.entry.release
            if is_in_old_term and could_cause_role_change(
                entry, change.old_active, change.new_active
            ):
                return replace(change, directive=entry.directive, signed_by=entry.signed_by)
    return change


def extract_reason_codes(entry: HistoryEntry) -> dict[str, Any]:
    """Return a log entry's reason code in the format of `RoleChange.codes`, or {} without one."""
    return {"why": entry.codes["reason"]} if "reason" in entry.codes else {}


def is_planned_handover(reason: ReasonFields) -> bool:
    """Return whether the reason for which a node stepped down could be an operator's command."""
    # Peers only log that the node stepped down voluntarily, without the cause.
    is_logged_by_peer = reason.get("code") == "gave_up" and "node" in reason
    return is_logged_by_peer or bool(collect_reason_codes(reason) & PLANNED_HANDOVER_CODES)


def could_cause_role_change(entry: HistoryEntry, old_active: str, new_active: str) -> bool:
    """Return whether the operator's command in a log entry could explain the given failover."""
    for directive in entry.directive.split(", "):
        command, *arguments = directive.split(" ")
        if command in ("order", "publish", "stop", "start") or arguments == ["off"]:
            return True  # These commands can make any node active.
        affected_node = old_active if command == "drain" else new_active
        if affected_node in arguments:
            return True
    return False
