"""The history of this node and of what it saw: a line for each change."""

import contextlib
import json
import logging
import time
from collections.abc import Iterator
from typing import Annotated, Any, NamedTuple

from agent.protocol.state import ElectionState
from agent.rules.effects import CycleResult
from agent.rules.votes import compute_lease_expiry
from agent.util.clocks import format_utc
from agent.util.files import read_optional_text, write_atomic
from agent.util.json_codec import OPTIONAL_REASON, from_json, to_json, values_by_key
from agent.util.paths import Paths
from agent.util.reason import Reason, collect_reason_fields, format_reason

HISTORY_RETENTION_SECONDS, MAX_HISTORY_BYTES = 90 * 86_400, 500_000


class HistoryContext(NamedTuple):
    """What each line says besides its event, so that the last line has all that is known."""

    node: Annotated[str, "node"] = ""  # that wrote the line
    active_node: Annotated[str, "active"] = ""  # the active node as that node sees it, "" for none
    term: Annotated[int, "term"] = 0  # of its tenure, or of the last one
    generation: Annotated[int, "release"] = 0  # in effect on the node
    # the release that it refuses, and why
    refusal_reason: Annotated[Reason | None, "refused", OPTIONAL_REASON] = None
    # why it could not serve
    unfit_reason: Annotated[Reason | None, "unfit", OPTIONAL_REASON] = None


class ProbeCreation(NamedTuple):
    """The moment at which this node began to serve the probe."""

    created_at: float  # By the wall clock.
    term: int


class ProbeRemoval(NamedTuple):
    """The moment at which this node gave up or lost the active role."""

    removed_at: float | None  # By the wall clock; None if the probe was gone already.
    reason: Reason


def format_utc_ms(wall_seconds: float) -> str:
    """A time with its milliseconds."""
    return f"{format_utc(wall_seconds)[:-1]}.{int(wall_seconds % 1 * 1000):03}Z"


