"""The application (the setting `setup`) as releases bring it: to one node after the other.

The active node decides who gets it, and who tries it (agent/rules/application_rollout.py).
The others obey. Each node says for itself what it has, and what has failed here. `setup.sh`
installs a version.
"""

import contextlib
import json
import re
import time
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

from agent.config.keys import read_keys
from agent.config.release import Application, Release
from agent.features.service_readiness import find_setup_problem
from agent.protocol.context import ClusterContext, LocalStatus, RolloutState, RolloutStep
from agent.protocol.state import STARTING_OR_SERVING, RolePhase
from agent.rules.application_rollout import (
    RolloutContext,
    decide_rollout_step,
    find_newest_rollout_step,
    is_step_committed,
)
from agent.rules.effects import CycleResult
from agent.rules.update_order import find_peer_with_newer_release
from agent.runtime.feature import Feature
from agent.service.records import known_units, linked_units
from agent.service.status import ServiceState, format_units
from agent.service.systemd import ACTIVE_TARGET
from agent.update.release_client import decrypt_with_keys
from agent.util.background import BackgroundWorker
from agent.util.files import read_optional_text, write_atomic
from agent.util.json_codec import read_json, to_json
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.util.string_enum import StringEnum
from agent.util.systemctl import run_systemd_command, try_systemctl

APPLICATION_TRIAL_SECONDS = 100.0
"""So long a new version has to serve. A service that crashes again and again has failed by then."""

APPLICATION_FAULT_CODES = (
    *("service_not_started", "service_failed", "service_stopped", "service_late"),
    *("health_check_failed", "health_checks_silent"),
)
"""For these reasons a node gives the role up because of what it serves."""

SETUP_GRACE_SECONDS = 600.0
"""So long `setup.sh` of another version may go on: apt would leave half a package behind."""

SETUP_STEP_STATES = (
    RolloutState.SETTING_UP,
    RolloutState.PROVEN,
)  # The node that the step names installs the version.
CANARY_STEP_STATES = (
    RolloutState.MOVING,
    RolloutState.ON_TRIAL,
)  # The node that the step names tries the version.
SETUP_MANIFEST_PATTERN = re.compile(r"# \S+(\n[0-9a-f]{64}  [\w.@+~-]+)+")
UNKNOWN_VERSION = "unknown"  # the version that a machine had before any release named one


class ApplicationStage(StringEnum):
    """How far this node is with the application version of the current release."""

    ANNOUNCED = "announced"  # This node still has another version, which has served.
    FIRST_VERSION = "first version"  # No version has served here yet.
    IN_PROGRESS = "in progress"  # The version is being set up, or is on trial.
    PROVEN = "proven"
    FAILED = "failed"


class ApplicationState(NamedTuple):
    """How far this node is with the application of a release, kept in application.json.

    An agent of 0.6.0, which a node may go back to, reads the first four fields.
    """

    version: Annotated[str, "version"] = ""  # of the release
    checksums: Annotated[str, "files"] = ""  # its `setup.sha256`
    # the version that has served, as in `Marker.application`
    proven_version: Annotated[str | None, "runs"] = None
    failure_reason: Annotated[str, "why"] = ""  # it has failed here
    rollout_step: Annotated[RolloutStep, "step"] = RolloutStep()  # the newest that this node knows
    started_attempt: Annotated[int, "begun"] = 0  # the last attempt that this node has begun
    failed_unit: Annotated[str, "unit"] = ""  # the one that failed, if it was one
    # While it is active:
    term: Annotated[int, "term"] = 0  # of its tenure, 0 for none
    step_started_at: Annotated[float, "since_seconds"] = 0.0  # when it first led with that step
    # Before that: for how long each reason has held up this state of the attempt.
    blocked_seconds: Annotated[Mapping[str, float], "held_seconds"] = {}
    # since when clients get all of this version; 0: they don't
    serving_since: Annotated[float, "serves_seconds"] = 0.0
    baseline_restarts: Annotated[int | None, "restarts"] = (
        None  # of its units, until clients first did
    )
    # health checks have had the time to succeed since then
    is_warmed_up: Annotated[bool, "is_warm"] = False

    @property
    def stage(self) -> ApplicationStage:
        """What `runs` and `why` say of `version`. The step says whether it is set up or tried."""
        if self.failure_reason:
            return ApplicationStage.FAILED
        if self.proven_version is None:
            return ApplicationStage.FIRST_VERSION
        if self.proven_version == self.version:
            return ApplicationStage.PROVEN
        return ApplicationStage.ANNOUNCED if self.proven_version else ApplicationStage.IN_PROGRESS

    @property
    def is_current_attempt(self) -> bool:
        """Whether all this is about the newest attempt with the version."""
        return self.started_attempt == self.rollout_step.attempt

    def total_blocked_seconds(self, now_seconds: float) -> float:
        """For how long the reason of the last step has held it up, all times together."""
        return (
            now_seconds
            - self.step_started_at
            + self.blocked_seconds.get(self.rollout_step.reason, 0.0)
        )


