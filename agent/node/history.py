"""The history of this node and of what it saw: a line for each change."""

import contextlib
import json
import logging
import time
from collections.abc import Iterator
from typing import Annotated, Any, NamedTuple

from agent.promises.state import State
from agent.rules.effects import Outcome
from agent.rules.votes import lease_end_seconds
from agent.tools.clocks import utc
from agent.tools.files import Paths, read_mark, write_atomic
from agent.tools.json_codec import from_json, to_json
from agent.tools.reason import Reason, codes_in

HISTORY_SECONDS, HISTORY_BYTES = 90 * 86_400, 500_000


class Known(NamedTuple):
    """What each line says besides its event, so that the last line has all that is known."""

    node: Annotated[str, "node"] = ""  # that wrote the line
    active: Annotated[str, "active"] = ""  # the active node as that node sees it, "" for none
    term: Annotated[int, "term"] = 0  # of its tenure, or of the last one
    release: Annotated[int, "release"] = 0  # in effect on the node
    refused: Annotated[str, "refused"] = ""  # the release that it refuses, and why
    unfit: Annotated[str, "unfit"] = ""  # why it could not serve, "" if it could


def exact(wall_seconds: float) -> str:
    """A time with its milliseconds."""
    return f"{utc(wall_seconds)[:-1]}.{int(wall_seconds % 1 * 1000):03}Z"


