"""Follow the jobs of agents up to 0.9.0, whose markers have only the due times of timers."""

from collections.abc import Iterable

from agent.protocol.job_schedule import JobSchedule
from agent.protocol.marker import Marker


def merge_due_times_of_0_9(
    schedule: JobSchedule, markers: Iterable[Marker], now: float
) -> JobSchedule:
    """Return the record of the runs with what such agents report."""
    for marker in markers:
        if marker.job_schedule:
            continue
        if marker.is_active and marker.is_serving:
            lost_runs = {
                unit: run for unit, run in schedule.lost_runs.items() if now < run.warn_until
            }
            return JobSchedule(
                marker.term or 0, due_times=marker.job_due_times, lost_runs=lost_runs
            )
        # A node that has just handed over may have finished a run, which makes its time the later.
        due_times = dict(schedule.due_times)
        for timer, due_at in marker.job_due_times.items():
            due_times[timer] = max(due_at, due_times.get(timer, 0))
        schedule = schedule._replace(due_times=due_times)
    return schedule
