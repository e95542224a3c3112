"""The agent's part in a deploy in place: it gives the order, and judges the trial.

Until the order is closed, the node's saved progress names the old version as the proven one. The
new version is kept only once a majority knows that it has passed. So whichever node is active next
has the same verdict as this one.
"""

from agent.config.installed_secrets import read_setup_checksums
from agent.protocol.context import ClusterContext
from agent.protocol.local_status import VersionStatus
from agent.protocol.rollout import SWITCH_INTERRUPTED, UNPROVEN_VERSION, RolloutState
from agent.protocol.rollout_reason import describe_rollout_reason
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.service.service_status import format_units
from agent.util.clocks import read_raw_clock
from agent.util.files import read_optional_text
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.util.state_file import StateFile
from agent.version.install.description import BASE_NAME
from agent.version.rollout.node_progress import VersionProgress, VersionStage
from agent.version.rollout.progress_text import describe_version_setup
from agent.version.rollout.setup_result import find_setup_problem
from agent.version.switch.order import SwitchOrder, SwitchPhase, Verdict, read_switch_report

FAILOVER_SECONDS = 20.0


def has_same_base(paths: Paths, checksums: str) -> bool:
    """Return whether a version differs from the installed one only in its build."""
    bases = {line for line in checksums.splitlines() if line.endswith(f"  {BASE_NAME}")}
    if not bases:
        return False
    installed = (read_optional_text(paths.setup_checksums) or "").splitlines()
    return not bases.isdisjoint(installed) and not find_setup_problem(paths)