def trim_history(lines: list[str]) -> list[str]:
    """The newest lines. Half of the space is for roles, so that no check pushes them out."""
    kept, room = [], {True: MAX_HISTORY_BYTES // 2, False: MAX_HISTORY_BYTES // 2}
    for line in reversed(lines):
        is_role = '"event": "role"' in line or '"event": "fence"' in line
        room[is_role] -= len(line)
        if room[is_role] >= 0:
            kept.append(line)
    return kept[::-1]


def parse_last_history_context(text: str) -> HistoryContext:
    """What the last line of a history says, if it is one of ours."""
    with contextlib.suppress(ValueError, TypeError, KeyError, IndexError):
        known: HistoryContext = from_json(HistoryContext, json.loads(text.splitlines()[-1]))
        return known
    return HistoryContext()


class HistoryRecorder:
    """Writes after each look what has changed."""

    def __init__(self, paths: Paths, state: ElectionState) -> None:
        self._paths, self._last_state = paths, state
        self._context = parse_last_history_context(read_optional_text(paths.history) or "")
        self.probe_changes: list[ProbeCreation | ProbeRemoval] = []  # In the current cycle.

    def record_cycle(self, status: dict[str, Any], outcome: CycleResult) -> None:
        """Write what is new after a look."""
        now, known = self._build_context(status, outcome), self._context
        lines = [*self._report_clock_step(now, outcome.state)]
        if now != known:
            lines += [
                *self._report_role_changes(now, status, outcome),
                *self._report_release_and_fitness(now, status["release"]),
            ]
        self._last_state, self._context, self.probe_changes = outcome.state, now, []
        if lines or not self._paths.history_page.exists():  # others may have deleted it
            append_history(self._paths, lines)

    def _build_context(self, status: dict[str, Any], outcome: CycleResult) -> HistoryContext:
        """What is known after this look."""
        me, active, release = status["node"], status["active"], status["release"]
        term = status["term"] if active == me else self._context.term
        if active in outcome.view.markers:
            term = outcome.view.markers[active].term or 0
        return HistoryContext(
            me,
            active,
            term,
            release["effective"],
            release["refused"] or None,
            status["unfit"] or None,
        )

    def _report_clock_step(self, now: HistoryContext, state: ElectionState) -> Iterator[str]:
        """Whether the wall clock was set since the last look."""
        last, offset = self._last_state.wall_offset_seconds, state.wall_offset_seconds
        if last is not None and offset is not None and abs(offset - last) >= 1:
            yield format_history_line(
                "clock", time.time(), now, {"step_seconds": round(offset - last, 1)}
            )

    def _report_role_changes(
        self, now: HistoryContext, status: dict[str, Any], outcome: CycleResult
    ) -> Iterator[str]:
        """The tenures that have ended or begun."""
        known, me = self._context, now.node
        votes = {name: status[name] for name in ("reachable", "needed", "lease_seconds")}
        for change in self.probe_changes:
            if isinstance(change, ProbeRemoval):
                yield from self._report_term_end(
                    known, now, outcome, change.removed_at, change.reason
                )
                known = now._replace(active_node="", term=known.term)
                continue
            if known.active_node != me:
                yield from self._report_term_end(known, now, outcome, change.created_at)
            known = now._replace(active_node=me, term=change.term)
            reason = Reason("active", f"{me} has a majority's votes")
            yield format_history_line("role", change.created_at, known, {"reason": reason, **votes})
        if (now.node, now.active_node, now.term) != (known.node, known.active_node, known.term):
            yield from self._report_term_end(known, now, outcome)
            if now.active_node:
                # This node's own tenure began under an agent that wrote no history.
                late = {"is_late": True} if now.active_node == me else {}
                yield format_history_line(
                    "role", time.time(), now, {"reason": outcome.reason, **votes, **late}
                )

    def _report_term_end(
        self,
        known: HistoryContext,
        now: HistoryContext,
        outcome: CycleResult,
        at_seconds: float | None = None,
        why: Reason | None = None,
    ) -> Iterator[str]:
        """The end of the tenure that was known, if there was one."""
        ended = now._replace(active_node="", term=known.term)
        if known.active_node == now.node:
            yield self._format_own_term_end(ended, outcome, at_seconds, why)
        elif known.active_node:
            yield self._format_peer_term_end(ended, outcome)

    def _format_own_term_end(
        self,
        ended: HistoryContext,
        outcome: CycleResult,
        removed_seconds: float | None,
        why: Reason | None,
    ) -> str:
        """The end of this node's tenure: by the agent, by the keeper, or with the machine."""
        me, last, members = ended.node, self._last_state, outcome.context
        lease_end = compute_lease_expiry(members, last) - members.timing.fence_margin_seconds
        at_seconds = lease_end + (last.wall_offset_seconds or 0.0)
        # If this agent did not remove the probe, the keeper did, at the end of the lease.
        is_over = lease_end <= outcome.state.cycle_started_at or (why and not removed_seconds)
        if ended.term == last.term and is_over and 0 < at_seconds <= time.time():
            reason = Reason("lost_role", f"{me} lost the role: {format_reason(why)}", cause=why)
            return format_history_line("fence", at_seconds, ended, {"reason": reason})
        if removed_seconds:
            reason = Reason("gave_up", f"{me} gave the role up: {format_reason(why)}", cause=why)
            return format_history_line("role", removed_seconds, ended, {"reason": reason})
        lost = f"{me} lost the role: {why or 'it was switched off or restarted'}"
        reason = Reason("lost_role", lost, cause=why)
        return format_history_line("role", time.time(), ended, {"reason": reason, "is_late": True})

    def _format_peer_term_end(self, ended: HistoryContext, outcome: CycleResult) -> str:
        """The end of another node's tenure, as this one sees it."""
        name, last, state = self._context.active_node, self._last_state, outcome.state
        if name in outcome.view.responding_peers:
            reason = Reason("gave_up", f"{name} gave the role up", node=name)
            return format_history_line("role", time.time(), ended, {"reason": reason})
        offset_seconds = state.wall_offset_seconds or 0.0
        # It was lost at some time since it last answered.
        seen_at = format_utc_ms(last.cycle_started_at + offset_seconds)
        seen = {"seen_at": seen_at} if name in last.acked_ms else {}
        lost_seconds = state.cycle_started_at + offset_seconds
        reason = Reason("node_silent", f"{name} does not answer", node=name)
        return format_history_line("role", lost_seconds, ended, {"reason": reason, **seen})

    def _report_release_and_fitness(
        self, now: HistoryContext, release: dict[str, Any]
    ) -> Iterator[str]:
        """Changes of the release, and of whether this node could serve."""
        known = self._context
        if now.generation != known.generation:
            # For a node without a history, the release is not new.
            request = {name: release[name] for name in ("asked", "signed_by") if known.node}
            yield format_history_line("release", time.time(), now, request)
        if now.refusal_reason != known.refusal_reason:
            yield format_history_line("refused", time.time(), now)
        if now.unfit_reason != known.unfit_reason:
            yield format_history_line("check", time.time(), now)


def format_history_line(
    event: str, at_seconds: float, known: HistoryContext, more: dict[str, Any] | None = None
) -> str:
    """A line of the history."""
    fields = {
        "at": format_utc_ms(at_seconds),
        "event": event,
        **values_by_key(known),
        **(more or {}),
    }
    codes = collect_reason_fields(fields)
    fields |= to_json(known)
    if codes:
        fields["codes"] = codes
    return json.dumps(to_json(fields)) + "\n"


def append_history(paths: Paths, lines: list[str]) -> None:
    """Add lines to the history, and remove those that are too old or too many."""
    oldest = f'{{"at": "{format_utc_ms(time.time() - HISTORY_RETENTION_SECONDS)}'
    old = (read_optional_text(paths.history) or "").splitlines(keepends=True)
    text = "".join(trim_history([line for line in old if line >= oldest] + lines))
    try:
        if lines:
            write_atomic(paths.history, text, sync=True)
        write_atomic(paths.history_page, text)
    except OSError as error:
        logging.error("Can't write %s: %s", error.filename, error.strerror)


def record_run_failure(paths: Paths, cause: str) -> None:
    """Write that this node's tenure has ended, if it had one, because a run has failed."""
    known = parse_last_history_context(read_optional_text(paths.history) or "")
    if known.node and known.node == known.active_node:
        why, ended = Reason("run_failed", cause), known._replace(active_node="")
        reason = Reason("gave_up", f"{known.node} gave the role up: {why}", cause=why)
        append_history(paths, [format_history_line("role", time.time(), ended, {"reason": reason})])