def with_room(lines: list[str]) -> list[str]:
    """The newest lines. Half of the space is for roles, so that no check pushes them out."""
    kept, room = [], {True: HISTORY_BYTES // 2, False: HISTORY_BYTES // 2}
    for line in reversed(lines):
        is_role = '"event": "role"' in line or '"event": "fence"' in line
        room[is_role] -= len(line)
        if room[is_role] >= 0:
            kept.append(line)
    return kept[::-1]


def known_by(text: str) -> Known:
    """What the last line of a history says, if it is one of ours."""
    with contextlib.suppress(ValueError, TypeError, KeyError, IndexError):
        known: Known = from_json(Known, json.loads(text.splitlines()[-1]))
        return known
    return Known()


class History:
    """Writes after each look what has changed."""

    def __init__(self, paths: Paths, state: State) -> None:
        self._paths, self._last_state = paths, state
        self._known = known_by(read_mark(paths.history) or "")
        # How this look changed the probe: the time (0 if somebody else removed it), the term, and
        # why a tenure ended, or "" if one began.
        self.steps: list[tuple[float, int, str]] = []

    def note(self, status: dict[str, Any], outcome: Outcome) -> None:
        """Write what is new after a look."""
        now, known = self._seen(status, outcome), self._known
        lines = [*self._clock_step(now, outcome.state)]
        if now != known:
            lines += [*self._role(now, status, outcome), *self._others(now, status["release"])]
        self._last_state, self._known, self.steps = outcome.state, now, []
        if lines or not self._paths.history_page.exists():  # others may have deleted it
            add_lines(self._paths, lines)

    def _seen(self, status: dict[str, Any], outcome: Outcome) -> Known:
        """What is known after this look."""
        me, active, release = status["node"], status["active"], status["release"]
        term = status["term"] if active == me else self._known.term
        if active in outcome.seen.markers:
            term = outcome.seen.markers[active].term or 0
        return Known(me, active, term, release["effective"], release["refused"], status["unfit"])

    def _clock_step(self, now: Known, state: State) -> Iterator[str]:
        """Whether the wall clock was set since the last look."""
        last, offset = self._last_state.wall_offset_seconds, state.wall_offset_seconds
        if last is not None and offset is not None and abs(offset - last) >= 1:
            yield history_line("clock", time.time(), now, {"step_seconds": round(offset - last, 1)})

    def _role(self, now: Known, status: dict[str, Any], outcome: Outcome) -> Iterator[str]:
        """The tenures that have ended or begun."""
        known, me = self._known, now.node
        votes = {name: status[name] for name in ("reachable", "needed", "lease_seconds")}
        for at_seconds, term, why in self.steps:
            if why or known.active != me:
                yield from self._ends(known, now, outcome, at_seconds, why)
            known = now._replace(active="" if why else me, term=known.term if why else term)
            if not why:
                reason = Reason("active", f"{me} has a majority's votes")
                yield history_line("role", at_seconds, known, {"reason": reason, **votes})
        if (now.node, now.active, now.term) != (known.node, known.active, known.term):
            yield from self._ends(known, now, outcome)
            if now.active:
                # This node's own tenure began under an agent that wrote no history.
                late = {"is_late": True} if now.active == me else {}
                yield history_line(
                    "role", time.time(), now, {"reason": outcome.reason, **votes, **late}
                )

    def _ends(
        self, known: Known, now: Known, outcome: Outcome, at_seconds: float = 0.0, why: str = ""
    ) -> Iterator[str]:
        """The end of the tenure that was known, if there was one."""
        ended = now._replace(active="", term=known.term)
        if known.active == now.node:
            yield self._own_end(ended, outcome, at_seconds, why)
        elif known.active:
            yield self._end(ended, outcome)

    def _own_end(self, ended: Known, outcome: Outcome, removed_seconds: float, why: str) -> str:
        """The end of this node's tenure: by the agent, by the keeper, or with the machine."""
        me, last, members = ended.node, self._last_state, outcome.members
        lease_end = lease_end_seconds(members, last) - members.times.margin_seconds
        at_seconds = lease_end + (last.wall_offset_seconds or 0.0)
        # If this agent did not remove the probe, the keeper did, at the end of the lease.
        is_over = lease_end <= outcome.state.began_seconds or (why and not removed_seconds)
        if ended.term == last.term and is_over and 0 < at_seconds <= time.time():
            reason = Reason("lost_role", f"{me} lost the role: {why}", cause=why)
            return history_line("fence", at_seconds, ended, {"reason": reason})
        if removed_seconds:
            reason = Reason("gave_up", f"{me} gave the role up: {why}", cause=why)
            return history_line("role", removed_seconds, ended, {"reason": reason})
        lost = f"{me} lost the role: {why or 'it was switched off or restarted'}"
        reason = Reason("lost_role", lost, cause=why)
        return history_line("role", time.time(), ended, {"reason": reason, "is_late": True})

    def _end(self, ended: Known, outcome: Outcome) -> str:
        """The end of another node's tenure, as this one sees it."""
        name, last, state = self._known.active, self._last_state, outcome.state
        if name in outcome.seen.answered:
            reason = Reason("gave_up", f"{name} gave the role up", node=name)
            return history_line("role", time.time(), ended, {"reason": reason})
        offset_seconds = state.wall_offset_seconds or 0.0
        # It was lost at some time since it last answered.
        seen_at = exact(last.began_seconds + offset_seconds)
        seen = {"seen_at": seen_at} if name in last.heard else {}
        lost_seconds = state.began_seconds + offset_seconds
        reason = Reason("node_silent", f"{name} does not answer", node=name)
        return history_line("role", lost_seconds, ended, {"reason": reason, **seen})

    def _others(self, now: Known, release: dict[str, Any]) -> Iterator[str]:
        """Changes of the release, and of whether this node could serve."""
        known = self._known
        if now.release != known.release:
            # For a node without a history, the release is not new.
            request = {name: release[name] for name in ("asked", "signed_by") if known.node}
            yield history_line("release", time.time(), now, request)
        if now.refused != known.refused:
            yield history_line("refused", time.time(), now)
        if now.unfit != known.unfit:
            yield history_line("check", time.time(), now)


def history_line(
    event: str, at_seconds: float, known: Known, more: dict[str, Any] | None = None
) -> str:
    """A line of the history."""
    fields = {"at": exact(at_seconds), "event": event, **to_json(known), **(more or {})}
    codes = codes_in(fields)
    return json.dumps(fields | ({"codes": codes} if codes else {})) + "\n"


def add_lines(paths: Paths, lines: list[str]) -> None:
    """Add lines to the history, and remove those that are too old or too many."""
    oldest = f'{{"at": "{exact(time.time() - HISTORY_SECONDS)}'
    old = (read_mark(paths.history) or "").splitlines(keepends=True)
    text = "".join(with_room([line for line in old if line >= oldest] + lines))
    try:
        if lines:
            write_atomic(paths.history, text, sync=True)
        write_atomic(paths.history_page, text)
    except OSError as error:
        logging.error("Can't write %s: %s", error.filename, error.strerror)


def note_failure(paths: Paths, cause: str) -> None:
    """Write that this node's tenure has ended, if it had one, because a run has failed."""
    known = known_by(read_mark(paths.history) or "")
    if known.node and known.node == known.active:
        why, ended = Reason("run_failed", cause), known._replace(active="")
        reason = Reason("gave_up", f"{known.node} gave the role up: {why}", cause=why)
        add_lines(paths, [history_line("role", time.time(), ended, {"reason": reason})])