def adopt_rollout_step(
    now: ApplicationState, step: RolloutStep, term: int, seconds: float
) -> ApplicationState:
    """Begin to lead with another step. Each reason for a delay has a clock of its own."""
    last, held_seconds = now.rollout_step, dict[str, float]()
    is_same = (step.attempt, step.state, step.node) == (last.attempt, last.state, last.node)
    if is_same and term == now.term:
        held_seconds = {**now.blocked_seconds, last.reason: now.total_blocked_seconds(seconds)}
    return now._replace(
        rollout_step=step, term=term, step_started_at=seconds, blocked_seconds=held_seconds
    )


def init_application_state(
    wanted: Application, files: str, here: str, last: ApplicationState
) -> ApplicationState:
    """How far this node is with a version that it has not heard of. `here`: the files it has."""
    runs = last.proven_version or (None if last.version or files == here else UNKNOWN_VERSION)
    if files == here and runs != wanted.version:  # as on a machine that was made anew
        runs = None
    return ApplicationState(
        wanted.version,
        files,
        runs,
        rollout_step=last.rollout_step,
        started_attempt=last.started_attempt,
    )


def evaluate_application_trial(
    now: ApplicationState, outcome: CycleResult, check_seconds: float
) -> ApplicationState:
    """What a look says of a version that this node tries: what clients get from it counts."""
    state, moment = outcome.state, outcome.view.observation
    service, seconds = moment.service, moment.now_seconds
    if state.role not in STARTING_OR_SERVING:
        # If only its lease was lost in this look, that says nothing of the version.
        fault = state.last_fault
        is_new = state.last_failed_at >= state.cycle_started_at
        if fault and fault.code in APPLICATION_FAULT_CODES and is_new:
            now = now._replace(
                failure_reason=fault.message, failed_unit=fault.fields.get("unit", "")
            )
        return now
    # What ends once the version is proven was perhaps stopped by somebody.
    ended = service.failed_units or (
        () if now.stage == ApplicationStage.PROVEN else service.stopped_units
    )
    if service.state in (ServiceState.RUNNING, ServiceState.FAILED) and ended:
        return now._replace(
            failure_reason=f"{format_units(ended)} failed, or has ended", failed_unit=ended[0]
        )
    # A unit may need several starts until its database is there, but none once clients are served.
    if now.baseline_restarts is not None and service.restart_count > now.baseline_restarts:
        why = f"{format_units(service.restarted_units)} has crashed, and was started again"
        return now._replace(failure_reason=why, failed_unit=service.restarted_units[0])
    if (
        state.role != RolePhase.SERVING
        or outcome.cluster_outage
        or outcome.context.local.unhealthy_reason
    ):
        return now._replace(serving_since=0.0)
    if not now.serving_since:
        restarts = service.restart_count if now.baseline_restarts is None else now.baseline_restarts
        return now._replace(serving_since=seconds, baseline_restarts=restarts)
    served_seconds = seconds - now.serving_since
    is_warm = now.is_warmed_up or served_seconds >= check_seconds
    has_served = is_warm and served_seconds >= APPLICATION_TRIAL_SECONDS
    return now._replace(
        is_warmed_up=is_warm, proven_version=now.version if has_served else now.proven_version
    )


def is_unit_missing_enablement(paths: Paths, unit: str) -> bool:
    """Whether systemd stops this unit of a version with the role, and nothing starts it."""
    stops = (
        f"{unit} {ACTIVE_TARGET}" in (read_optional_text(paths.managed_units) or "").splitlines()
    )
    if not stops or unit in linked_units(paths):
        return False
    text = read_optional_text(paths.agent_unit.parent / unit) or ""  # else another unit may want it
    return re.search(rf"^WantedBy=(.* )?{ACTIVE_TARGET}\b", text, re.MULTILINE) is not None


