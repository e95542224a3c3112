"""The agent's part in a deploy in place: it gives the order, and judges the trial.

Until the order is closed, the node's saved progress names the old version as the proven one. The
new version is kept only once a majority knows that it has passed. So whichever node is active next
has the same verdict as this one.
"""

from agent.config.installed_secrets import read_setup_checksums
from agent.config.release import PublishedVersion
from agent.protocol.context import ClusterContext
from agent.protocol.local_status import VersionStatus
from agent.protocol.rollout import SWITCH_INTERRUPTED, UNPROVEN_VERSION, RolloutState
from agent.protocol.rollout_reason import describe_rollout_reason
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.rules.version_rollout import find_newest_rollout_step, is_step_committed
from agent.runtime.start_watch import (
    complete_start_watch,
    find_escape,
    find_running_suspect,
    reopen_start_watch,
)
from agent.service.service_status import format_units
from agent.util.clocks import read_raw_clock
from agent.util.files import read_optional_text
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.util.state_file import StateFile
from agent.util.systemctl import start_unless_running
from agent.util.systemd_queue import SYSTEMD_QUEUE
from agent.version.install.description import BASE_NAME
from agent.version.rollout.node_progress import VersionProgress, VersionStage
from agent.version.rollout.progress_text import describe_version_setup
from agent.version.rollout.setup_result import find_setup_problem
from agent.version.rollout.version_trial import (
    evaluate_version_trial,
    get_active_term,
    reject_escaped_start,
    reset_version_trial,
)
from agent.version.switch.order import (
    SWITCH_UNIT,
    SwitchOrder,
    SwitchPhase,
    Verdict,
    read_switch_report,
)

FAILOVER_SECONDS = 20.0
SWITCH_TASK = "application_switch"


def has_same_base(paths: Paths, checksums: str) -> bool:
    """Return whether a version differs from the installed one only in its build."""
    bases = {line for line in checksums.splitlines() if line.endswith(f"  {BASE_NAME}")}
    if not bases:
        return False
    installed = (read_optional_text(paths.setup_checksums) or "").splitlines()
    return not bases.isdisjoint(installed) and not find_setup_problem(paths)


