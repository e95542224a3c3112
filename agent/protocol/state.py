"""The election state of this node: its votes, its role, and what it remembers of past cycles."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from agent.config.timing import Timing
from agent.protocol.context import ClusterContext
from agent.protocol.marker import Grant, Marker, Term
from agent.protocol.rank import Rank, Tier
from agent.util.json_codec import (
    EMBEDDED,
    OMIT_IF_DEFAULT,
    OPTIONAL_REASON,
    OPTIONAL_TEXT,
    json_array,
)
from agent.util.reason import Reason
from agent.util.string_enum import StringEnum


class RolePhase(StringEnum):
    """Where a node is in the life cycle of the active role. The values are in `state.json`."""

    PASSIVE = ""
    STARTING = "starting"  # It has the votes and starts its service. There is no probe yet.
    SERVING = "serving"  # It serves the probe.
    STOPPING = "stopping"  # Its probe is gone. It keeps the votes until its service has stopped.


STARTING_OR_SERVING = (RolePhase.STARTING, RolePhase.SERVING)


@json_array
class Vote(NamedTuple):
    """A promise by this node to vote for no other candidate until `expires_at`."""

    candidate: Annotated[str, "candidate"]
    incarnation_id: Annotated[str, "epoch"]
    request_ms: Annotated[int, "stamp"]
    expires_at: Annotated[float, "until_seconds"]
    promise_seconds: Annotated[float, "promise_seconds"]  # The setting at the time of the vote.
    term: Annotated[int | None, "term"] = None

    def to_grant(self, now: float) -> Grant | None:
        """Return this vote in the form in which peers are shown it, or None if it has expired."""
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


@json_array
class ReceivedVote(NamedTuple):
    """A vote that this node has received as a candidate."""

    request_ms: Annotated[int, "stamp"]  # The time of the request that the vote answers.
    promise_seconds: Annotated[float, "promise_seconds"]  # For how long the voter has promised it.


class Backoff(NamedTuple):
    """The failures of this node in the active role, after which it ranks last for a while."""

    failures: Annotated[int, "failures"] = 0  # The number of recent failures.
    last_failed_at: Annotated[float, "failed_seconds"] = 0.0
    last_fault: Annotated[Reason | None, "trouble", OPTIONAL_REASON] = None
    # The term in which it was last active. Nodes that rank last take turns in this order.
    last_active_term: Annotated[int, "turn"] = 0
    # Consecutive starts in which the service did not get ready in time.
    late_starts: Annotated[int, "late_starts"] = 0
    # The release in which being preferred last ended this node's backoff.
    reset_generation: Annotated[int, "forgiven"] = 0
    # This node serves, but its start succeeded only after the start timeout had grown.
    needed_longer_start: Annotated[bool, "longer_start", OMIT_IF_DEFAULT] = False
    # How often the limit for this node's next start is doubled. See start_limit.py.
    start_doublings: Annotated[int, "doublings", OMIT_IF_DEFAULT] = 0
    # A unit has failed during a start on this node, which has not served since.
    has_failed_start: Annotated[bool, "failed_start", OMIT_IF_DEFAULT] = False
    # Such a start has ended a turn of this node, and no node has served since.
    has_given_way: Annotated[bool, "gave_way", OMIT_IF_DEFAULT] = False


class JobWait(NamedTuple):
    """A planned handover's wait for jobs. Times are of the node's monotonic clock."""

    started_at: Annotated[float, "since_seconds"]
    needed_at: Annotated[float, "needed_seconds"]  # The last time at which a successor was ready.
    # The running jobs that the handover waits for.
    jobs: Annotated[tuple[str, ...], "jobs"] = ()
    # Whether the handover need not wait for timers and path units to be paused.
    is_closed: Annotated[bool, "closed"] = False
    # Whether nothing but the order of the nodes calls for the handover.
    is_failback: Annotated[bool, "failback", OMIT_IF_DEFAULT] = False
    # The timers that a failback waits for, because they are about to be due.
    due_timers: Annotated[tuple[str, ...], "due", OMIT_IF_DEFAULT] = ()

    @property
    def delays_handover(self) -> bool:
        """Return whether a handover could cost a job now."""
        return bool(self.jobs or self.due_timers) or not self.is_closed

    @property
    def pauses_triggers(self) -> bool:
        """Return whether the timers and path units must be paused now."""
        return not (self.is_failback and (self.jobs or self.due_timers))


@dataclass(frozen=True)
class SafetyState:
    """The part of the election state that safety depends on. Times are on the raw clock.

    It is saved before anything that depends on it is advertised, so it survives a crash of the
    agent. A reboot deliberately erases all but `highest_voted_term`, and the node then does not
    vote until any earlier promise has expired. The rules in votes.py see only these fields.
    """

    # This node as a voter.
    # A random ID, which is chosen anew after a reboot or when the state is lost.
    incarnation_id: Annotated[str, "epoch"]
    holdoff_ends_at: Annotated[float, "hold_until_seconds"]  # It does not vote before this time.
    vote: Annotated[Vote | None, "vote"] = None  # Its last vote, even if that has expired.

    # This node as a candidate.
    relinquished_ms: Annotated[int, "released"] = 0  # The newest request that it has given up.
    # The votes received, by the name of the voter.
    grants: Annotated[Mapping[str, ReceivedVote], "grants"] = field(default_factory=dict)
    request_ms: Annotated[int, "stamp"] = 0  # The time of its current vote request.
    # loader.service reads this field and the next one.
    is_candidate: Annotated[bool, "asks"] = False
    # A plain string is a phase that only a newer agent knows.
    role: Annotated[RolePhase | str, "role"] = RolePhase.PASSIVE
    rank: Annotated[Rank, "rank"] = Rank(Tier.LAST_RESORT, 0, 0)  # Any value is safe.

    # Terms.
    term: Annotated[int, "term"] = 0  # It asks and serves in this term until it relinquishes it.
    # The highest term in which it has voted or served. This is also stored on disk.
    highest_voted_term: Annotated[Term, "kept"] = Term()

    # Detection of reboots and VM pauses.
    boot_id: Annotated[str, "boot"] = ""  # The kernel's ID of the boot that this state is from.
    # The wall clock minus the raw clock, to within 0.05 s.
    wall_offset_seconds: Annotated[float | None, "wall_offset_seconds"] = None
    # The length of each recent VM pause, by the time in milliseconds at which it was detected.
    pauses: Annotated[Mapping[str, float], "pauses"] = field(default_factory=dict)

    @property
    def has_role(self) -> bool:
        """Return whether this node has the active role, even if it is starting or stopping."""
        return bool(self.role)  # `PASSIVE` is the empty string.

    def is_in_vote_holdoff(self, now: float) -> bool:
        """Return whether this node must not vote yet, because a forgotten promise may bind it."""
        return now < self.holdoff_ends_at

    def sum_pauses_since(self, request_ms: int) -> float:
        """Return the total length in seconds of the VM pauses detected after `request_ms`."""
        return sum(
            seconds for detected_ms, seconds in self.pauses.items() if int(detected_ms) > request_ms
        )


@dataclass(frozen=True)
class ElectionState(SafetyState):
    """The content of `state.json`: the safety state, plus what decides who should be active."""

    # The current or last cycle.
    # The newest request read from each peer, by peer name and incarnation ID.
    acked_ms: Annotated[Mapping[str, Mapping[str, int]], "heard"] = field(default_factory=dict)
    cycle_started_at: Annotated[float, "began_seconds"] = 0.0
    # When the service began to start or stop, or was last seen serving.
    phase_since: Annotated[float, "since_seconds"] = 0.0
    # Why this node does not serve clients, or could not if it were active.
    node_outage: Annotated[Reason | None, "outage", OPTIONAL_REASON] = None
    # This is False during a cycle, and after one that failed or was killed.
    cycle_finished: Annotated[bool, "finished"] = True

    # Earlier cycles.
    good_cycles: Annotated[int, "good_looks"] = 0  # Consecutive cycles with quorum and no error.
    # The candidate that outranked this node in the last cycle.
    previous_preferred_candidate: Annotated[str | None, "first", OPTIONAL_TEXT] = None
    # Cycles since this node was known to have the newest release. The count starts high, because
    # the node may have missed a release while it was off.
    outdated_cycles: Annotated[int, "behind_looks"] = 1000
    # Since when this node has been waiting for a better peer to ask for votes.
    yielding_since: Annotated[float | None, "yields", OMIT_IF_DEFAULT] = None

    backoff: Annotated[Backoff, EMBEDDED] = field(default_factory=Backoff)
    job_wait: Annotated[JobWait | None, "job_wait", OMIT_IF_DEFAULT] = None

    def get_acked_time(self, marker: Marker) -> float:
        """Return the time of our newest vote request that a peer's heartbeat echoes, or -inf."""
        request_ms = marker.acked_ms.get(self.incarnation_id)
        # The value comes from the network, so its type and range are checked.
        if type(request_ms) is int and 0 <= request_ms < 1e12:
            return request_ms / 1000
        return float("-inf")


