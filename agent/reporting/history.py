"""Record outages, and changes of role, release, fitness and clock, as one JSON line each."""

import contextlib
import json
import re
import time
from collections.abc import Iterable, Iterator
from typing import Annotated, Any, NamedTuple

from agent.protocol.state import ElectionState
from agent.reporting.failed_rollout import find_failed_rollout
from agent.reporting.node_status import NodeStatus, ReleaseStatus
from agent.reporting.outages import OutageTracker, convert_to_unix_time, update_outage_tracker
from agent.rules.effects import CycleResult, find_unfit_reason
from agent.rules.votes import compute_lease_expiry
from agent.runtime.executor import ProbeCreation, ProbeRemoval
from agent.util.clocks import format_utc_ms
from agent.util.files import write_atomic
from agent.util.json_codec import OPTIONAL_REASON, from_json, to_json, values_by_key
from agent.util.paths import Paths
from agent.util.reason import Reason, collect_reason_fields, restore_reason
from agent.util.state_file import StateFile, TextStateFile

HISTORY_RETENTION_SECONDS = 90 * 86_400
MAX_HISTORY_BYTES = 500_000
# The agent writes only ASCII. A line may follow other bytes, such as the zeros of a power cut.
HISTORY_LINE_PATTERN = re.compile(rb'\{"at": "[ -~]*\}(?=\r?$)', re.MULTILINE)
ROLE_EVENT_PATTERN = re.compile('"event": "(?:role|fence|outage|served|stop|start)"')
HOLD_EVENT_PATTERN = re.compile('"event": "(stop|start)"')


class HistoryContext(NamedTuple):
    """The state that every history line repeats, so that the last line describes it fully."""

    node: Annotated[str, "node"] = ""  # This node wrote the line.
    active_node: Annotated[str, "active"] = ""  # It is "" if the writer sees no active node.
    term: Annotated[int, "term"] = 0  # This is the current or the last active term.
    generation: Annotated[int, "release"] = 0  # This release is in effect on the node.
    # This says which release the node refuses, and why.
    refusal_reason: Annotated[Reason | None, "refused", OPTIONAL_REASON] = None
    # This says why the node cannot take the active role.
    unfit_reason: Annotated[Reason | None, "unfit", OPTIONAL_REASON] = None


