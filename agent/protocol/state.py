"""What this node has promised since it booted, and what it keeps for the next run or boot."""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, NamedTuple

from agent.config.timing import MAX_PROMISE_SECONDS, Timing
from agent.protocol.context import ClusterContext
from agent.protocol.marker import Grant, Marker, Term
from agent.protocol.rank import Rank, Tier
from agent.util.clocks import read_raw_clock
from agent.util.files import read_optional_text, write_atomic
from agent.util.json_codec import (
    OPTIONAL_REASON,
    OPTIONAL_TEXT,
    from_json,
    json_array,
    json_fields,
    read_json,
)
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.util.string_enum import StringEnum


class RolePhase(StringEnum):
    """Where a node is in the life cycle of the active role. The values are in `state.json`."""

    PASSIVE = ""
    STARTING = "starting"  # It has the votes and starts its service. There is no probe yet.
    SERVING = "serving"  # It serves the probe.
    STOPPING = (
        "stopping"  # Its probe is gone, and it keeps the votes until its service has stopped.
    )


STARTING_OR_SERVING = (RolePhase.STARTING, RolePhase.SERVING)


@json_array
class Vote(NamedTuple):
    """A promise of this node to a candidate. It binds until `until_seconds`."""

    candidate: Annotated[str, "candidate"]
    incarnation_id: Annotated[str, "epoch"]
    request_ms: Annotated[int, "stamp"]
    expires_at: Annotated[float, "until_seconds"]
    promise_seconds: Annotated[float, "promise_seconds"]  # D when it was given
    term: Annotated[int | None, "term"] = None

    def to_grant(self, now: float) -> Grant | None:
        """The vote as a marker shows it, or None if it no longer binds."""
        if now >= self.expires_at:
            return None
        return Grant(
            candidate=self.candidate,
            incarnation_id=self.incarnation_id,
            request_ms=self.request_ms,
            promise_seconds=self.promise_seconds,
            remaining_seconds=round(self.expires_at - now, 1),
            term=self.term,
        )


@dataclass(frozen=True)
class SafetyState:
    """All that safety depends on, by the clock of `raw_seconds`. votes.py gets nothing else.

    Saved before anything that depends on it is shown, so it survives a crash of the agent. A reboot
    loses all but `kept`, on purpose: the node then waits until its promises are over.
    """

    # a random name for this boot, or for what was promised since the state was lost
    incarnation_id: Annotated[str, "epoch"]
    holdoff_ends_at: Annotated[float, "hold_until_seconds"]
    vote: Annotated[Vote | None, "vote"] = None  # the last one, also when it binds no more
    relinquished_ms: Annotated[int, "released"] = 0  # the newest stamp that it has given up
    # voter -> stamp, its D
    grants: Annotated[Mapping[str, tuple[int, float]], "grants"] = field(default_factory=dict)
    request_ms: Annotated[int, "stamp"] = 0
    # loader.service looks for this and the next field in state.json
    is_candidate: Annotated[bool, "asks"] = False
    # A plain string is a phase that only a newer agent knows.
    role: Annotated[RolePhase | str, "role"] = RolePhase.PASSIVE
    rank: Annotated[Rank, "rank"] = Rank(
        Tier.LAST_RESORT, 0, 0
    )  # with which it asks: any rank is safe
    # of this node's request: it asks, and serves, with it until it gives up
    term: Annotated[int, "term"] = 0
    # the greatest voted for, or served with: on the disk as well
    highest_voted_term: Annotated[Term, "kept"] = Term()
    boot_id: Annotated[str, "boot"] = ""  # by the kernel's word
    # wall clock minus ours, to 0.05 s
    wall_offset_seconds: Annotated[float | None, "wall_offset_seconds"] = None
    # When the wall clock was set ahead lately, and by how much: so long this machine stood still.
    pauses: Annotated[Mapping[str, float], "pauses"] = field(default_factory=dict)

    @property
    def has_role(self) -> bool:
        """Whether this node holds the active role, even if its service is starting or stopping."""
        return bool(self.role)  # `PASSIVE` is the empty string.

    def is_in_vote_holdoff(self, now: float) -> bool:
        """Whether this node may not vote yet."""
        return now < self.holdoff_ends_at

    def sum_pauses_since(self, stamp: int) -> float:
        """How long this machine has stood still since that request, as far as clocks show it."""
        return sum(seconds for at, seconds in self.pauses.items() if int(at) > stamp)


