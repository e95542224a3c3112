"""A node's progress with a version, and how the rollout's steps change it."""

from collections.abc import Mapping
from typing import Annotated, NamedTuple

from agent.protocol.rollout import UNPROVEN_VERSION, RolloutState, RolloutStep
from agent.protocol.rollout_reason import (
    RolloutReason,
)
from agent.protocol.rollout_reason_json import OPTIONAL_ROLLOUT_REASON, encode_rollout_reason
from agent.util.json_codec import OPTIONAL_TEXT
from agent.util.string_enum import StringEnum

UNKNOWN_VERSION = "unknown"  # This stands for whatever was installed before releases had versions.


class VersionStage(StringEnum):
    """How far this node is with the version of the current release."""

    ANNOUNCED = "announced"  # This node still has another version, which has served.
    FIRST_VERSION = "first version"  # No version has served here yet.
    IN_PROGRESS = "in progress"  # The version is being set up, or is on trial.
    PROVEN = "proven"
    FAILED = "failed"


class VersionProgress(NamedTuple):
    """A node's progress with a version, stored in application.json."""

    # The version that the release asks for, and the content of its `setup.sha256`.
    version: Annotated[str, "version"] = ""
    checksums: Annotated[str, "files"] = ""
    # The version that has served successfully: None if none ever has, and `UNPROVEN_VERSION` from
    # the start of an update until the new version has passed its trial.
    proven_version: Annotated[str | None, "runs"] = None
    # Why the version failed on this node.
    failure_reason: Annotated[RolloutReason | None, "why", OPTIONAL_ROLLOUT_REASON] = None
    # The newest rollout step that this node knows, and the last attempt that it has started.
    rollout_step: Annotated[RolloutStep, "step"] = RolloutStep()
    started_attempt: Annotated[int, "begun"] = 0
    # The unit that caused the failure.
    failed_unit: Annotated[str | None, "unit", OPTIONAL_TEXT] = None

    # The remaining fields only matter on the active node. The term is 0 on a passive one.
    term: Annotated[int, "term"] = 0
    # When this node began to coordinate the current step.
    step_started_at: Annotated[float, "since_seconds"] = 0.0
    # How long each (encoded) reason had blocked this state of the attempt before that time.
    blocked_seconds: Annotated[Mapping[str, float], "held_seconds"] = {}
    # Since when this version has fully served clients, or 0 if it does not.
    serving_since: Annotated[float, "serves_seconds"] = 0.0
    # How often the units had restarted when clients were first served.
    baseline_restarts: Annotated[int | None, "restarts"] = None
    # Whether the health checks have had enough time to pass since then.
    is_warmed_up: Annotated[bool, "is_warm"] = False

    @property
    def stage(self) -> VersionStage:
        """Return how far this node has got with the version of the release."""
        if self.failure_reason:
            return VersionStage.FAILED
        if self.proven_version is None:
            return VersionStage.FIRST_VERSION
        if self.proven_version == self.version:
            return VersionStage.PROVEN
        if self.proven_version == UNPROVEN_VERSION:
            return VersionStage.IN_PROGRESS
        return VersionStage.ANNOUNCED  # The node still has an older version that works.

    @property
    def current_step(self) -> RolloutStep:
        """Return the newest rollout step, or an empty step if that is about another version."""
        if self.rollout_step.version != self.version:
            return RolloutStep()
        return self.rollout_step

    @property
    def has_started_latest_attempt(self) -> bool:
        """Return whether this node has started the latest attempt to roll out the version."""
        return self.started_attempt == self.rollout_step.attempt

    @property
    def has_missed_proven_version(self) -> bool:
        """Return whether this node's working version is not the last one that passed its trial."""
        last_proven = self.rollout_step.last_proven_version
        return bool(self.proven_version and last_proven) and self.proven_version != last_proven

    def is_turn_to_install(self, node_name: str) -> bool:
        """Return whether the current rollout step tells a node to install the version."""
        step = self.current_step
        is_installation = step.state in (RolloutState.SETTING_UP, RolloutState.PROVEN)
        return is_installation and step.node == node_name

    def is_turn_to_test(self, node_name: str) -> bool:
        """Return whether the current rollout step tells a node to serve and test the version."""
        step = self.current_step
        is_trial = step.state in (RolloutState.MOVING, RolloutState.ON_TRIAL)
        return is_trial and step.node == node_name

    def is_turn_to_switch(self, node_name: str) -> bool:
        """Return whether the current rollout step tells a node to try the version in place."""
        step = self.current_step
        return step.state == RolloutState.SWITCHING and step.node == node_name

    def total_blocked_seconds(self, now_seconds: float) -> float:
        """Return how long, in total, the current step's reason has delayed the rollout."""
        reason_key = encode_rollout_reason(self.rollout_step.reason)
        earlier_seconds = self.blocked_seconds.get(reason_key, 0.0)
        return now_seconds - self.step_started_at + earlier_seconds

    def with_failure(self, reason: RolloutReason, unit: str | None) -> "VersionProgress":
        """Return a copy that marks the version as failed, and names the systemd unit at fault."""
        return self._replace(failure_reason=reason, failed_unit=unit)

    def without_failure(self) -> "VersionProgress":
        """Return a copy that forgets an earlier failure of the version."""
        return self._replace(failure_reason=None, failed_unit=None)


