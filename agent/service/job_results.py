"""Tell from systemd's state how the last runs of the service's jobs have ended."""

from collections.abc import Iterable, Iterator, Mapping

from agent.service.jobs import Jobs
from agent.service.records import read_managed_units
from agent.service.service_status import JobResult, UnclearRun
from agent.service.systemd import (
    ACTIVE_ENTER,
    ACTIVE_EXIT,
    ACTIVE_TARGET,
    INACTIVE_ENTER,
    INACTIVE_EXIT,
    STATE_CHANGE,
    Unit,
    Units,
    sentinel_name,
)
from agent.service.unit_state import UnitState, stop_requested_at
from agent.util.paths import Paths

SIGTERM_EXIT_STATUS = "143"  # generator.sh makes systemd count this as a success.


def list_job_sentinels(paths: Paths) -> tuple[str, ...]:
    """Return the sentinels of the services that may be part of a job, for the active node's query.

    Only its sentinel shows that a oneshot service was stopped, if the service then exits with 0.
    """
    names = [unit.name for unit in read_managed_units(paths) if unit.pulled_in_by]
    return tuple(sentinel_name(name) for name in names if name.endswith(".service"))


def find_job_results(
    jobs: Jobs, units: Units, states: Mapping[str, UnitState], primary: Iterable[str]
) -> dict[str, JobResult]:
    """Return the result of each unit of each job. The service must be running on this node."""
    started_at = find_service_start_time(units, primary)
    results = {
        name: classify_job_result(units[name], units, states[name], started_at)
        for name in sorted(set().union(*jobs.values()))
    }
    for job in [job for job in jobs if results[job] == JobResult.SUCCEEDED]:
        for name in list_idle_job_units(jobs[job], units, results):
            results[name] = JobResult.SUCCEEDED
    return results


def list_idle_job_units(
    job_units: Iterable[str], units: Units, results: Mapping[str, JobResult]
) -> list[str]:
    """Return the units that a good run of their job may have skipped, or stopped as unneeded."""
    return [
        name
        for name in job_units
        if units[name].is_inactive and not units[name].is_transitioning
        if results[name] == JobResult.UNKNOWN or units[name].was_skipped
    ]


def find_unclear_runs(
    jobs: Jobs, units: Units, results: Mapping[str, JobResult], primary: Iterable[str]
) -> Iterator[UnclearRun]:
    """Yield the runs with an unknown result that have ended since the service was started."""
    started_at = find_service_start_time(units, primary)
    for name, result in sorted(results.items()):
        ended_at = units[name].timestamp(INACTIVE_ENTER)
        if result == JobResult.UNKNOWN and ended_at > started_at:
            idle_units = list_idle_job_units(jobs.get(name, ()), units, results)
            counts_for = {name, *units[name].related("TriggeredBy"), *idle_units}
            yield UnclearRun(name, started_at, ended_at, tuple(sorted(counts_for)))


def find_service_start_time(units: Units, primary: Iterable[str]) -> float:
    """Return the monotonic time since which the service has been running on this node."""
    # A job may end before the target is reached, and a timer starts anew after each pause.
    live_units = [units[name] for name in (ACTIVE_TARGET, *primary) if units[name].is_up]
    starts = [unit.timestamp(INACTIVE_EXIT) for unit in live_units]
    return max(min(filter(None, starts), default=0), units[ACTIVE_TARGET].timestamp(ACTIVE_EXIT))


def classify_job_result(
    unit: Unit, units: Units, state: UnitState, service_started_at: float
) -> JobResult:
    """Return how the last run of one unit of a job has ended."""
    if unit.is_failed and unit.is_loaded and state == UnitState.FAILED:
        return JobResult.FAILED
    if unit.is_failed or unit.is_working or unit.is_transitioning:
        return JobResult.UNKNOWN
    # A service with `RemainAfterExit=yes` stays active when it has finished.
    ended_at = unit.timestamp(ACTIVE_ENTER if unit.is_up else INACTIVE_ENTER)
    # `systemctl reset-failed` turns "failed" into "inactive", which shows as a later state change.
    if unit.is_inactive and unit.timestamp(STATE_CHANGE) > ended_at:
        return JobResult.RESET
    if ended_at <= service_started_at or unit.was_skipped or may_have_been_stopped(unit, units):
        return JobResult.UNKNOWN
    return JobResult.SUCCEEDED


def may_have_been_stopped(unit: Unit, units: Units) -> bool:
    """Return whether a stop or SIGTERM may have cut a unit's last run short."""
    has_exited_like_sigterm = not unit.is_up and unit["ExecMainStatus"] == SIGTERM_EXIT_STATUS
    return has_exited_like_sigterm or was_run_stopped(unit, units)


def was_run_stopped(unit: Unit, units: Units) -> bool:
    """Return whether a stop has cut a unit's last run short, which systemd calls a success."""
    if unit.is_up:  # With `RemainAfterExit=yes`, a stop would have made the unit inactive.
        return False
    # A oneshot's sentinel starts only when a run has ended, so it may show an earlier stop's time.
    # A stop after the run's end is harmless, and may come from a dependency that is unneeded now.
    requested_at = stop_requested_at(unit.name, units)
    return requested_at is not None and requested_at <= unit.timestamp(INACTIVE_ENTER)