@dataclass(frozen=True)
class ElectionState(SafetyState):
    """The promises, and what decides who should have the role: all of `state.json`.

    The agent of fa09a4c refuses these names: put back in place, it holds its vote.
    """

    # peer -> epoch -> stamp
    acked_ms: Annotated[Mapping[str, Mapping[str, int]], "heard"] = field(default_factory=dict)
    cycle_started_at: Annotated[float, "began_seconds"] = 0.0  # when the last look did
    # when its service began to start or stop, or last ran
    phase_since: Annotated[float, "since_seconds"] = 0.0
    # why clients get nothing from it, or would not if it had the role
    node_outage: Annotated[Reason | None, "outage", OPTIONAL_REASON] = None
    # False while a look is under way, and after one that was killed
    cycle_finished: Annotated[bool, "finished"] = True
    good_cycles: Annotated[int, "good_looks"] = 0  # in a row: they saw a majority, and ended well
    # who comes before it, and asked in the last look
    previous_preferred_candidate: Annotated[str | None, "first", OPTIONAL_TEXT] = None
    # since it held the newest release; it may have missed one while off
    outdated_cycles: Annotated[int, "behind_looks"] = 1000
    failures: Annotated[int, "failures"] = 0  # how often it has failed with the role lately
    last_failed_at: Annotated[float, "failed_seconds"] = 0.0  # when it last did,
    last_fault: Annotated[Reason | None, "trouble", OPTIONAL_REASON] = None  # and why
    last_active_term: Annotated[int, "turn"] = 0  # the term of its last tenure
    # in a row: its service did not get ready in time, and no unit failed
    late_starts: Annotated[int, "late_starts"] = 0
    # the release whose `prefer` has ended the rest of this node
    backoff_reset_generation: Annotated[int, "forgiven"] = 0

    def get_acked_time(self, marker: Marker) -> float:
        """The newest request of this boot that the sender had read, as a moment of our clock."""
        stamp = marker.acked_ms.get(self.incarnation_id)
        return stamp / 1000 if type(stamp) is int and 0 <= stamp < 1e12 else float("-inf")


def build_local_marker(members: ClusterContext, state: SafetyState, now: float) -> Marker:
    """A marker of this node, without its receiver, what was heard of that, and an outage."""
    return Marker(
        sender=members.node_name,
        receiver="",
        incarnation_id=state.incarnation_id,
        request_ms=state.request_ms,
        rank=state.rank,
        is_candidate=state.is_candidate,
        is_active=state.has_role,
        in_vote_holdoff=state.is_in_vote_holdoff(now),
        vote=state.vote and state.vote.to_grant(now),
        relinquished_ms=state.relinquished_ms,
        acked_ms={},
        build=members.local.build,
        generation=members.generation,
        is_proven=members.local.is_proven,
        term=state.term or None,
        highest_voted_term=state.highest_voted_term,
        promise_seconds=members.timing.promise_seconds,
        is_serving=state.role == RolePhase.SERVING,
        patch_level=members.local.patch_level,
        is_patching=members.local.is_patching,
        patch_failed=members.local.patch_failed,
        overdue_tasks=members.local.overdue_tasks,
        outage_alert_sent=members.local.outage_alert_sent,
        enabled_units=members.local.enabled_units,
        proven_version=members.local.proven_version,
        installed_version=members.local.installed_version,
        application_error=members.local.application_error,
        rollout_step=members.local.rollout_step,
        job_due_times=members.local.job_due_times,
    )


def load_promise_duration(paths: Paths) -> float:
    """How long a vote from before the reboot may still bind. If unknown, the longest time."""
    longest = MAX_PROMISE_SECONDS
    try:
        known = float(paths.promise_duration.read_text(encoding="ascii"))
    except FileNotFoundError:
        return 0.0
    except (OSError, ValueError):
        return longest
    return known if 0 < known < longest else longest


def save_promise_duration(paths: Paths, state: ElectionState, times: Timing, now: float) -> None:
    """Write to the disk how long votes bind, before there is one. Raises `OSError`."""
    known, promise = load_promise_duration(paths), times.promise_seconds
    # A shorter time is noted only when no longer promise can be left.
    bound = state.vote is not None and state.vote.expires_at > now + promise
    if known < promise or (known > promise and not bound and not state.is_in_vote_holdoff(now)):
        write_atomic(paths.promise_duration, f"{promise:g}", sync=True)


def load_highest_voted_term(paths: Paths) -> Term:
    """The greatest term that this node has voted for, whatever the boot."""
    found: Term | None = read_json(paths.highest_voted_term, Term)
    return found or Term()


def create_initial_state(
    incarnation_id: str, since_seconds: float, times: Timing, previous_promise_seconds: float = 0
) -> ElectionState:
    """The state of a node that may have promised a vote before that moment: it waits."""
    hold_seconds = max(
        times.promise_seconds, previous_promise_seconds
    )  # `promised`: by the boot before
    return ElectionState(
        incarnation_id=incarnation_id, holdoff_ends_at=since_seconds + hold_seconds
    )


def parse_state(found: Any) -> ElectionState:
    """Raises `KeyError` for a field of a later version, which may be a promise; or `TypeError`."""
    for key in found:
        if key not in json_fields(ElectionState):
            raise KeyError(key)
    state: ElectionState = from_json(ElectionState, found, bounded=False)
    return state


def read_boot_id(paths: Paths) -> str:
    """Return the kernel's random identifier of this boot, or "" if it cannot be read."""
    return (read_optional_text(paths.boot_id) or "").strip()


def load_state(paths: Paths, times: Timing) -> ElectionState:
    """The state of this boot. If there is none, a new one, with which the node waits."""
    boot = read_boot_id(paths)
    with contextlib.suppress(TypeError, KeyError, ValueError):
        state = parse_state(read_json(paths.state))
        if state.boot_id == boot:
            return replace(
                state,
                highest_voted_term=max(state.highest_voted_term, load_highest_voted_term(paths)),
            )
    # It waits from when `bootup` ran. If that is unknown, the state was lost without a reboot, and
    # its promises with it: then it waits from now.
    now, booted = read_raw_clock(), read_json(paths.boot_timestamp)
    since_seconds = booted if type(booted) is float and booted < now else now
    new = create_initial_state(
        os.urandom(8).hex(), since_seconds, times, load_promise_duration(paths)
    )
    return replace(new, boot_id=boot, highest_voted_term=load_highest_voted_term(paths))