def trim_history(lines: list[str]) -> list[str]:
    """Return the newest history lines that fit into the size limit.

    Role changes and outages have half of the space to themselves, so that a flapping health check
    cannot push them out.
    """
    free_bytes = {"role": MAX_HISTORY_BYTES // 2, "other": MAX_HISTORY_BYTES // 2}
    kept = []
    for line in reversed(lines):
        category = "role" if ROLE_EVENT_PATTERN.search(line) else "other"
        free_bytes[category] -= len(line)
        if free_bytes[category] >= 0:
            kept.append(line)
    return kept[::-1]


def read_history_lines(paths: Paths) -> list[str]:
    """Return the lines of the history file, without any that a crash or a bad disk has damaged.

    Raises `OSError` if the file exists but cannot be read, so that it is not overwritten.
    """
    try:
        data = paths.history.read_bytes()
    except FileNotFoundError:
        return []
    return [line.decode() + "\n" for line in HISTORY_LINE_PATTERN.findall(data)]


def read_history_context(paths: Paths) -> HistoryContext:
    """Return the state in the last intact line of the history, or an empty state."""
    for line in reversed(read_history_lines(paths)):
        with contextlib.suppress(ValueError, TypeError, KeyError, RecursionError):
            context: HistoryContext = from_json(HistoryContext, json.loads(line))
            return context
    return HistoryContext()


def has_recorded_hold(paths: Paths) -> bool:
    """Return whether the history has a stop of the service on this node, and no start after it."""
    events = HOLD_EVENT_PATTERN.findall("".join(read_history_lines(paths)))
    return events[-1:] == ["stop"]


class HistoryRecorder:
    """Compares each election cycle with the previous one, and records the changes."""

    def __init__(self, paths: Paths, state: ElectionState) -> None:
        self._paths = paths
        self._last_state = state
        self._context = read_history_context(paths)
        self._had_hold = has_recorded_hold(paths)
        self._tracker = StateFile(paths.runtime_dir / "outage_tracker.json", OutageTracker())
        self._seen_rollout_id = TextStateFile(paths.runtime_dir / "failed_rollout", "")

    def record_cycle(
        self,
        status: NodeStatus,
        result: CycleResult,
        probe_changes: Iterable[ProbeCreation | ProbeRemoval],
    ) -> None:
        """Append a history line for each change since the previous election cycle.

        `status` is the content of `status.json`. Role and release lines are written only if the
        tracked state differs from that of the previous cycle.
        """
        release = status.release or ReleaseStatus(0, 0, [])
        current = self._build_context(status, release, result)
        lines = list(self._report_clock_step(current, result.state))
        if current != self._context:
            lines.extend(self._report_role_changes(current, status, result, probe_changes))
            lines.extend(self._report_release_and_fitness(current, release))
        lines.extend(self._report_hold(current, has_hold=bool(status.is_held)))
        lines.extend(self._report_outage(current, result))
        lines.extend(self._report_failed_rollout(current, result))
        self._last_state = result.state
        self._context = current
        # Another program may have deleted the published copy from the document root.
        if lines or not self._paths.history_page.exists():
            append_history(self._paths, lines)

    def _build_context(
        self, status: NodeStatus, release: ReleaseStatus, result: CycleResult
    ) -> HistoryContext:
        """Extract the state that the history tracks from the content of `status.json`."""
        active = status.serving_node or ""
        # Record the term (election number) of the active node: this node's own, or the one in the
        # active peer's heartbeat. While no node is active, the last known term stays.
        term = (status.term or 0) if active == status.node else self._context.term
        if active in result.view.markers:
            term = result.view.markers[active].term or 0
        refusal = None
        if release.refused:
            refusal = restore_reason(release.refused, status.codes.get("refused", {}))
        return HistoryContext(
            node=status.node,
            active_node=active,
            term=term,
            # A generation is the number of a release; this is the one in effect on the node.
            generation=release.effective_generation,
            refusal_reason=refusal,
            unfit_reason=find_unfit_reason(result),
        )

    def _report_clock_step(self, current: HistoryContext, state: ElectionState) -> Iterator[str]:
        """Yield a history line if the wall clock has jumped by 1 s or more since the last cycle."""
        last_offset = self._last_state.wall_offset_seconds
        offset = state.wall_offset_seconds
        if last_offset is not None and offset is not None and abs(offset - last_offset) >= 1:
            yield format_history_line(
                "clock", time.time(), current, {"step_seconds": round(offset - last_offset, 1)}
            )

    def _report_hold(self, context: HistoryContext, *, has_hold: bool) -> Iterator[str]:
        """Yield a history line if `stop` has put a hold on this node, or `start` has lifted it."""
        if has_hold != self._had_hold:
            self._had_hold = has_hold
            yield format_history_line("stop" if has_hold else "start", time.time(), context)

    def _report_outage(self, context: HistoryContext, result: CycleResult) -> Iterator[str]:
        """Yield a history line when an outage has become long, and another when it is over.

        The lines are dated back to the moments at which the outage began and ended.
        """
        previous = self._tracker.value.outage
        self._tracker.save(update_outage_tracker(self._tracker.value, result))
        current = self._tracker.value.outage
        if previous and previous.is_long:
            if current is None or current.began_at != previous.began_at:
                ended_at = convert_to_unix_time(previous.last_seen_at, result)
                is_late = current is not None or not previous.was_end_seen
                yield format_history_line("served", ended_at, context, {"is_late": is_late})
        elif current and current.is_long:
            began_at = convert_to_unix_time(current.began_at, result)
            details = {"reason": result.cluster_outage, "is_late": not current.was_start_seen}
            yield format_history_line("outage", began_at, context, details)

    def _report_failed_rollout(self, context: HistoryContext, result: CycleResult) -> Iterator[str]:
        """Yield a history line, once, if the rollout of a new service version has just failed."""
        rollout = find_failed_rollout(result)
        if not rollout or rollout.id == self._seen_rollout_id.value:
            return
        self._seen_rollout_id.save(rollout.id)
        # The line is dated now, so skip a failure that was declared in an earlier election term.
        # This node hears of such a failure late, for example after a reboot.
        recent_terms = (self._last_state.term, result.state.term)
        if rollout.decided_in_term in recent_terms:
            yield format_history_line("rollout", time.time(), context, {"reason": rollout.reason})

    def _report_role_changes(
        self,
        current: HistoryContext,
        status: NodeStatus,
        result: CycleResult,
        probe_changes: Iterable[ProbeCreation | ProbeRemoval],
    ) -> Iterator[str]:
        """Yield a history line for each time that a node became active or stopped being active.

        `current` says who is active now, and in which term (election). It is compared with
        `previous`, the snapshot from the last call. This node's own changes come first, with the
        exact times at which it created or removed the load balancer's probe file. `previous` is
        updated after each change.

        `_report_term_end` yields a line only if `previous` has an active node.
        """
        previous = self._context
        node_name = current.node
        votes = {
            "reachable": status.reachable,
            "needed": status.majority,
            "lease_seconds": status.lease_seconds,
        }
        for change in probe_changes:
            # This node stopped being active.
            if isinstance(change, ProbeRemoval):
                yield from self._report_term_end(
                    previous, current, result, change.removed_at, change.reason
                )
                previous = current._replace(active_node="", term=previous.term)
                continue
            # This node became active. If a peer was active before, report the end of its term
            # first.
            if previous.active_node != node_name:
                yield from self._report_term_end(previous, current, result, change.created_at)
            previous = current._replace(active_node=node_name, term=change.term)
            reason = Reason("active", f"{node_name} was elected by a majority of the nodes")
            yield format_history_line(
                "role", change.created_at, previous, {"reason": reason, **votes}
            )
        # Any difference that is left was only observed, such as a peer becoming active.
        if (current.node, current.active_node, current.term) != (
            previous.node,
            previous.active_node,
            previous.term,
        ):
            yield from self._report_term_end(previous, current, result)
            if current.active_node:
                # If this node is the active one, its term began under an agent that wrote no
                # history, so the line is marked as written late.
                late = {"is_late": True} if current.active_node == node_name else {}
                yield format_history_line(
                    "role", time.time(), current, {"reason": result.reason, **votes, **late}
                )

    def _report_term_end(
        self,
        previous: HistoryContext,
        current: HistoryContext,
        result: CycleResult,
        timestamp: float | None = None,
        cause: Reason | None = None,
    ) -> Iterator[str]:
        """Yield a history line for the end of the previous active node's term, if there was one.

        `timestamp` and `cause` say when and why it ended. They are used only if that node is this
        one.
        """
        ended = current._replace(active_node="", term=previous.term)
        if previous.active_node == current.node:
            yield self._format_own_term_end(ended, result, timestamp, cause)
        elif previous.active_node:
            yield self._format_peer_term_end(ended, result)

    def _format_own_term_end(
        self,
        ended: HistoryContext,
        result: CycleResult,
        removed_at: float | None,
        cause: Reason | None,
    ) -> str:
        """Return the history line that says when and how this node stopped being active.

        There are three cases, in this order: its lease expired and it was fenced; the agent gave up
        the role and removed the load balancer's probe file at `removed_at`; or the time is unknown,
        as after a power cut, and the line is marked as written late.
        """
        last_state = self._last_state
        fence_margin_seconds = result.context.timing.fence_margin_seconds
        fence_at = compute_lease_expiry(result.context, last_state) - fence_margin_seconds
        # Convert the end of the lease from the raw monotonic clock to the wall clock.
        fence_timestamp = fence_at + (last_state.wall_offset_seconds or 0.0)
        # The node was fenced if its lease ended before this cycle. It was also fenced if the agent
        # had a reason to step down (`cause`), but found the probe file already removed.
        was_fenced = fence_at <= result.state.cycle_started_at or (cause and not removed_at)
        # The computed time is usable only if the saved state is from the term that ended, and if
        # the time is in the past. Neither is certain after a reboot or a clock step.
        if ended.term == last_state.term and was_fenced and 0 < fence_timestamp <= time.time():
            message = f"{ended.node} lost the active role because {cause or 'its lease expired'}"
            reason = Reason("lost_role", message, cause=cause)
            return format_history_line("fence", fence_timestamp, ended, {"reason": reason})
        if removed_at:
            message = f"{ended.node} stepped down because {cause}"
            reason = Reason("gave_up", message, cause=cause)
            return format_history_line("role", removed_at, ended, {"reason": reason})
        if cause:
            message = f"{ended.node} lost the active role because {cause}"
        else:
            message = f"{ended.node} lost the active role because it was powered off or restarted"
        reason = Reason("lost_role", message, cause=cause)
        return format_history_line("role", time.time(), ended, {"reason": reason, "is_late": True})

    def _format_peer_term_end(self, ended: HistoryContext, result: CycleResult) -> str:
        """Return the history line that says that the active peer stepped down or became silent."""
        name = self._context.active_node
        last_state = self._last_state
        state = result.state
        # `acked_ms` lists the peers that responded in the previous cycle. A reboot empties it.
        if name not in last_state.acked_ms:
            reason = Reason("lost_role", f"{name} lost the active role", node=name)
            late = {"reason": reason, "is_late": True}
            return format_history_line("role", time.time(), ended, late)
        if name in result.view.responding_peers:
            reason = Reason("gave_up", f"{name} stepped down as the active node", node=name)
            return format_history_line("role", time.time(), ended, {"reason": reason})
        # The offset converts times on the raw monotonic clock to the wall clock.
        offset_seconds = state.wall_offset_seconds or 0.0
        noticed_at = state.cycle_started_at + offset_seconds
        reason = Reason("node_silent", f"{name} stopped responding", node=name)
        seen_at = format_utc_ms(last_state.cycle_started_at + offset_seconds)
        return format_history_line(
            "role", noticed_at, ended, {"reason": reason, "seen_at": seen_at}
        )

    def _report_release_and_fitness(
        self, current: HistoryContext, release: ReleaseStatus
    ) -> Iterator[str]:
        """Yield a history line if the node's release, or its ability to become active, has changed.

        The changes are: a new release is in effect, the node starts or stops refusing a release, or
        the reason why it cannot become active has changed.

        `release` is the entry of that name in `status.json`. A generation is the number of a
        release, the signed configuration that the operator publishes.
        """
        previous = self._context
        if current.generation != previous.generation:
            request = {}
            # On a node without any history, the release is not the result of a new request.
            if previous.node:
                request = {"asked": release.directive, "signed_by": release.signed_by}
            yield format_history_line("release", time.time(), current, request)
        if current.refusal_reason != previous.refusal_reason:
            yield format_history_line("refused", time.time(), current)
        if current.unfit_reason != previous.unfit_reason:
            yield format_history_line("check", time.time(), current)


def format_history_line(
    event: str, timestamp: float, context: HistoryContext, details: dict[str, Any] | None = None
) -> str:
    """Return one JSON line for the history, with the event, the node's state and any details."""
    fields = {
        "at": format_utc_ms(timestamp),
        "event": event,
        **values_by_key(context),
        **(details or {}),
    }
    # A reason has a message for people and a code for scripts, such as "node_silent". Collect the
    # codes while the fields still hold `Reason` objects.
    codes = collect_reason_fields(fields)
    # Then replace the context's raw values with their JSON form, in which a reason is only text.
    fields |= to_json(context)
    if codes:
        fields["codes"] = codes
    return json.dumps(to_json(fields)) + "\n"


def append_history(paths: Paths, lines: list[str]) -> None:
    """Append lines to the history file and its published copy, and drop the oldest lines.

    Raises `OSError`.
    """
    # Every line starts with its time in ISO 8601, so comparing lines as text compares their times.
    cutoff = '{"at": "' + format_utc_ms(time.time() - HISTORY_RETENTION_SECONDS)
    recent_lines = [line for line in read_history_lines(paths) if line >= cutoff]
    text = "".join(trim_history(recent_lines + lines))
    if lines:
        write_atomic(paths.history, text, sync=True)
    write_atomic(paths.history_page, text)


def record_history_event(paths: Paths, event: str, timestamp: float, reason: Reason) -> None:
    """Append a history line for an event that does not change the node's state."""
    line = format_history_line(event, timestamp, read_history_context(paths), {"reason": reason})
    append_history(paths, [line])


def record_run_failure(paths: Paths, error_message: str) -> None:
    """Record in the history that an error ended this node's active term, if it was active."""
    context = read_history_context(paths)
    # The last history line shows whether this node was active. An empty history names no node.
    if not context.node or context.node != context.active_node:
        return
    cause = Reason("run_failed", error_message)
    message = f"{context.node} stepped down because the agent failed: {cause}"
    reason = Reason("gave_up", message, cause=cause)
    ended = context._replace(active_node="")
    append_history(paths, [format_history_line("role", time.time(), ended, {"reason": reason})])
