"""Describe a node's progress with a new version, for its status page."""

from agent.config.release import PublishedVersion
from agent.protocol.context import ClusterContext
from agent.protocol.rollout import RolloutState, RolloutStep
from agent.protocol.rollout_reason import (
    AwaitedNode,
    CanaryProblem,
    SkippedNodes,
    describe_rollout_reason,
)
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.version.rollout.node_progress import VersionProgress, VersionStage
from agent.version.rollout.start_setup import (
    find_version_error,
    find_version_setup_problem,
    is_version_installed,
)


def describe_rollout_progress(
    paths: Paths, state: VersionProgress, application: PublishedVersion, result: CycleResult
) -> Reason:
    """Return a status message about this node's part in the rollout of a version."""
    version = application.version
    step = state.current_step
    if step.publication != application.publication:
        step = RolloutStep()  # The operator has published the version again since that step.

    if step.state == RolloutState.FAILED:
        error = describe_rollout_reason(step.reason)
        message = f"version {version} failed on {step.node}: {error}"
        cause = None
        if step.reason == CanaryProblem.DEMOTED_TWICE:
            cause = Reason("canary_demoted_twice", error)
        return Reason("application_failed", message, cause, node=step.node, version=version)
    context = result.context
    if isinstance(step.reason, AwaitedNode) and context.node_name not in context.drained:
        message = f"version {version} is held back, because {describe_rollout_reason(step.reason)}"
        return Reason("application_held_back", message, peer=step.reason.name, version=version)
    # Before the cluster's first rollout, a node may install a version without being told to.
    is_unprompted = state.stage == VersionStage.IN_PROGRESS and not state.rollout_step.version
    has_turn = is_unprompted or step.node == context.node_name
    if step.state == RolloutState.WAITING or not has_turn:
        message = describe_rollout_wait(version, step, context)
        setup_problem = find_version_setup_problem(paths, state)
        if setup_problem and step.node is None and step.state != RolloutState.WAITING:
            # A new VM installs the version at its first boot, without a turn.
            message = describe_version_setup(version, setup_problem).message
        if is_passed_over(paths, state, application, context):
            message = f"the rollout of version {version} has skipped the node, which keeps trying"
        return Reason("application_waits", message, version=version)
    if is_version_installed(paths, state):
        message = describe_version_trial(paths, version, result)
        return Reason("application_on_trial", message, version=version)
    return describe_version_setup(version, find_version_setup_problem(paths, state))


def is_passed_over(
    paths: Paths, state: VersionProgress, application: PublishedVersion, context: ClusterContext
) -> bool:
    """Return whether the rollout has gone on without this node, whose setup has failed or hangs.

    The active node decides that in `choose_next_rollout_node`, from this node's heartbeats.
    """
    name = context.node_name
    step = state.current_step
    is_current = step.version == application.version and step.publication == application.publication
    if not is_current or step.state != RolloutState.PROVEN or step.node == name:
        return False
    if state.stage == VersionStage.PROVEN or name in context.drained:
        return False
    if isinstance(step.reason, SkippedNodes) and name in step.reason.names:
        return True
    # The failure of an earlier attempt does not count, because the node will get another turn.
    return state.has_started_latest_attempt and find_version_error(paths, state) is not None


def find_awaited_canary(state: VersionProgress, application: PublishedVersion) -> str | None:
    """Return the node that has installed the published version, and is to take over next."""
    step = state.rollout_step
    is_current = step.version == application.version and step.publication == application.publication
    return step.node if is_current and step.state == RolloutState.MOVING else None


def describe_rollout_wait(version: str, step: RolloutStep, context: ClusterContext) -> str:
    """Return a status message that says what this node waits for before installing a version."""
    if step.state == RolloutState.WAITING:
        blocker = describe_rollout_reason(step.reason)
        return f"the rollout of version {version} is blocked: {blocker}"
    is_canary_of_start = context.node_name == context.stop.canary
    if context.node_name in context.stop.drained and not is_canary_of_start:
        return f"the node will install version {version} when `start` has ended the stop"
    if context.node_name in context.drained and not is_canary_of_start:
        return f"the node is drained, and will install version {version} after `undrain`"
    if step.node is None:
        return f"the node is waiting for its turn to install version {version}"
    if step.reason is None:
        return f"the node will install version {version} after {step.node}"
    delay = describe_rollout_reason(step.reason)
    return f"the node will install version {version} after {step.node} ({delay})"


def describe_version_trial(paths: Paths, version: str, result: CycleResult) -> str:
    """Return a status message for a node that has installed a new version and is to test it."""
    if result.state.role == RolePhase.STARTING:
        if paths.disk_check_flag.exists():
            return f"version {version} will start when the check of the shared disk has ended"
        return (
            f"clients are not served until version {version} completes its first start,"
            f" which may take up to {result.context.start_timeout_seconds:.0f} s"
        )
    if result.state.has_role:
        return f"version {version} is running in its trial period"
    return f"version {version} is installed, and will be tested when the node becomes active"


def describe_version_setup(version: str, setup_problem: Reason | None) -> Reason:
    """Return a status message for a node that is installing a version."""
    if setup_problem and setup_problem.code == "setup_failed":
        message = f"the installation of version {version} will be retried: {setup_problem}"
    else:
        message = f"version {version} is being installed"
    return Reason("application_set_up", message, version=version, cause=setup_problem)
