"""One look, and the looks of a run, as effects: what to do, not how (docs/protocol.md 4)."""

import logging
from collections.abc import Callable
from dataclasses import replace

from agent import ConfigError
from agent.config.timing import (
    Timing,
    compute_max_marker_age_seconds,
    compute_probe_grace_seconds,
    compute_remaining_run_seconds,
)
from agent.protocol.compat_0_2 import build_legacy_marker_fields
from agent.protocol.context import ClusterContext
from agent.protocol.marker import Markers, parse_marker
from agent.protocol.rank import Tier
from agent.protocol.state import STARTING_OR_SERVING, ElectionState, RolePhase, build_local_marker
from agent.rules.effects import (
    Advertise,
    CycleResult,
    CycleSteps,
    Demote,
    EffectSteps,
    ExtendLease,
    OutgoingMarker,
    OutgoingMarkers,
    PollPeers,
    RenewLease,
    RetryUnits,
    SaveState,
    Sleep,
    StartService,
)
from agent.rules.explain import explain_role
from agent.rules.observation import CycleView, Observation
from agent.rules.ranking import compute_rank
from agent.rules.role import (
    Decision,
    decide_role,
    decide_role_transition,
    record_failure,
    step_down,
)
from agent.rules.update_order import find_peer_with_newer_release
from agent.rules.votes import relinquish_votes
from agent.service.status import ServiceState
from agent.util.clocks import format_utc
from agent.util.reason import Reason, parse_reason

# These reasons have no public code.
PLANNED_STOP_REASON = Reason(None, "it is leaving")
PROBE_NOT_REMOVED_REASON = Reason(None, "probe.html can't be removed: Apache refuses it")
UNFINISHED_CYCLE_REASON = Reason(None, "its last look did not end")


def build_outgoing_markers(
    members: ClusterContext, state: ElectionState, moment: Observation, markers: Markers
) -> OutgoingMarkers:
    """The markers for all peers that answer."""
    defers = state.has_role and state.rank.tier >= Tier.LAST_RESORT_ACTIVE
    defers = defers and any(marker.rank.tier <= Tier.NORMAL for marker in markers.values())
    besides = build_legacy_marker_fields(
        state.rank, state.good_cycles, is_candidate=state.is_candidate, is_yielding=defers
    )
    besides["at"] = format_utc(moment.wall_seconds)
    own = build_local_marker(members, state, moment.now_seconds)._replace(
        node_outage=state.node_outage
    )
    return {
        name: OutgoingMarker(
            own._replace(receiver=name, acked_ms=dict(state.acked_ms[name])), besides
        )
        for name in members.peers
        if name in state.acked_ms
    }


def process_poll_responses(
    members: ClusterContext, state: ElectionState, view: CycleView, moment: Observation
) -> tuple[ElectionState, CycleView]:
    """Take in the answers to a poll. A peer that gave none keeps its last marker of this look."""
    markers, notes, heard = dict(view.markers), dict(view.marker_errors), dict(state.acked_ms)
    service = moment.service.with_start_timeout(members.local.start_timeout_seconds)
    moment = moment._replace(service=service)
    grants = dict(state.grants)
    for name, answer in moment.effect_result.responses.items():
        try:
            markers[name] = marker = parse_marker(members, name, answer)
        except ConfigError as absent:
            markers.pop(name, None)
            if name in notes:  # not the first time: after a pause it may not see this node yet
                grants.pop(name, None)  # it is there, and shows no vote for this node
            notes[name] = str(absent)
            heard.setdefault(name, {})
        else:
            heard[name] = {marker.incarnation_id: marker.request_ms}
            notes.pop(name, None)
    state = record_vm_pauses(members, replace(state, acked_ms=heard, grants=grants), moment)
    now, times = moment.now_seconds, members.timing
    # From the beginning of this look: who has looked just before does so again after its end.
    began = state.cycle_started_at
    known = {  # their senders have heard of this node lately, so no marker is a recorded one
        name: marker
        for name, marker in sorted(markers.items())  # a reason may name the first
        if began - state.get_acked_time(marker)
        <= compute_max_marker_age_seconds(times, marker.promise_seconds)
    }
    answered = view.responding_peers | moment.effect_result.responses.keys()
    slowest_seconds = max(view.max_poll_gap_seconds, now - view.observation.now_seconds)
    view = view._replace(markers=known, responding_peers=answered, marker_errors=notes)
    return state, view._replace(observation=moment, max_poll_gap_seconds=slowest_seconds)