class SwitchDirector:
    """Keeps the order for `setup.py switch`, and tells the election what the switch needs."""

    def __init__(self, paths: Paths, progress: StateFile[VersionProgress]) -> None:
        self.paths = paths
        self.progress = progress
        self.saved = StateFile(paths.switch_order, SwitchOrder())
        self.health_problem: Reason | None = None  # The election does not get to see this one.
        self.read_report()

    @property
    def order(self) -> SwitchOrder:
        """Return the last order."""
        return self.saved.value

    @property
    def state(self) -> VersionProgress:
        """Return this node's rollout progress."""
        return self.progress.value

    def change_order(self, **fields: object) -> None:
        """Save a change of the order. Raises `OSError`."""
        self.saved.commit(self.order._replace(**fields))  # type: ignore[arg-type]

    def read_report(self) -> None:
        """Read the report. Do so before a cycle, which then shows the units as of the report."""
        self.report = read_switch_report(self.paths, self.order)

    def has_had_order(self, term: int) -> bool:
        """Return whether the last order is for the current attempt, and for this role."""
        order, state = self.order, self.state
        is_same_attempt = order.attempt == state.rollout_step.attempt
        return is_same_attempt and order.version == state.version and order.term == term

    @property
    def can_switch(self) -> bool:
        """Return whether this node could get the wanted version in place."""
        state = self.state
        if state.stage != VersionStage.ANNOUNCED or self.order.is_open:
            return False
        if self.order.needs_installer and self.order.version == state.version:
            return False
        return has_same_base(self.paths, state.checksums) and not find_escape(self.paths)

    def is_trial_wanted(self, result: CycleResult, published: PublishedVersion | None) -> bool:
        """Return whether the current step lets this node try the published version in place."""
        step = self.state.current_step
        if published is None or not self.state.is_turn_to_switch(result.context.node_name):
            return False
        is_current = (step.version, step.publication) == (published.version, published.publication)
        return is_current and step.term == get_active_term(result)

    def order_trial_if_due(self, result: CycleResult, published: PublishedVersion) -> None:
        """Have the version staged if this node is to try it in place. Raises `OSError`."""
        term = get_active_term(result)
        is_due = self.is_trial_wanted(result, published) and not self.has_had_order(term)
        if is_due and self.can_switch:
            self.progress.commit(reset_version_trial(self.state))
            context = result.context
            self.open_order(
                term, context.timing.planned_stop_seconds, context.service.start_seconds
            )

    def order_proven_version(self) -> bool:
        """Have a standby get the version in place, and return whether it can. Raises `OSError`."""
        is_proven = self.state.current_step.state == RolloutState.PROVEN
        if not is_proven or self.has_had_order(term=0) or not self.can_switch:
            return False
        self.open_order(term=0)
        return True

    def open_order(self, term: int, stop_seconds: float = 0, start_seconds: float = 0) -> None:
        """Order a trial in this term, or with the term 0 a proven version. Raises `OSError`."""
        state = self.state
        verdict = Verdict.PENDING if term else Verdict.KEEP
        order = SwitchOrder(state.version, state.checksums, state.rollout_step.attempt, term)
        order = order._replace(stop_seconds=stop_seconds, start_seconds=start_seconds)
        self.saved.commit(order._replace(is_open=True, verdict=verdict))
        self.read_report()
        self.start_program()

    def start_program(self) -> None:
        """Have systemd run `setup.py switch`, unless it does so already."""
        SYSTEMD_QUEUE.submit(SWITCH_TASK, lambda: start_unless_running(self.paths, SWITCH_UNIT))

    def advance_order(
        self, result: CycleResult, published: PublishedVersion | None, warmup_seconds: float
    ) -> None:
        """Advance an open order after an election cycle, or close it. Raises `OSError`."""
        if not self.order.is_open:
            return
        if self.report.problem:
            self.order_undo(self.report.problem)
        term = get_active_term(result)
        if self.may_close(result):
            state = reset_version_trial(self.state)
            if self.has_new_version:
                attempt = self.order.attempt
                state = state._replace(proven_version=state.version, started_attempt=attempt)
            self.progress.commit(state)
            complete_start_watch(self.paths, term)
            self.close_order()
            return
        if self.report.phase != SwitchPhase.ENDED:
            self.start_program()
            if self.order.verdict in (Verdict.PENDING, Verdict.PASSED):
                self.advance_trial(result, published, warmup_seconds)
        if self.is_restarting and term and self.report.phase != SwitchPhase.ENDED:
            reopen_start_watch(self.paths, term)
        else:
            complete_start_watch(self.paths, term)

    def advance_trial(
        self, result: CycleResult, published: PublishedVersion | None, warmup_seconds: float
    ) -> None:
        """Let a trial in place begin, go on or end. Raises `OSError`."""
        state = self.state
        term = get_active_term(result)
        # A majority may have replaced this node's own step, which says that the version has passed.
        step = find_newest_rollout_step(state.rollout_step, result.view.markers)
        is_committed = is_step_committed(step, result.context, result.view.markers)
        if self.order.verdict == Verdict.PASSED and step.last_proven_version == state.version:
            if is_committed:
                self.change_order(verdict=Verdict.KEEP)
        elif term != self.order.term:
            self.order_undo(SWITCH_INTERRUPTED)
        elif not self.is_trial_wanted(result, published) or not self.has_had_order(term):
            self.order_undo("the rollout has gone on without it")
        elif self.report.phase == SwitchPhase.SERVING:
            trial = state._replace(proven_version=UNPROVEN_VERSION)
            trial = evaluate_version_trial(trial, result, warmup_seconds)
            trial = reject_escaped_start(self.paths, trial, term)
            self.judge_trial(trial, result)
            trial = trial.without_failure()._replace(proven_version=state.proven_version)
            self.progress.commit(trial)
        elif is_committed:  # Otherwise the next active node might try the version again.
            self.permit_restart()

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
        if not self.has_touched_service or self.order.verdict != Verdict.UNDO:
            return self.report.obstacle
        if abs(read_raw_clock() - self.order.undo_at) > start_seconds:
            return f"the old version has not come back within {start_seconds:.0f} s"
        obstacle = self.report.obstacle or find_escape(self.paths)
        if not obstacle and self.report.phase == SwitchPhase.ENDED:
            # A build that has crashed at once is undone before its suspects are judged.
            return find_running_suspect(self.paths)
        return obstacle

    @property
    def has_unreported_failure(self) -> bool:
        """Return whether the version has failed here, and the current step does not say so yet."""
        step = self.state.current_step
        is_current = step.state == RolloutState.SWITCHING and self.has_had_order(step.term)
        return is_current and bool(self.order.problem)

    def update_status(self, status: VersionStatus) -> VersionStatus:
        """Return `status` with what the node reports because of a switch."""
        order = self.order
        status = status._replace(can_switch=self.can_switch, is_switching=order.is_open)
        if order.is_open:
            has_passed = order.term and order.verdict in (Verdict.PASSED, Verdict.KEEP)
            if has_passed and not self.report.problem:
                return status._replace(proven_version=order.version)
            if self.may_have_changed_files:
                return status._replace(proven_version=UNPROVEN_VERSION)
        elif self.has_unreported_failure:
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
