"""Rolls out new versions of the operator's service (the `setup` setting) node by node.

The active node coordinates: it issues rollout steps that say which node installs a version and
which one, the canary, serves with it first (agent/rules/version_rollout.py). Each node follows
these steps, and reports its own version and failures. This module connects the parts in
this folder to the agent's main loop.
"""

import contextlib
import time
from collections.abc import Mapping
from typing import Any

from agent.config.installed_secrets import read_setup_checksums
from agent.config.release import PublishedVersion, Release
from agent.config.timing import HEALTH_ROUND_GAP_SECONDS
from agent.protocol.context import ClusterContext
from agent.protocol.local_status import VersionStatus
from agent.protocol.rollout import (
    NO_VERSION_INSTALLED,
    RolloutState,
    RolloutStep,
)
from agent.rules.effects import CycleResult
from agent.rules.rollout_context import RolloutContext
from agent.rules.update_order import find_peer_with_newer_release
from agent.rules.version_rollout import (
    decide_rollout_step,
    find_newest_rollout_step,
    is_step_committed,
)
from agent.runtime.feature import FitnessCheck
from agent.runtime.start_watch import (
    StartWatch,
    mark_first_start,
    read_start_watch,
)
from agent.service.forgotten_units import find_forgotten_units
from agent.util.background import BackgroundWorker
from agent.util.containment import contain
from agent.util.reason import Reason
from agent.util.state_file import StateFile
from agent.util.systemd_queue import SYSTEMD_QUEUE
from agent.version.rollout.election import adjust_rank_for_version, avoid_outdated_node
from agent.version.rollout.file_list import ManifestDecrypter
from agent.version.rollout.follow_switch import SWITCH_TASK, SwitchDirector
from agent.version.rollout.node_progress import (
    VersionProgress,
    VersionStage,
    accept_rollout_verdict,
    adopt_rollout_step,
    begin_installation_attempt,
    begin_trial_if_requested,
    init_version_progress,
)
from agent.version.rollout.progress_text import (
    describe_rollout_progress,
    find_awaited_canary,
    is_passed_over,
)
from agent.version.rollout.recovery import should_replace_failed_first_version
from agent.version.rollout.start_setup import (
    clear_setup_failure,
    describe_forgotten_unit,
    find_failed_setup,
    find_version_error,
    has_setup_started_recently,
    is_setup_retrying,
    is_version_installed,
    is_version_selected,
    read_refused_places,
    record_manual_installation,
    record_proven_version,
    reset_failed_units,
    start_version_setup,
)
from agent.version.rollout.version_trial import (
    evaluate_version_trial,
    find_escape_error,
    get_active_term,
    reject_escaped_start,
    reset_version_trial,
    should_monitor_version,
)

ROLLOUT_TASK = "application_rollout"
SETUP_TASK = "application_setup"


def may_coordinate_rollout(state: VersionProgress, result: CycleResult) -> bool:
    """Return whether this node is active and knows the latest rollout step and release."""
    term = get_active_term(result)
    if not term:
        return False
    if term != state.term:
        return False  # A newly active node first takes one cycle to learn the newest step.
    # With an outdated release, this node might roll out a version that has been replaced.
    return not find_peer_with_newer_release(result.context, result.view.markers)


def choose_current_rollout_step(
    state: VersionProgress,
    result: CycleResult,
    release: Release,
    application: PublishedVersion,
    first_start_error: str | None,
) -> RolloutStep:
    """Return the rollout step to follow: a newer one from a peer, or the active node's decision."""
    step = find_newest_rollout_step(state.rollout_step, result.view.markers)
    if step != state.rollout_step or not may_coordinate_rollout(state, result):
        return step
    blocked_seconds = state.total_blocked_seconds(result.view.observation.now_seconds)
    rollout = RolloutContext(step, blocked_seconds, release, application, result)
    # A cluster's first version has no trial, so its step calls it proven before it has started.
    if first_start_error and step.state == RolloutState.PROVEN and rollout.is_target_unchanged:
        return rollout.make_failed_step(rollout.active_node, first_start_error)
    return decide_rollout_step(rollout)


