"""Warn about a job that has failed on any node, until the job has next succeeded.

systemd knows a failure only on the node that ran the job, and each promotion resets it there. So
the failure travels in the record of the runs, which `MissedJobsFeature` passes from node to node.
While that record has a failed or lost run, the journal is asked about the job's later runs.
"""

import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from agent.protocol.context import ClusterContext
from agent.protocol.job_schedule import FailedRun, JobSchedule
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.rules.job_tracking import drop_ended_failures
from agent.runtime.feature import Feature
from agent.service.diagnostics import describe_auxiliary_failure
from agent.service.job_journal import find_good_runs
from agent.service.query import refresh_service_status
from agent.service.records import known_units
from agent.service.service_status import ServiceState, ServiceStatus, UnclearRun
from agent.util.background import BackgroundWorker
from agent.util.clocks import format_utc
from agent.util.json_codec import read_json
from agent.util.node_warning import NodeWarning

UNUSED_GOOD_RUNS: dict[tuple[str, int], frozenset[str]] = {}
"""The journal's answers, by node and term. One may come after the pass that has asked for it."""


def describe_failed_runs(
    failed_runs: Mapping[str, FailedRun], service: ServiceStatus
) -> Iterator[NodeWarning]:
    """Yield a warning for each failed run that the service's own warnings lack."""
    if service.state == ServiceState.NO_UNITS:
        return
    reported_units = {warning.unit for warning in service.warnings if warning.code == "unit_failed"}
    for unit, run in failed_runs.items():
        if unit in reported_units:
            continue
        command = f"active-passive shell {run.node} -- journalctl -n 50 -u {shlex.quote(unit)}"
        remedy = (
            f"it failed on {run.node} at {format_utc(run.at)}, and only a successful run ends this"
            f" warning. To see why it failed, run `{command}`"
        )
        yield describe_auxiliary_failure(unit)._replace(remedy=remedy, node=run.node)


def list_runs_to_look_up(schedule: JobSchedule, service: ServiceStatus) -> list[UnclearRun]:
    """Return the unclear runs that would end a warning if they have succeeded."""
    reported_units = {*schedule.failed_runs, *schedule.lost_runs}
    return [run for run in service.unclear_runs if reported_units.intersection(run.counts_for)]


class FailedJobsFeature(Feature):
    """Reports the failed and the good runs that the active node's systemd does not show."""

    def start_run(self) -> None:
        """Prepare to ask the journal. Each pass asks anew, because the journal may lag behind."""
        self.journal_reader: BackgroundWorker[None] = self.create_worker()
        self.looked_up_runs: list[UnclearRun] = []

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Add the good runs that the journal has shown since the last cycle."""
        key = (context.node_name, context.service.job_schedule.term)
        good_runs = UNUSED_GOOD_RUNS.pop(key, frozenset())
        return context._replace(service=context.service._replace(good_runs=good_runs))

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Ask the journal in the background if a job with a warning has ended another run."""
        self.journal_reader.result(0)
        schedule = result.context.service.job_schedule
        owns_schedule = result.state.has_role and schedule.term == result.state.term
        if not owns_schedule or self.journal_reader.is_pending:
            return {}
        runs = list_runs_to_look_up(schedule, result.view.observation.service)
        if runs and runs != self.looked_up_runs:
            self.looked_up_runs = runs
            key = (result.context.node_name, schedule.term)
            self.journal_reader.submit(
                lambda _: UNUSED_GOOD_RUNS.update({key: find_good_runs(runs)})
            )
        return {}

    def list_warnings(self, result: CycleResult) -> Iterator[NodeWarning]:
        """Yield the active node's warnings about failed runs."""
        if result.state.has_role:
            failed_runs = result.context.service.job_schedule.failed_runs
            yield from describe_failed_runs(failed_runs, result.view.observation.service)

    def find_problems(self) -> Iterator[NodeWarning]:
        """Yield the same warnings, except for jobs that have succeeded since the last cycle."""
        schedule = read_json(self.paths.schedule_state, JobSchedule) or JobSchedule()
        if self.node.role == RolePhase.SERVING and schedule.failed_runs:
            service = refresh_service_status(self.paths, known_units(self.paths))
            good_runs = find_good_runs(list_runs_to_look_up(schedule, service))
            service = service.with_good_runs(good_runs)
            yield from describe_failed_runs(drop_ended_failures(schedule, service), service)