class SwitchDirector:
    """Keeps the order for `setup.py switch`, and tells the election what the switch needs."""

    def __init__(self, paths: Paths) -> None:
        self.paths = paths
        self.saved = StateFile(paths.switch_order, SwitchOrder())
        self.health_problem: Reason | None = None  # The election does not get to see this one.
        self.read_report()

    @property
    def order(self) -> SwitchOrder:
        """Return the last order."""
        return self.saved.value

    def change_order(self, **fields: object) -> None:
        """Save a change of the order. Raises `OSError`."""
        self.saved.commit(self.order._replace(**fields))  # type: ignore[arg-type]

    def read_report(self) -> None:
        """Read the report. Do so before a cycle, which then shows the units as of the report."""
        self.report = read_switch_report(self.paths, self.order)

    def has_had_order(self, state: VersionProgress, term: int) -> bool:
        """Return whether the last order is for the current attempt, and for this role."""
        attempt = state.rollout_step.attempt
        return (self.order.version, self.order.attempt, self.order.term) == (
            state.version,
            attempt,
            term,
        )

    def can_switch(self, state: VersionProgress) -> bool:
        """Return whether this node could get the wanted version in place."""
        if state.stage != VersionStage.ANNOUNCED or self.order.is_open:
            return False
        if self.order.needs_installer and self.order.version == state.version:
            return False
        return has_same_base(self.paths, state.checksums)

    def open_order(self, state: VersionProgress, term: int, stop_seconds: float = 0) -> None:
        """Order a trial in this term, or with the term 0 a proven version. Raises `OSError`."""
        verdict = Verdict.PENDING if term else Verdict.KEEP
        order = SwitchOrder(state.version, state.checksums, state.rollout_step.attempt, term)
        self.saved.commit(order._replace(stop_seconds=stop_seconds, is_open=True, verdict=verdict))
        self.read_report()

    def order_undo(self, problem: str) -> None:
        """Give up the version, unless that has been done. Raises `OSError`."""
        if self.order.verdict != Verdict.UNDO:
            self.change_order(verdict=Verdict.UNDO, problem=problem, undo_at=read_raw_clock())

    @property
    def has_new_version(self) -> bool:
        """Return whether the installed files are those of the order's version."""
        return read_setup_checksums(self.paths, self.order.version) == self.order.checksums

    @property
    def has_touched_service(self) -> bool:
        """Return whether the program may have restarted the units."""
        is_permitted = self.order.term and self.order.permit == self.report.request
        return bool(self.order.is_open and is_permitted)

    @property
    def may_have_changed_files(self) -> bool:
        """Return whether a node with an open order may no longer have its proven version."""
        has_journal = self.paths.switch_journal.exists()
        return self.has_touched_service or has_journal or self.has_new_version

    @property
    def is_restarting(self) -> bool:
        """Return whether units may be starting that have not been seen to serve."""
        is_settled = self.report.phase == SwitchPhase.SERVING and self.order.verdict != Verdict.UNDO
        return self.has_touched_service and not is_settled

    def find_obstacle(self, start_seconds: float) -> str:
        """Return why a failed version takes a failover to repair, or "" if it does not."""
        is_undoing = self.has_touched_service and self.order.verdict == Verdict.UNDO
        if is_undoing and abs(read_raw_clock() - self.order.undo_at) > start_seconds:
            return f"the old version has not come back within {start_seconds:.0f} s"
        return self.report.obstacle

    def has_unreported_failure(self, state: VersionProgress) -> bool:
        """Return whether the version has failed here, and the current step does not say so yet."""
        step = state.current_step
        is_current = step.state == RolloutState.SWITCHING and self.has_had_order(state, step.term)
        return is_current and bool(self.order.problem)

    def update_status(self, status: VersionStatus, state: VersionProgress) -> VersionStatus:
        """Return `status` with what the node reports because of a switch."""
        order = self.order
        status = status._replace(can_switch=self.can_switch(state), is_switching=order.is_open)
        if order.is_open:
            has_passed = order.term and order.verdict in (Verdict.PASSED, Verdict.KEEP)
            if has_passed and not self.report.problem:
                return status._replace(proven_version=order.version)
            if self.may_have_changed_files:
                return status._replace(proven_version=UNPROVEN_VERSION)
        elif self.has_unreported_failure(state):
            # Commands stop waiting at an error, so it is reported only after the undoing.
            return status._replace(application_error=order.problem)
        return status

    def adjust_context(self, context: ClusterContext) -> ClusterContext:
        """Return a context in which an open order costs the role only if that is the repair."""
        # An agent that does not know the journal must not replace this one.
        software = context.software._replace(pending_update=None)
        context = context._replace(software=software, failback_disabled=True)
        problems = context.problems
        self.health_problem = None
        if not self.has_touched_service:
            return context
        if obstacle := self.find_obstacle(context.service.start_seconds):
            reason = Reason("service_failed", f"the service failed: {obstacle}")
            return context._replace(problems=problems._replace(failed_version_reason=reason))
        self.health_problem = problems.unhealthy_reason
        return context._replace(
            application=context.application._replace(
                is_canary=True, excused_units=self.report.units
            ),
            problems=problems._replace(unhealthy_reason=None),
        )

    def judge_trial(self, trial: VersionProgress, result: CycleResult) -> None:
        """Give the verdict on a trial that has been evaluated like a canary's. Raises `OSError`."""
        start_seconds = result.context.service.start_seconds
        service = result.view.observation.service
        last_served_at = max(result.state.phase_since, self.report.since)
        if trial.failure_reason:
            self.order_undo(describe_rollout_reason(trial.failure_reason))
        elif service.failed_units:  # A canary would wait for its restarted check.
            self.order_undo(f"{format_units(service.failed_units)} failed or exited")
        elif trial.is_warmed_up and self.health_problem:
            self.order_undo(self.health_problem.message)
        elif result.view.observation.now_seconds - last_served_at > start_seconds:
            self.order_undo(f"the service has not answered for {start_seconds:.0f} s")
        elif trial.proven_version == trial.version:
            self.change_order(verdict=Verdict.PASSED)

    def permit_restart(self) -> None:
        """Answer the program's request for a restart, if it has made one. Raises `OSError`."""
        report = read_switch_report(self.paths, self.order)
        if report.phase == SwitchPhase.READY:
            self.change_order(permit=report.request)
            self.report = report

    def may_close(self, result: CycleResult) -> bool:
        """Return whether the program has ended, and the election no longer needs its excuse."""
        if self.report.phase != SwitchPhase.ENDED:
            return False
        if result.state.role != RolePhase.SERVING or not self.has_touched_service:
            return True
        if self.find_obstacle(result.context.service.start_seconds):
            # The failover gets its time. If no peer takes over, the usual rules apply afterwards.
            return result.view.observation.now_seconds - self.report.since > FAILOVER_SECONDS
        is_undone = self.order.verdict == Verdict.UNDO
        return not (is_undone and (result.state.node_outage or self.health_problem))

    def close_order(self) -> None:
        """Close an order whose program has ended. Raises `OSError`."""
        problem = self.order.problem or SWITCH_INTERRUPTED
        if self.has_new_version or self.report.needs_installer:
            problem = ""
        needs_installer = self.report.needs_installer
        self.change_order(is_open=False, problem=problem, needs_installer=needs_installer)

    def describe_progress(self) -> Reason:
        """Return the status message of a node with an open order, or an unreported failure."""
        version = self.order.version
        if self.order.problem:
            tense = "is being" if self.order.is_open else "has been"
            message = f"version {version} {tense} undone, because {self.order.problem}"
        elif self.report.job:
            message = f"version {version} waits for the job {self.report.job} to finish"
        elif self.order.term and self.report.phase in (SwitchPhase.SERVING, SwitchPhase.ENDED):
            message = f"version {version} is running in its trial period"
            return Reason("application_on_trial", message, version=version)
        else:
            return describe_version_setup(version, None)
        return Reason("application_set_up", message, version=version)
