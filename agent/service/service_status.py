"""Define the status of the operator's service, as the election rules see it."""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import NamedTuple, TypedDict

from agent.service.failures import WORKER_ADVICE, describe_crashes
from agent.service.systemd import SERVICE_CHECK_UNIT
from agent.util.node_warning import NodeWarning

MAX_UNITS_IN_MESSAGE = 10


class ServiceState(str, Enum):
    """The combined state of all managed units.

    Compare members with `==` or `in`, never with `is`. The simulator loads several copies of the
    agent into one process, and each copy has its own enum class.
    """

    NO_UNITS = ""
    """No service is configured on this node."""
    UNKNOWN = "unknown"
    """systemd did not answer, or has not been queried since the last stop."""
    STOPPED = "stopped"
    """Neither `active.target` nor any managed unit is up."""
    TRANSITIONING = "changing"
    """Units are starting or stopping, and the service cannot be relied on yet."""
    RUNNING = "running"
    """The service is up. Some units may have failed, or an operator may have stopped them."""
    FAILED = "failed"
    """A unit has failed, and no other unit serves clients."""
    STOPPING = "stopping"
    """`stop-active.service` is stopping the service."""


INACTIVE_STATES = (ServiceState.NO_UNITS, ServiceState.STOPPED)
"""The states in which no managed unit can be running."""


class JobResult(str, Enum):
    """How the last run of one unit of a job has ended, as far as this node's systemd knows."""

    FAILED = "failed"
    SUCCEEDED = "succeeded"
    """The run has ended without a fault since the service was started on this node."""
    RESET = "reset"
    """If systemd had recorded a failure, an operator or the cluster has reset it."""
    UNKNOWN = "unknown"
    """The unit is running, may have been stopped or skipped, or has not run since that start."""


class UnclearRun(NamedTuple):
    """A run that has ended, but whose result only the journal has. Both times are monotonic."""

    unit: str
    service_started_at: float
    ended_at: float
    counts_for: tuple[str, ...]
    """The units whose warnings a success ends: the unit, its triggers, and its job's idle units."""


class UnsteadyUnit(NamedTuple):
    """An optional unit that has failed or been restarted lately. Both times are monotonic."""

    name: str
    service_started_at: float
    excused_until: float
    """If its errors end before this time, it has only waited for another unit."""


class ManagedUnit(NamedTuple):
    """A unit that belongs to the service."""

    name: str
    pulled_in_by: str | None
    """The managed unit through which this one belongs to the service; None for a primary unit."""

    def to_line(self) -> str:
        """Return the unit's line in `/etc/bootstrap/service`, which shell scripts also parse."""
        return f"{self.name} {self.pulled_in_by}" if self.pulled_in_by else self.name


class TimerDeadline(NamedTuple):
    """The time at which the next unfinished run of a timer is due. All times are Unix times."""

    timer: str
    due_at: int | None
    """None if the timer has no further run, or if the time is unknown."""
    jobs: tuple[str, ...] = ()
    """The job that the timer starts. A timer may also start something else, such as a target."""
    runs_after: int = 0
    """This node's timer runs the job for any later due time. It is 0 if the start is unknown."""
    triggered_at: int = 0
    is_suspended: bool = False
    """The timer is down for a handover, a demotion or a shutdown. Its runs are still due."""
    has_fired: bool = False
    """`triggered_at` is the time of a run, and not that of the promotion."""


class ServiceReasonFields(TypedDict):
    """The fields that the service contributes to a reason. Each is empty if it does not apply."""

    unit: str
    disk: str