def describe_rollout_wait(version: str, step: RolloutStep, members: ClusterContext) -> str:
    """What this node waits for until it gets a version."""
    if step.state == RolloutState.WAITING:
        return f"waits with {version}: {step.reason}"
    if members.node_name in members.drained:
        return f"gets {version} once it is undrained"
    after = f"after {step.node}{step.reason and f': {step.reason}'}"
    return f"gets {version} {after if step.node else 'next'}"


def format_trial_suffix(outcome: CycleResult) -> str:
    """The end of the sentence that this node tries a version."""
    if outcome.state.role == RolePhase.STARTING:
        minutes = outcome.context.local.start_timeout_seconds / 60
        return f": clients wait for its first start, which may take {minutes:.0f} minutes"
    return "" if outcome.state.has_role else " once it gets the role"


class ApplicationUpdateFeature(Feature):
    """Obeys the active node's steps, and decides about them while this node is active."""

    def start_run(self) -> None:
        """Read how far this node is."""
        self.state: ApplicationState = (
            read_json(self.paths.application_state, ApplicationState) or ApplicationState()
        )
        # Each encrypted file list has its own worker, so a late result can't pass for a newer list.
        self.decrypters: dict[str, BackgroundWorker[str]] = {}
        self.last_result: CycleResult | None = None
        self.undecryptable_application: Application | None = None

    @property
    def has_files(self) -> bool:
        """Whether this machine has the files of this version, set up or not."""
        return read_optional_text(self.paths.setup_checksums) == self.state.checksums

    @property
    def is_set_up(self) -> bool:
        """Whether this version is installed here."""
        return self.has_files and not find_setup_problem(self.paths)

    @property
    def step(self) -> RolloutStep:
        """The last step, if it is about this version."""
        return (
            self.state.rollout_step
            if self.state.rollout_step.version == self.state.version
            else RolloutStep()
        )

    @property
    def own_step_state(self) -> RolloutState | str | None:
        """The state of that step if it names this node, else None."""
        return self.step.state if self.step.node == self.executor.context.node_name else None

    @property
    def should_start_setup(self) -> bool:
        """Whether this node has begun, and setup.sh is still to be started."""
        goes_on = self.has_files and (self.paths.config_dir / "setup.failed").exists()
        is_mine = (
            self.own_step_state in SETUP_STEP_STATES or self.step.state == RolloutState.NOT_STARTED
        )  # else another node does it
        return (
            self.state.stage == ApplicationStage.IN_PROGRESS
            and is_mine
            and not (self.is_set_up or goes_on)
        )

    def save_state(self, now: ApplicationState) -> None:
        """Keep this for the next run, and the next boot. Raises `OSError`."""
        if now != self.state:
            write_atomic(self.paths.application_state, json.dumps(to_json(now)), sync=True)
            self.state = now

    def before_cycle(self, condition: LocalStatus) -> LocalStatus:
        """Say what this node has, and what counts against that."""
        release = self.executor.release
        if not (release and release.application):
            return condition
        with contextlib.suppress(OSError):  # the next look tries again
            self.load_version_manifest(release.application, 0)
        now, step, role = self.state, self.step, self.executor.role
        condition = condition._replace(
            proven_version=now.proven_version,
            installed_version="",
            application_error="",
            rollout_step=now.rollout_step,
        )
        if now.version != release.application.version:
            return condition
        if now.is_current_attempt:
            ready = now.version * self.is_set_up
            condition = condition._replace(
                installed_version=ready, application_error=self.find_application_error()
            )
        if (
            self.own_step_state in CANARY_STEP_STATES
            and now.stage != ApplicationStage.FAILED
            and (role or step.state == RolloutState.MOVING)
        ):
            # A check that asks the service fails on every passive node.
            unhealthy = condition.unhealthy_reason if now.is_warmed_up else None
            return condition._replace(
                is_canary=True, pending_update=None, unhealthy_reason=unhealthy
            )
        if now.stage == ApplicationStage.FAILED:
            sentence = f"its new application failed: {now.failure_reason}"
            failed = Reason(
                "application_failed", sentence, version=now.version, unit=now.failed_unit
            )
            return condition._replace(unhealthy_reason=failed)
        why = condition.avoid_reason
        if step.state == RolloutState.PROVEN and now.stage != ApplicationStage.PROVEN:
            newer = "another node has served with a newer application"
            why = why or Reason("older_application", newer)
        elif now.stage == ApplicationStage.IN_PROGRESS or (
            now.stage == ApplicationStage.FIRST_VERSION and not role
        ):
            why = why or Reason("application_untried", "its application has not served yet")
        return condition._replace(avoid_reason=why)

    def find_application_error(self) -> str:
        """Why this version can't be set up here, or has failed."""
        if self.state.stage == ApplicationStage.FAILED:
            return self.state.failure_reason
        why = find_setup_problem(self.paths) if self.has_files else None
        if why or self.state.stage != ApplicationStage.IN_PROGRESS:
            return why.message if why and why.code == "setup_failed" else ""
        names = [line[66:] for line in self.state.checksums.splitlines()]
        unit = next((name for name in names if is_unit_missing_enablement(self.paths, name)), "")
        return unit and f"{unit} is not enabled, and nothing else starts it"

    def after_cycle(self, outcome: CycleResult) -> Mapping[str, Any]:
        """Take in the newest step, and go on to the next one while this node is active."""
        self.last_result, release = outcome, self.executor.release
        wanted = release and release.application
        if not (release and wanted):
            return {"application": None, "application_due": ""}
        with contextlib.suppress(OSError):  # the next look tries again
            self.load_version_manifest(wanted, 0)
            if self.state.version == wanted.version:
                self.advance_rollout(outcome, release, wanted)
        due = (
            ""
            if self.state.proven_version == wanted.version
            else self.describe_progress(wanted, outcome)
        )
        return {"application": self.state.proven_version or "", "application_due": due}

    def load_version_manifest(self, wanted: Application, patience_seconds: float) -> None:
        """Read which files a version has that this node has not heard of. Raises `OSError`."""
        if wanted.version == self.state.version or wanted == self.undecryptable_application:
            return
        ciphertext = wanted.encrypted_checksums
        if ciphertext not in self.decrypters:
            self.decrypters[ciphertext] = self.background.create_worker()
        decrypter = self.decrypters[ciphertext]
        if not decrypter.is_pending:
            keys = read_keys(self.paths)
            decrypter.submit(lambda _: decrypt_with_keys(ciphertext, keys, SETUP_MANIFEST_PATTERN))
        if (text := decrypter.result(patience_seconds)) is None:
            return
        if not isinstance(text, str) or not text:
            self.undecryptable_application = wanted
            return
        files = text.partition("\n")[2] + "\n"
        now = init_application_state(
            wanted, files, read_optional_text(self.paths.setup_checksums) or "", self.state
        )
        if wanted.is_preinstalled and now.proven_version != wanted.version:
            (self.paths.config_dir / "setup.done").touch()
            write_atomic(self.paths.setup_checksums, files, sync=True)
            now = now._replace(proven_version=wanted.version)
        self.save_state(now)

    def advance_rollout(self, outcome: CycleResult, release: Release, wanted: Application) -> None:
        """Judge this version, note the newest step, and lead. Raises `OSError`."""
        now, state, seconds = self.state, outcome.state, outcome.view.observation.now_seconds
        term = state.term if state.role in STARTING_OR_SERVING else 0
        if term != now.term:  # its service begins anew, and so does what clients get
            now = now._replace(serving_since=0.0, baseline_restarts=None, is_warmed_up=False)
        is_spreading = (
            self.step.state == RolloutState.PROVEN
            and self.step.node
            and now.stage == ApplicationStage.PROVEN
        )
        if (
            now.is_current_attempt
            and now.stage != ApplicationStage.FAILED
            and (self.own_step_state in CANARY_STEP_STATES or is_spreading)
        ):
            rounds = self.settings.healthy_after
            now = evaluate_application_trial(
                now, outcome, rounds * (self.settings.health_seconds + 6)
            )
        step = find_newest_rollout_step(now.rollout_step, outcome.view.markers)
        # A new leader first sees a whole look: it may not know the newest step.
        leads = term and (step, term) == (now.rollout_step, now.term)
        if leads and not find_peer_with_newer_release(outcome.context, outcome.view.markers):
            lead = RolloutContext(
                step, now.total_blocked_seconds(seconds), release, wanted, outcome
            )
            step = decide_rollout_step(lead)
        if (step, term) != (now.rollout_step, now.term):
            now = adopt_rollout_step(now, step, term, seconds)
        self.save_state(self.apply_step(now))

    def apply_step(self, now: ApplicationState) -> ApplicationState:
        """With what the newest step says of the version that this node has."""
        step, is_here = now.rollout_step, now.rollout_step.node == self.executor.context.node_name
        if step.version != now.version:
            return now
        if (
            step.state == RolloutState.ON_TRIAL and is_here and not now.is_current_attempt
        ):  # it had it already
            return now._replace(
                started_attempt=step.attempt, proven_version="", failure_reason="", failed_unit=""
            )
        has_it = now.proven_version == now.version and now.is_current_attempt
        if step.state == RolloutState.PROVEN and self.is_set_up and not has_it:
            return now._replace(
                started_attempt=step.attempt,
                proven_version=now.version,
                failure_reason="",
                failed_unit="",
            )
        if step.state == RolloutState.FAILED and self.is_set_up:
            return now._replace(proven_version="", failure_reason=now.failure_reason or step.reason)
        return now

    def finish_run(self) -> bool:
        """Begin, if the last step names this node, or go on after a power cut."""
        outcome, release = self.last_result, self.executor.release
        if not (outcome and release and release.application):
            return True
        members, seen = outcome.context, outcome.view
        with contextlib.suppress(OSError):  # the next run tries again
            self.load_version_manifest(release.application, self.run_deadline - time.monotonic())
            is_due = self.own_step_state in SETUP_STEP_STATES and not self.state.is_current_attempt
            is_due = is_due and members.local.is_proven and not outcome.state.has_role
            if is_due and is_step_committed(self.state.rollout_step, members, seen.markers):
                self.begin_attempt()
            if self.should_start_setup and not outcome.state.has_role:
                self.start_setup()
        return True

    def begin_attempt(self) -> None:
        """Note that this node is at it. It may die at any line. Raises `OSError`."""
        now = ApplicationState(
            self.state.version, self.state.checksums, "", rollout_step=self.state.rollout_step
        )
        self.save_state(now._replace(started_attempt=now.rollout_step.attempt))
        (self.paths.config_dir / "setup.failed").unlink(missing_ok=True)
        # What failed with the version before says nothing of this one.
        if units := known_units(self.paths):
            try_systemctl("reset-failed", *units)

    def start_setup(self) -> None:
        """Have systemd run `setup.sh` with this version's files. Raises `OSError`."""
        if not self.has_files:
            tries = self.paths.config_dir / "setup.tries"
            if tries.exists() and abs(time.time() - tries.stat().st_mtime) < SETUP_GRACE_SECONDS:
                return  # the next run asks again
            run_systemd_command(
                "systemctl", "stop", "setup.service"
            )  # it may still try another version
            before = self.paths.config_dir / "setup.before"  # what these lists name goes with them
            lists = [
                read_optional_text(path) or "" for path in (before, self.paths.setup_checksums)
            ]
            write_atomic(before, "".join(lists), sync=True)
            # The list first: without it, nothing is set up at boot.
            for name in ("setup.sha256", "setup.done", "setup.failed"):
                (self.paths.config_dir / name).unlink(missing_ok=True)
            digits = self.state.version[-8:]
            write_atomic(self.paths.config_dir / "setup.version", f"{digits}\n", sync=True)
            write_atomic(self.paths.setup_checksums, self.state.checksums, sync=True)
        run_systemd_command("systemctl", "start", "--no-block", "setup.service")

    def describe_progress(self, wanted: Application, outcome: CycleResult) -> Reason:
        """What this node does about a version that it lacks, or waits for."""
        version = wanted.version
        step = self.step if self.step.publication == wanted.publication else RolloutStep()
        if wanted == self.undecryptable_application:
            why = f"the list of files of {version} failed to be decrypted"
            return Reason("application_unreadable", why, version=version)
        if self.state.version != version:
            return Reason("application_heard_of", f"hears of {version}")
        if step.state == RolloutState.FAILED:
            why = f"{version} failed on {step.node}: {step.reason}"
            return Reason("application_failed", why, node=step.node, version=version)
        if step.state == RolloutState.WAITING or step.node != outcome.context.node_name:
            return Reason(
                "application_waits", describe_rollout_wait(version, step, outcome.context)
            )
        if self.is_set_up:
            return Reason("application_on_trial", f"tries {version}{format_trial_suffix(outcome)}")
        problem = find_setup_problem(self.paths) if self.has_files else None
        failure = f": {problem}" if problem and problem.code == "setup_failed" else ""
        return Reason("application_set_up", f"sets {version} up{failure}", cause=problem)