def build_local_marker(context: ClusterContext, state: SafetyState, now: float) -> Marker:
    """Build the part of this node's marker (heartbeat) that is the same for all peers.

    `build_outgoing_markers` fills in `receiver`, `acked_ms` and `node_outage`.
    """
    schedule = context.service.job_schedule
    return Marker(
        sender=context.node_name,
        receiver="",
        incarnation_id=state.incarnation_id,
        request_ms=state.request_ms,
        rank=state.rank,
        is_candidate=state.is_candidate,
        is_active=state.has_role,
        in_vote_holdoff=state.is_in_vote_holdoff(now),
        vote=state.vote.to_grant(now) if state.vote else None,
        relinquished_ms=state.relinquished_ms,
        acked_ms={},
        build=context.software.build,
        generation=context.generation,
        is_proven=context.software.is_proven,
        term=state.term or None,
        highest_voted_term=state.highest_voted_term,
        promise_seconds=context.timing.promise_seconds,
        is_serving=state.role == RolePhase.SERVING,
        patch_level=context.software.patch_level,
        is_patching=context.software.is_patching,
        patch_failed=context.software.patch_failed,
        overdue_tasks=context.alerts.overdue_tasks,
        outage_alert_sent=context.alerts.outage_alert_sent,
        last_notification=context.alerts.last_notification,
        enabled_units=context.service.enabled_units,
        proven_version=context.application.proven_version,
        installed_version=context.application.installed_version,
        application_error=context.application.application_error,
        rollout_step=context.application.rollout_step,
        known_crashes=context.application.known_crashes,
        job_due_times=schedule.due_times,
        job_schedule=schedule._replace(due_times={}) if schedule.term else None,
        service_ports=context.service.ports,
    )


def create_initial_state(
    incarnation_id: str, since_seconds: float, timing: Timing, previous_promise_seconds: float = 0
) -> ElectionState:
    """Return a new election state, in which the node does not vote until old promises expire.

    Such a promise may have been made until `since_seconds`, and with the previous boot's duration.
    """
    hold_seconds = max(timing.promise_seconds, previous_promise_seconds)
    return ElectionState(
        incarnation_id=incarnation_id, holdoff_ends_at=since_seconds + hold_seconds
    )