@dataclass(frozen=True)
class ServiceStatus:
    """A snapshot of the service. It is never stored or sent, so its fields can be renamed."""

    state: ServiceState = ServiceState.NO_UNITS

    failed_units: tuple[str, ...] = ()
    """Units that have failed, apart from auxiliary ones. This includes `unstarted_units`."""
    transitioning_units: tuple[str, ...] = ()
    """Units that are still starting or stopping."""
    stopped_units: tuple[str, ...] = ()
    """Units that an operator or a package update stopped, and primary units that exited.

    They hold the role on this node. Timers and path units count only if the service has no server.
    """
    stopped_triggers: tuple[str, ...] = ()
    """Timers and path units that an operator stopped, if the service has a server."""
    updating_units: tuple[str, ...] = ()
    """Units that a package update has stopped, including auxiliary ones."""
    has_unfinished_update: bool = False
    """Whether that update may yet start them. Otherwise the agent has to."""
    unstarted_units: tuple[str, ...] = ()
    """Units that count as failed because a `Condition=` was false or their start timed out.

    systemd does not mark these as failed, so the caller has to remember the failure itself.
    """
    stalled_seconds: float = 0
    """How long the starting units have made no progress while other units serve clients."""
    check_wait_seconds: float = 0
    """How long the `check` of a `[service]` has been waiting for its first success."""
    daemon_seconds: float = math.inf
    """How long the oldest remaining daemon has run. It is infinite if none remains."""
    awaits_check_result: bool = False
    """A unit has failed soon after its start, and the `check` has had no time to notice."""
    full_disk: str | None = None
    """The mount point of a full disk. It is only checked while a unit is failed or in transit."""
    crash_counts: Mapping[str, int] = field(default_factory=dict, hash=False)
    """How often each unit has exited that systemd is restarting. Only messages use this."""
    check_failure: str = ""
    """Why the `check` has failed or has not passed yet, if known. Only messages use this."""
    may_have_worker: bool = False
    """Whether a failed or restarting unit may be exiting on purpose. Only messages use this."""

    running_jobs: tuple[str, ...] = ()
    """The jobs that have not ended, each named by the service that its trigger activates."""
    succeeded_jobs: tuple[str, ...] = ()
    """The jobs whose last run has succeeded since the promotion, and the triggers of these jobs."""
    job_results: Mapping[str, JobResult] = field(default_factory=dict, hash=False)
    """The result of each unit that is part of a job."""
    unclear_runs: tuple[UnclearRun, ...] = ()
    """The last finished run of each of those units whose result is unknown."""
    armed_triggers: tuple[str, ...] = ()
    """Timers and path units that can start a job, and that can be paused."""
    paused_triggers: tuple[str, ...] = ()
    """Timers and path units that the agent has paused and not resumed."""
    restarted_units: tuple[str, ...] = ()
    """Units that systemd has restarted (`Restart=`) since the agent started them."""
    restart_count: int = 0
    """The total number of those restarts."""
    unsteady_units: tuple[UnsteadyUnit, ...] = ()
    """The optional units that may be crashing. Only the journal knows how their runs have ended."""
    warnings: tuple[NodeWarning, ...] = ()
    """Problems that the operator should see, but that do not cause a failover."""

    managed_units: tuple[ManagedUnit, ...] | None = None
    """The units to record on disk, sorted by name; None if systemd has not reported them."""
    may_have_new_units: bool = False
    """One of them is new and has no start guard, or an installation may have added more since."""
    manually_stopped_units: tuple[str, ...] = ()
    """Units that an operator stopped and has not started since."""
    has_hold: bool = False
    """Whether `active-passive stop` keeps the service from starting on this node."""
    unrecorded_stops: tuple[str, ...] = ()
    """Those of these units that the node's record lacked when systemd answered."""
    eager_job_units: tuple[str, ...] = ()
    """Units of jobs that would start on promotion, because a calendar timer pulls them in."""
    queued_held_starts: tuple[str, ...] = ()
    """The IDs of the start requests that are queued for those units and for stopped ones."""
    extra_start_units: tuple[str, ...] = ()
    """Units to name in `systemctl start` next to `active.target`, which does not pull them in."""
    early_sentinels: tuple[str, ...] = ()
    """The sentinels that may start although their units are still starting."""
    timer_deadlines: tuple[TimerDeadline, ...] = ()
    awaits_first_answer: bool = False
    """Whether the state is unknown only because a pass of the main loop has just begun."""
    timed_out_at: float | None = None
    """When a query has last timed out, on the raw monotonic clock."""

    @property
    def managed_unit_names(self) -> tuple[str, ...]:
        """The names of the units that make up the service, if systemd has reported them."""
        return tuple(unit.name for unit in self.managed_units or ())

    @property
    def unavailable_units(self) -> tuple[str, ...]:
        """The most serious non-empty group of units: failed, then transitioning, then stopped."""
        return self.failed_units or self.transitioning_units or self.stopped_units

    @property
    def reason_fields(self) -> ServiceReasonFields:
        """The `unit` and `disk` fields of a reason code. docs/codes.md documents both."""
        return {"unit": next(iter(self.unavailable_units), ""), "disk": self.full_disk or ""}

    @property
    def message_suffix(self) -> str:
        """The ending for a message: which units are unavailable, how they fail, and a full disk."""
        suffix = ""
        if self.unavailable_units:
            suffix += f": {format_units(self.unavailable_units)}"
        for detail in self.list_failure_details():
            suffix += f"; {detail}"
        if self.full_disk:
            suffix += f"; the disk at {self.full_disk} is full"
        return suffix

    def list_failure_details(self) -> list[str]:
        """Return clauses about the unit with the most exits and the check, and any advice."""
        details = []
        if self.crash_counts:
            unit = max(self.crash_counts, key=self.crash_counts.__getitem__)
            details.append(describe_crashes(unit, self.crash_counts[unit]))
        if self.check_failure:
            details.append(self.check_failure)
        if self.may_have_worker:
            details.append(WORKER_ADVICE)
        return details

    def select_stops_to_record(self, recorded: Collection[str], *, has_role: bool) -> list[str]:
        """Return the units to record as stopped, given those that are in the record now.

        A unit that has left the record since this snapshot has been started. Every unit is stopped
        on a passive node, so the record can only shrink there.
        """
        new_stops = self.unrecorded_stops if has_role else ()
        return [name for name in self.manually_stopped_units if name in (*recorded, *new_stops)]

    @property
    def is_check_pending(self) -> bool:
        """Whether the service check has yet to pass after a restart, with no unit stopped.

        Other servers may be running, but nothing shows that they are of any use to clients.
        """
        return SERVICE_CHECK_UNIT in self.transitioning_units and not self.stopped_units

    def with_good_runs(self, unit_names: Collection[str]) -> "ServiceStatus":
        """Return a status in which these units have succeeded, unless systemd knows better."""
        results = dict(self.job_results)
        for name in unit_names:
            if results.get(name) == JobResult.UNKNOWN:
                results[name] = JobResult.SUCCEEDED
        succeeded_jobs = tuple(sorted({*self.succeeded_jobs, *unit_names}))
        return replace(self, job_results=results, succeeded_jobs=succeeded_jobs)

    def with_start_timeout(self, timeout_seconds: float) -> "ServiceStatus":
        """Return a status in which units that have stalled for too long count as failed.

        systemd's own start timeout is turned off for the service's main units. The agent enforces
        the operator's setting `start_seconds` instead, which is passed as `timeout_seconds`.
        """
        if self.stalled_seconds <= timeout_seconds:
            return self
        return replace(
            self,
            state=ServiceState.FAILED if self.is_check_pending else ServiceState.RUNNING,
            failed_units=self.failed_units + self.transitioning_units,
            transitioning_units=(),
            unstarted_units=self.transitioning_units,
        )


def format_units(names: tuple[str, ...]) -> str:
    """Join unit names for use in a message. A long list is cut, because markers carry messages."""
    text = ", ".join(names[:MAX_UNITS_IN_MESSAGE])
    if len(names) > MAX_UNITS_IN_MESSAGE:
        text += f" and {len(names) - MAX_UNITS_IN_MESSAGE} more"
    return text