def record_vm_pauses(
    members: ClusterContext, state: ElectionState, moment: Observation
) -> ElectionState:
    """Note for how long this machine stood still: somebody sets its wall clock ahead after that."""
    now, offset = moment.now_seconds, moment.wall_seconds - moment.now_seconds
    # A pause counts for as long as a vote from before it may.
    promises = (promise for _, promise in state.grants.values())
    longest = max([members.timing.promise_seconds, *promises])
    pauses = {at: seconds for at, seconds in state.pauses.items() if now - int(at) / 1000 < longest}
    last = state.wall_offset_seconds
    if last is not None and 0 <= offset - last <= 0.05:
        offset = last  # so small steps of a slewed clock add up; mere drift takes minutes
    elif last is not None and offset > last:
        pauses[str(int(now * 1000))] = offset - last
    return replace(state, wall_offset_seconds=offset, pauses=pauses)


def describe_effect_error(error: OSError) -> str:
    """What could not be done."""
    path = error.filename
    return f"it can't write {path}: {error.strerror}" if path else str(error)


def begin_cycle(
    members: ClusterContext, state: ElectionState, moment: Observation
) -> EffectSteps[tuple[ElectionState, bool]]:
    """Ask with a new stamp, unless there is a probe that should not be, and can't be removed."""
    now, state = moment.now_seconds, record_vm_pauses(members, state, moment)
    # It was killed with votes, or asking for them: this node's fault, not the network's.
    fault = UNFINISHED_CYCLE_REASON if state.is_candidate and not state.cycle_finished else None
    view = CycleView(moment, fault=fault)
    decision = decide_role_transition(
        members, state, view, handover=None
    )  # only a drop is done before it asks
    if decision.should_demote:
        if not (yield Demote(decision.demotion_reason)).effect_result.succeeded:
            return state, False
        state = decision.state
    elif fault and not state.has_role and state.vote and state.vote.candidate == members.node_name:
        # Others may be bound to it. While another node is active, they are not: then it was late.
        state = record_failure(state, fault, now)
    if state.has_role:  # peers with one look a run see already now that it makes way
        state = replace(state, rank=max(state.rank, compute_rank(members, state, view)[0]))
    state = replace(state, request_ms=int(now * 1000), cycle_started_at=now, cycle_finished=False)
    try:
        moment = yield SaveState(state)
        yield Advertise(build_outgoing_markers(members, state, moment, {}))
    except OSError as error:  # tried again after the first poll
        logging.info("%s", describe_effect_error(error))
    return state, True


def apply_decision(
    members: ClusterContext, view: CycleView, decision: Decision
) -> EffectSteps[tuple[ElectionState, Reason | None]]:
    """Save, serve, and only then show it to the peers. Returns the state, and what failed."""
    state, until_seconds = decision.state, decision.serve_until
    try:
        moment = yield SaveState(state)
        if until_seconds is not None:
            # By the clocks as they were at the decision: the machine may have stood still since.
            limit_seconds = (
                until_seconds + view.observation.wall_seconds - view.observation.now_seconds
            )
            limit_seconds += compute_probe_grace_seconds(members.timing, sum(state.pauses.values()))
            is_running = view.observation.service.state == ServiceState.RUNNING
            runs = not members.local.service_units or is_running
            commits = (
                state.role != RolePhase.SERVING and runs
            )  # else it renews, or starts the service
            moment = yield RenewLease(until_seconds, limit_seconds, commits)
            if moment.effect_result.succeeded and (commits or not state.has_role):
                role = RolePhase.SERVING if commits else RolePhase.STARTING
                outage = None if commits else Reason(None, "its service was not there after 0 s")
                active = replace(
                    state, role=role, phase_since=moment.now_seconds, node_outage=outage
                )
                moment = yield SaveState(active)
                state = active
                if not commits:
                    moment = yield StartService(state.term, until_seconds)
        if decision.units_to_retry:
            moment = yield RetryUnits(decision.units_to_retry)
        if decision.stop_deadline is not None:
            moment = yield ExtendLease(decision.stop_deadline)
        yield Advertise(build_outgoing_markers(members, state, moment, view.markers))
    except OSError as error:  # if this node is active, its keeper ends the lease
        trouble = parse_reason(describe_effect_error(error))
        if not state.has_role:
            gone = (yield Demote()).effect_result.succeeded  # it may be there already, or half made
            if gone and until_seconds is not None:
                state = record_failure(
                    relinquish_votes(state), trouble, view.observation.now_seconds
                )
        return state, trouble
    return state, None