def init_version_progress(
    version: str, checksums: str, installed_checksums: str, previous: VersionProgress
) -> VersionProgress:
    """Return the initial state for a version that is new to this node.

    `checksums` lists the files of the new version, and `installed_checksums` those on the node.
    The state's `proven_version` is the version that is known to work on this node, if any.
    """
    if checksums != installed_checksums:
        # The new files are not installed yet, so the node keeps the version that worked before.
        proven_version = infer_working_version(previous)
    elif previous.proven_version == version:
        # The new files are installed, and the node has already served with them.
        proven_version = version
    else:
        # The node already has the new files, but has not served with them. A recreated VM, for
        # example, starts with the newest files.
        proven_version = None
    return VersionProgress(
        version=version,
        checksums=checksums,
        proven_version=proven_version,
        rollout_step=previous.rollout_step,
        started_attempt=previous.started_attempt,
        # An active node goes on coordinating, without the cycle that a newly active one takes.
        term=previous.term,
        step_started_at=previous.step_started_at,
        blocked_seconds=previous.blocked_seconds,
    )


def infer_working_version(state: VersionProgress) -> str | None:
    """Return the version that is known or assumed to work on this node, or None."""
    if state.proven_version:
        return state.proven_version
    if not state.version:
        # The node was installed before releases had versions. Assume that it works.
        return UNKNOWN_VERSION
    return None


def begin_installation_attempt(state: VersionProgress) -> VersionProgress:
    """Return the state of a node that starts to install a version, with earlier results cleared."""
    return VersionProgress(
        version=state.version,
        checksums=state.checksums,
        proven_version=UNPROVEN_VERSION,
        rollout_step=state.rollout_step,
        started_attempt=state.rollout_step.attempt,
    )


def adopt_rollout_step(
    state: VersionProgress, step: RolloutStep, term: int, now_seconds: float
) -> VersionProgress:
    """Return the state with a new current rollout step, whose timer starts at `now_seconds`.

    Each reason for a delay has its own timeout. If only the step's reason has changed, the time
    spent on each reason is kept. Otherwise two alternating reasons would never time out.
    """
    previous_step = state.rollout_step
    blocked_seconds: dict[str, float] = {}
    if term == state.term and is_same_rollout_task(step, previous_step):
        blocked_seconds = dict(state.blocked_seconds)
        reason_key = encode_rollout_reason(previous_step.reason)
        blocked_seconds[reason_key] = state.total_blocked_seconds(now_seconds)
    return state._replace(
        rollout_step=step, term=term, step_started_at=now_seconds, blocked_seconds=blocked_seconds
    )


def is_same_rollout_task(step: RolloutStep, other: RolloutStep) -> bool:
    """Return whether two rollout steps ask the same node for the same thing in the same attempt."""
    return step.attempt == other.attempt and step.state == other.state and step.node == other.node


def begin_trial_if_requested(state: VersionProgress, node_name: str) -> VersionProgress:
    """Return the state with the installed version marked untested, if this node must test it.

    The rollout asks one node to test each new version. This function covers an active
    node that already has the version, and so skips the installation.
    """
    step = state.current_step
    is_requested = step.state == RolloutState.ON_TRIAL and step.node == node_name
    if not is_requested or state.has_started_latest_attempt:
        return state
    state = state.without_failure()
    return state._replace(started_attempt=step.attempt, proven_version=UNPROVEN_VERSION)


def accept_rollout_verdict(state: VersionProgress) -> VersionProgress:
    """Return the state with the result of the cluster's test of the installed version applied.

    Only one node tests a version, but its success or failure applies to every node
    that has installed it.
    """
    step = state.current_step
    if step.state == RolloutState.FAILED:
        reason = state.failure_reason or step.reason
        return state._replace(proven_version=UNPROVEN_VERSION, failure_reason=reason)
    # Accept a success only once per attempt, so that it does not erase a later local failure.
    has_accepted = state.proven_version == state.version and state.has_started_latest_attempt
    if step.state == RolloutState.PROVEN and not has_accepted:
        state = state.without_failure()
        return state._replace(started_attempt=step.attempt, proven_version=state.version)
    return state