class RolloutFeature(FitnessCheck):
    """Follows the steps of a rollout, and issues them while this node is active."""

    def start_run(self) -> None:
        """Load this node's rollout progress from application.json."""
        self.saved = StateFile(self.paths.application_state, VersionProgress())
        self.switch = SwitchDirector(self.paths, self.saved)
        self.decrypter = ManifestDecrypter(self.paths, self.background, self.run_deadline)
        self.unit_scanner: BackgroundWorker[tuple[str, ...]] = self.create_worker()
        self.has_scanned_units = False
        self.last_result: CycleResult | None = None

    @property
    def state(self) -> VersionProgress:
        """Return this node's rollout progress."""
        return self.saved.value

    @property
    def node_name(self) -> str:
        """Return the name of this node."""
        return self.node.context.node_name

    @property
    def published_entry(self) -> PublishedVersion | None:
        """Return the version that the current release asks for, or None if it has none."""
        release = self.node.release
        return release.application if release else None

    def track_version(self, application: PublishedVersion, timeout_seconds: float) -> None:
        """Switch the saved state to a newly published version. Raises `OSError`.

        The version's file list has to be decrypted first. If that takes longer than the timeout,
        the state stays unchanged until a later call.
        """
        version = application.version
        if version == self.state.version:
            return
        if SYSTEMD_QUEUE.has_task(SETUP_TASK) or self.switch.order.is_open:
            return  # Either may be about to replace the list of installed files.
        checksums = self.decrypter.decrypt(application, timeout_seconds)
        if checksums is None:
            return
        installed_checksums = read_setup_checksums(self.paths, version)
        state = init_version_progress(version, checksums, installed_checksums, self.state)
        if application.is_preinstalled and state.proven_version != version:
            # The operator installed this version by hand, so it needs neither setup nor a trial.
            record_manual_installation(self.paths, checksums)
            state = state._replace(proven_version=version)
        self.saved.commit(state)

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Return the context with this node's progress in installing the published version.

        Elections then favor the node if it is to test the new version, and avoid it if its version
        is failed, outdated or untested.
        """
        application = self.published_entry
        if self.switch.order.is_open:
            self.switch.read_report()
            status = self.update_version_status(context.application, published_version="")
            return self.switch.adjust_context(context._replace(application=status))
        if application is None:
            return context
        with contain(ROLLOUT_TASK):
            self.track_version(application, timeout_seconds=0)
        status = self.update_version_status(context.application, application.version)
        context = context._replace(application=status)
        context = avoid_outdated_node(context, self.state, application)
        if self.state.version != application.version:
            return context  # The state is still about the previous version.
        with contain(ROLLOUT_TASK):
            is_due_to_switch = self.state.is_turn_to_switch(self.node_name)
            if is_due_to_switch or self.is_first_start_in_doubt(application):
                context = context._replace(failback_disabled=True)  # It would prevent the verdict.
            watch = self.read_first_start(application, self.state.term)
            if watch and not watch.served_at:
                context = context._replace(application=status._replace(is_first_start=True))
        return adjust_rank_for_version(context, self.state, is_active=bool(self.node.role))

    def update_version_status(self, status: VersionStatus, published_version: str) -> VersionStatus:
        """Return `status` with the rollout progress that this node reports in its heartbeats."""
        state = self.state
        status = status._replace(
            proven_version=state.proven_version,
            rollout_step=state.rollout_step,
            installed_version=NO_VERSION_INSTALLED,
            application_error=None,
            excused_units=(),
        )
        status = self.switch.update_status(status)
        # The active node would mistake the result of an older version or attempt for a new result.
        if state.version != published_version or not state.has_started_latest_attempt:
            return status
        if is_version_installed(self.paths, state):
            status = status._replace(installed_version=state.version)
        return status._replace(application_error=find_version_error(self.paths, state))

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Advance the rollout, and return the version's entries for status.json.

        `application` is the version that has served successfully on this node. If the release names
        another version, `application_due` describes the progress towards it.
        """
        self.last_result = result
        with contain(SWITCH_TASK):
            self.switch.advance_order(result, self.published_entry, self.health_warmup_seconds)
        release = self.node.release
        if release is None or release.application is None:
            return {"application": None, "application_due": ""}
        application = release.application
        # The steps come from peers, so an error in following them must not demote this node.
        with contain(ROLLOUT_TASK):
            # The decryption began before the cycle. A short wait saves a deploy a whole cycle.
            self.track_version(application, self.settings.timing.look_seconds / 5)
            if self.state.version == application.version:
                self.advance_rollout(result, release, application)
                self.switch.order_trial_if_due(result, application)
        entries = self.build_status_entries(application, result)
        with contain(ROLLOUT_TASK), contextlib.suppress(OSError):  # The next cycle tries again.
            if self.should_begin_installation(application, result):
                self.install_if_due(result)
        return entries

    def build_status_entries(
        self, application: PublishedVersion, result: CycleResult
    ) -> dict[str, Any]:
        """Return the entries of status.json that say how this node stands with a version."""
        state = self.state
        entries: dict[str, Any] = {"application": state.proven_version or "", "application_due": ""}
        if self.switch.order.is_open:
            if self.switch.may_have_changed_files:
                entries["application"] = ""
            return entries | {"application_due": self.switch.describe_progress()}
        with contain(ROLLOUT_TASK):
            entries["application_due"] = self.describe_progress(application, result) or ""
            if self.is_first_start_in_doubt(application):
                # Commands take a version in `application` for a success, and stop waiting.
                message = f"version {state.version} is watched for processes outside its units"
                due = Reason("application_on_trial", message, version=state.version)
                entries |= {"application": "", "application_due": due}
            entries["passed_over"] = is_passed_over(self.paths, state, application, result.context)
            if failed_setup := find_failed_setup(self.paths, state):
                entries["failed_setup"] = failed_setup
                entries["setup_unlisted"] = read_refused_places(self.paths)
        if canary := find_awaited_canary(state, application):
            entries["awaited_canary"] = canary
        return entries

    def advance_rollout(
        self, result: CycleResult, release: Release, application: PublishedVersion
    ) -> None:
        """Update and save this node's rollout progress after an election cycle. Raises `OSError`.

        The node judges a version that it is testing, and then follows the newest rollout step.
        """
        state = self.state
        term = get_active_term(result)
        has_term_changed = term != state.term
        if has_term_changed:
            state = reset_version_trial(state)  # The service restarts with each term.
        if should_monitor_version(state, self.node_name):
            state = evaluate_version_trial(state, result, self.health_warmup_seconds)
            state = self.reject_forgotten_units(state)
            state = reject_escaped_start(self.paths, state, term)
        elif state.current_step.state == RolloutState.PROVEN:
            state = reset_version_trial(state)  # A crash during a pause must not count later.

        first_start_error = find_escape_error(self.read_first_start(application, term))
        result = self.refresh_switch_status(result)
        step = choose_current_rollout_step(state, result, release, application, first_start_error)
        if term and step.term == term and not state.rollout_step.version:
            mark_first_start(self.paths, term)  # This node has made the cluster's first step.
        if has_term_changed or step != state.rollout_step:
            state = adopt_rollout_step(state, step, term, result.view.observation.now_seconds)
        state = begin_trial_if_requested(state, self.node_name)
        has_verdict = step.state in (RolloutState.PROVEN, RolloutState.FAILED)
        if (
            has_verdict
            and not self.switch.order.is_open
            and is_version_installed(self.paths, state)
        ):
            state = accept_rollout_verdict(state)
        record_proven_version(self.paths, state)
        self.saved.commit(state)

    def refresh_switch_status(self, result: CycleResult) -> CycleResult:
        """Return a cycle's result with what has become known about a switch since its start."""
        status = result.context.application
        if status.is_switching:  # The order may have been closed, with a new proven version.
            status = self.update_version_status(status, self.state.version)
        else:  # The published version may have become known.
            status = self.switch.update_status(status)
        return result._replace(context=result.context._replace(application=status))

    @property
    def health_warmup_seconds(self) -> float:
        """Return how long the health checks need to declare a newly started service healthy."""
        round_seconds = self.settings.health_seconds + HEALTH_ROUND_GAP_SECONDS
        return self.settings.healthy_after * round_seconds

    def reject_forgotten_units(self, state: VersionProgress) -> VersionProgress:
        """Return the state marked as failed if the new version has a unit that nothing starts.

        The systemd units are scanned once per run of the agent, in the background. If the scan is
        slow, a later call picks up its result.
        """
        is_serving_on_trial = state.stage == VersionStage.IN_PROGRESS and state.serving_since
        if not is_serving_on_trial:
            return state
        if not self.has_scanned_units:
            self.has_scanned_units = True
            self.unit_scanner.submit(lambda _: find_forgotten_units(self.paths))
        units = self.unit_scanner.result(self.settings.timing.optional_wait_seconds)
        # The result is a tuple only if the scan has finished without an error.
        if isinstance(units, tuple) and units:
            return state.with_failure(describe_forgotten_unit(units[0]), units[0])
        return state

    def is_first_start_in_doubt(self, application: PublishedVersion) -> bool:
        """Return whether something may have escaped from a new cluster's first start here."""
        watch = self.read_first_start(application, self.state.term)
        return bool(watch and watch.is_in_doubt)

    def read_first_start(self, application: PublishedVersion, term: int) -> StartWatch | None:
        """Return the watch of this term if it began with a new cluster's first start, or None."""
        is_accepted = self.state.proven_version == application.version
        if not term or not is_accepted or application.is_preinstalled:
            return None
        watch = read_start_watch(self.paths, term)
        return watch if watch and watch.is_first_of_cluster else None

    def describe_progress(
        self, application: PublishedVersion, result: CycleResult
    ) -> Reason | None:
        """Return a status message about a pending installation, or None if there is none."""
        version = application.version
        if self.state.proven_version == version:
            return None
        if self.switch.has_unreported_failure:
            return self.switch.describe_progress()
        if self.decrypter.has_failed(application):
            message = f"the file list of version {version} could not be decrypted"
            return Reason("application_unreadable", message, version=version)
        if self.decrypter.is_overdue(application):
            message = f"the decryption of the file list of version {version} keeps timing out"
            return Reason("application_unreadable", message, version=version)
        if self.state.version != version:
            message = f"version {version} was published, and the node is decrypting its file list"
            return Reason("application_heard_of", message, version=version)
        return describe_rollout_progress(self.paths, self.state, application, result)

    def finish_run(self) -> bool:
        """Record the published version, and resume an installation if need be.

        The main loop calls this at the end of each pass. Returning False would keep a newly updated
        agent from passing its trial period. A failed version must not, so return True.
        """
        result = self.last_result
        application = self.published_entry
        if result is None or application is None:
            return True
        with contextlib.suppress(OSError):  # The next call tries again.
            self.track_version(application, self.run_deadline - time.monotonic())
            if not result.state.has_role:  # An installation would disturb the running service.
                self.install_if_due(result)
        return True

    def should_begin_installation(self, application: PublishedVersion, result: CycleResult) -> bool:
        """Return whether this node may now begin to install the published version.

        An installation that has begun is only looked after once per pass, in `finish_run`.
        """
        if result.state.has_role or result.context.is_leaving:
            return False
        if self.state.version != application.version:
            return False  # The saved order is about a version that has been replaced.
        if self.may_begin_attempt(result) or self.may_replace_first_version(result):
            return True
        # The attempt may have had to wait for the setup of an earlier version.
        if not self.should_start_setup() or is_version_selected(self.paths, self.state):
            return False
        return not has_setup_started_recently(self.paths)

    def install_if_due(self, result: CycleResult) -> None:
        """Begin or resume installing the new version, if it is due. Raises `OSError`.

        The attempt is saved before setup.py starts, so that the node resumes it after a crash.
        """
        if SYSTEMD_QUEUE.has_task(SETUP_TASK) or self.switch.order.is_open:
            return
        if self.may_begin_attempt(result) and self.switch.order_proven_version():
            return
        is_new_attempt = self.may_begin_attempt(result) or self.may_replace_first_version(result)
        if is_new_attempt:
            self.saved.commit(begin_installation_attempt(self.state))
            clear_setup_failure(self.paths)
        state = self.state
        needs_setup = self.should_start_setup()

        def send_commands() -> None:
            if is_new_attempt:
                reset_failed_units(self.paths)
            if needs_setup:
                with contextlib.suppress(OSError):  # The next pass tries again.
                    start_version_setup(self.paths, state)

        if is_new_attempt or needs_setup:
            SYSTEMD_QUEUE.submit(SETUP_TASK, send_commands, blocks_promotion=True)

    def may_begin_attempt(self, result: CycleResult) -> bool:
        """Return whether this node has a new order to install the version, and may obey it."""
        state = self.state
        if not state.is_turn_to_install(self.node_name) or state.has_started_latest_attempt:
            return False
        context = result.context
        if not context.software.is_proven:
            return False  # This node's agent has been updated, and may still be rolled back.
        # A majority must know the step. Otherwise a failover could lose it, and the next active
        # node could give the untested version to a second node.
        return is_step_committed(state.rollout_step, context, result.view.markers)

    def may_replace_first_version(self, result: CycleResult) -> bool:
        """Return whether this node may install the version unasked, as its first one failed."""
        release = self.node.release
        if release is None:
            return False
        return should_replace_failed_first_version(self.paths, self.state, release, result)

    def should_start_setup(self) -> bool:
        """Return whether this node has begun an installation that still needs setup.py."""
        state = self.state
        if state.stage != VersionStage.IN_PROGRESS:
            return False
        # Nodes take turns once the active node has begun to coordinate this version's rollout.
        is_coordinated = state.current_step.state != RolloutState.NOT_STARTED
        if is_coordinated and not state.is_turn_to_install(self.node_name):
            return False
        if is_version_installed(self.paths, state):
            return False
        return not is_setup_retrying(self.paths, state)