def run_cycle(
    members: ClusterContext, state: ElectionState, moment: Observation, until_seconds: float
) -> EffectSteps[CycleResult]:
    """Poll until nothing is left to wait for, or time is up."""
    view, poll = CycleView(moment), PollPeers(frozenset(members.peers))
    state, has_begun = yield from begin_cycle(members, state, moment)
    if not has_begun:
        return CycleResult(
            replace(state, cycle_finished=False), members, view, PROBE_NOT_REMOVED_REASON
        )
    while True:
        moment = yield poll
        poll = PollPeers(
            frozenset(moment.effect_result.responses), is_first_poll=False
        )  # it waits for no peer that was slow
        state, view = process_poll_responses(members, state, view, moment)
        decision = decide_role(members, state, view)
        view = view._replace(had_quorum=view.had_quorum or decision.has_quorum)
        reason = explain_role(members, view, decision)
        # While the probe is there, this node gives up nothing.
        if (
            decision.should_demote
            and not (yield Demote(decision.demotion_reason)).effect_result.succeeded
        ):
            return CycleResult(
                replace(state, cycle_finished=False), members, view, PROBE_NOT_REMOVED_REASON
            )
        state, trouble = yield from apply_decision(members, view, decision)
        view = view._replace(fault=trouble)
        if trouble:
            if trouble.message not in reason.message:
                reason = Reason(None, f"{reason}; {trouble}")
            if not state.has_role and decision.serve_until is not None:  # others may be able
                members = members.with_local_status(unfit_reason=trouble)
        if moment.now_seconds >= until_seconds or (decision.is_settled and not trouble):
            break
        yield Sleep(members.timing.poll_interval_seconds)
    state = yield from finish_cycle(members, state, view, decision.preferred_candidate)
    return CycleResult(state, members, view, reason)


def finish_cycle(
    members: ClusterContext, state: ElectionState, view: CycleView, rival: str | None
) -> EffectSteps[ElectionState]:
    """Note how the look went. A peer that never answered in it loses its marker."""
    well = not view.fault
    serves = state.role in STARTING_OR_SERVING
    if (
        members.local.is_leaving
        and serves
        and (yield Demote(PLANNED_STOP_REASON)).effect_result.succeeded
    ):
        state = step_down(members, state, view.observation.now_seconds)
    is_current = view.had_quorum and not find_peer_with_newer_release(members, view.markers)
    last = replace(
        state,
        acked_ms={
            name: stamps for name, stamps in state.acked_ms.items() if name in view.responding_peers
        },
        cycle_finished=well,
        previous_preferred_candidate=rival,
        good_cycles=state.good_cycles + 1 if view.had_quorum and well else 0,
        outdated_cycles=0 if is_current else state.outdated_cycles + 1,
    )
    try:
        moment = yield SaveState(last)
        if last.acked_ms.keys() != state.acked_ms.keys() or members.local.is_leaving:
            yield Advertise(build_outgoing_markers(members, last, moment, view.markers))
    except OSError as error:  # for the next look, this one did not end
        logging.warning("%s", describe_effect_error(error))
        return state
    return last


# ------------------------------------------------ the looks of a run


def compute_first_cycle_delay(
    times: Timing, state: ElectionState, now: float, wall_seconds: float
) -> float:
    """How long a run waits for its first look: not at all if this moment's has not ended well."""
    into_seconds = wall_seconds % times.look_seconds
    early_seconds = times.look_seconds / 10  # as in `looks`
    is_over = state.cycle_finished and now - state.cycle_started_at < into_seconds + early_seconds
    return times.look_seconds - into_seconds + 0.002 if is_over else 0.0  # not a moment too early


def run_cycles(
    members_now: Callable[[], ClusterContext],
    state: ElectionState,
    start: Observation,
    run_ends: float,
) -> CycleSteps:
    """The looks of a run, each with its outcome, until the run must end or the node has left.

    The first look begins at once, the others at the same moments of the wall clock on every node.
    """
    while True:
        members = members_now()
        times, leaves = members.timing, members.local.is_leaving
        several = times.look_seconds < times.period_seconds
        # A start up to T/10 early is for the coming look: chrony may shorten the pause before it.
        early_seconds = times.look_seconds / 10
        late_seconds = (start.wall_seconds + early_seconds) % times.look_seconds - early_seconds
        next_look = start.now_seconds + times.look_seconds - late_seconds
        look_ends = run_ends
        if leaves:  # until its service has stopped, and another node has the votes
            look_ends = start.now_seconds + 2 * times.look_seconds + times.stop_seconds
        elif several:
            look_ends = min(
                run_ends, next_look - times.request_timeout_seconds - times.poll_interval_seconds
            )
        outcome = yield from run_cycle(members, state, start, max(start.now_seconds, look_ends))
        state, moment = outcome.state, (yield outcome)
        now = moment.now_seconds
        run_ends = min(run_ends, now + compute_remaining_run_seconds(times, moment.wall_seconds))
        if (leaves and not state.has_role) or not several or max(now, next_look) >= run_ends:
            return
        start = yield Sleep(max(0.0, next_look - now) + 0.002)  # not a moment too early
