"""Keep the record of the jobs' runs up to date while this node has the active role."""

from collections.abc import Iterable, Mapping

from agent.protocol.context import ClusterContext
from agent.protocol.job_schedule import FailedRun, JobSchedule
from agent.protocol.state import ElectionState
from agent.rules.observation import Observation
from agent.service.service_status import JobResult, ServiceState, ServiceStatus, TimerDeadline

MIN_LOST_RUN_WARNING_SECONDS = 10
"""A job may succeed right after a failover. The web hook needs this long to pass the loss on."""


def advance_due_times(
    previous: Mapping[str, int], deadlines: Iterable[TimerDeadline]
) -> dict[str, int]:
    """Return the time at which each timer's job is due, by timer name.

    `deadlines` has what systemd reports now, and `previous` is the last result of this function.
    """
    due_times = {}
    for deadline in deadlines:
        previous_due_at = previous.get(deadline.timer, 0)
        if deadline.due_at is not None:
            due_times[deadline.timer] = deadline.due_at
        # A timer that the agent has stopped reports no time, but is still due unless it has fired.
        elif deadline.is_suspended and previous_due_at > deadline.triggered_at:
            due_times[deadline.timer] = previous_due_at
    return due_times


def advance_job_schedule(schedule: JobSchedule, observation: Observation) -> JobSchedule:
    """Return the record with what systemd has reported about the timers and jobs."""
    service = observation.service
    now = int(observation.wall_seconds)
    running_since = {job: schedule.running_since.get(job, now) for job in service.running_jobs}
    if service.state != ServiceState.RUNNING:
        # A job that ends now may have been stopped with the service, so it stays outstanding.
        return schedule._replace(running_since={**schedule.running_since, **running_since})
    # A unit that has left the service will never succeed.
    awaited = {unit.name for unit in service.managed_units or ()} - {*service.succeeded_jobs}
    lost_runs = {
        unit: run
        for unit, run in schedule.lost_runs.items()
        if unit in awaited or 0 <= now - run.noticed_at < MIN_LOST_RUN_WARNING_SECONDS
    }
    return schedule._replace(
        due_times=advance_due_times(schedule.due_times, service.timer_deadlines),
        running_since=running_since,
        lost_runs=lost_runs,
    )


def drop_ended_failures(schedule: JobSchedule, service: ServiceStatus) -> dict[str, FailedRun]:
    """Return the record's failed runs, without those that the active node's systemd has ended."""
    if service.state != ServiceState.RUNNING:
        return dict(schedule.failed_runs)
    remaining = {}
    for unit, run in schedule.failed_runs.items():
        result = service.job_results.get(unit)
        # Each promotion resets all failed units, and so does `active-passive stop`.
        is_operator_reset = run.term == schedule.term and not service.has_hold
        # `stop` may mask a timer, whose job then only seems to have left the service.
        has_left = result is None and not service.has_hold
        if has_left or result == JobResult.SUCCEEDED:
            continue
        if not (result == JobResult.RESET and is_operator_reset):
            remaining[unit] = run
    return remaining


def advance_failed_runs(
    schedule: JobSchedule, node_name: str, observation: Observation
) -> dict[str, FailedRun]:
    """Return the failed runs, with what systemd has reported about the units of the jobs."""
    service = observation.service
    failed_runs = drop_ended_failures(schedule, service)
    # A run that ends while the service is down stays outstanding, and is reported as interrupted.
    if service.state != ServiceState.RUNNING:
        return failed_runs
    for unit, result in service.job_results.items():
        is_recorded = unit in failed_runs and failed_runs[unit].term == schedule.term
        if result == JobResult.FAILED and not is_recorded:
            failed_runs[unit] = FailedRun(int(observation.wall_seconds), node_name, schedule.term)
    return failed_runs


def track_jobs(
    context: ClusterContext, state: ElectionState, observation: Observation
) -> ClusterContext:
    """Return the context with a current record of the runs, if the record belongs to this node.

    This precedes every decision. Otherwise a handover right after a job ends would make the
    successor report that job as interrupted. `MissedJobsFeature` takes the record over.
    """
    schedule = context.service.job_schedule
    if not state.has_role or schedule.term != state.term:
        return context
    if good_runs := context.service.good_runs:
        observation = observation._replace(service=observation.service.with_good_runs(good_runs))
    failed_runs = advance_failed_runs(schedule, context.node_name, observation)
    advanced = advance_job_schedule(schedule, observation)._replace(failed_runs=failed_runs)
    if advanced == schedule:
        return context
    advanced = advanced._replace(revision=schedule.revision + 1)
    return context._replace(service=context.service._replace(job_schedule=advanced))
