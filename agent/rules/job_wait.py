"""Decide how long a planned handover waits for jobs.

No node would start an interrupted job again. So the active node pauses its timers and path units,
and hands over once systemd shows that they are paused and that no job runs. A requested move pauses
them at once, and waits for a limited time. A failback is never urgent, so it leaves them running
until no job runs or is about to be due.
"""

from agent.config.timing import MAX_JOB_WAIT_SECONDS, Timing
from agent.protocol.context import ClusterContext
from agent.protocol.rank import Tier
from agent.protocol.state import ElectionState, JobWait, RolePhase
from agent.rules.job_tracking import advance_due_times
from agent.rules.observation import CycleView, Observation
from agent.rules.ranking import is_handover_urgent, is_vm_interruption_due
from agent.service.service_status import ServiceState, TimerDeadline

JOB_WAIT_GRACE_SECONDS = 30.0
"""A wait outlasts its successor by this time, so that a brief absence does not restart it."""

TIMER_HANDOVER_SECONDS = 20.0
"""Besides the stop, a handover may take this long until the successor's timers run."""

FREQUENT_TIMER_SECONDS = 600.0
"""A timer is frequent if its next run is due within this time after its last one."""


def update_job_wait(
    context: ClusterContext,
    state: ElectionState,
    view: CycleView,
    *,
    successor: str | None,
    has_outage: bool,
) -> JobWait | None:
    """Return the state of a handover's wait for jobs, or None if there is no wait.

    `successor` is a better-ranked node that is requesting votes. `has_outage` means that this node
    does not fully serve its clients.
    """
    if state.role != RolePhase.SERVING:
        return None
    now = view.observation.now_seconds
    wait = state.job_wait
    if successor:
        # Any request or fault puts one of the two nodes in another tier.
        is_failback = state.rank.tier == view.markers[successor].rank.tier == Tier.NORMAL
        wait = wait or JobWait(started_at=now, needed_at=now)
        # A request gets its full time, however long a failback has waited before it.
        started_at = wait.started_at if wait.is_failback == is_failback else now
        wait = wait._replace(started_at=started_at, needed_at=now, is_failback=is_failback)
    elif wait is None or now - wait.needed_at >= JOB_WAIT_GRACE_SECONDS:
        return None

    # A node that must stop does so without a successor, so the wait may still be a failback's.
    if wait.is_failback and not is_handover_urgent(context, view.observation.service):
        wait = update_failback_wait(context, wait, view.observation)
    else:
        wait = update_requested_wait(context, wait, view.observation, has_outage=has_outage)
    return wait if state.job_wait or wait.delays_handover else None


def update_failback_wait(
    context: ClusterContext, wait: JobWait, observation: Observation
) -> JobWait:
    """Return a failback's wait, with the jobs that run or would be due during the handover."""
    service = observation.service
    if service.state == ServiceState.UNKNOWN:
        return wait._replace(is_closed=False)
    due_times = advance_due_times(context.service.job_schedule.due_times, service.timer_deadlines)
    now = observation.wall_seconds
    due_timers = tuple(
        deadline.timer
        for deadline in service.timer_deadlines
        if (due_at := due_times.get(deadline.timer)) is not None
        and due_at < now + compute_gap_seconds(context.timing, deadline, due_at)
    )
    return wait._replace(
        jobs=service.running_jobs, due_timers=due_timers, is_closed=not service.armed_triggers
    )


def compute_gap_seconds(timing: Timing, deadline: TimerDeadline, due_at: int) -> float:
    """Return how long before a timer's next run a failback must begin.

    The longest stop may never fit between two runs of a frequent timer. A failback then counts on
    a shorter stop, because it would otherwise wait for ever.
    """
    if deadline.has_fired and due_at - deadline.triggered_at <= FREQUENT_TIMER_SECONDS:
        return timing.stop_seconds + TIMER_HANDOVER_SECONDS
    return timing.planned_stop_seconds + TIMER_HANDOVER_SECONDS


def update_requested_wait(
    context: ClusterContext, wait: JobWait, observation: Observation, *, has_outage: bool
) -> JobWait:
    """Return the wait of any other move, with the jobs that run unless the move is urgent."""
    service = observation.service
    has_timed_out = observation.now_seconds - wait.started_at >= MAX_JOB_WAIT_SECONDS
    if (
        has_outage
        or is_vm_interruption_due(context)
        or has_timed_out
        or is_handover_urgent(context, service)
    ):
        return wait._replace(jobs=(), due_timers=(), is_closed=True)
    jobs = wait.jobs if service.state == ServiceState.UNKNOWN else service.running_jobs
    return wait._replace(jobs=jobs, due_timers=(), is_closed=not service.armed_triggers)
