"""Let a node's version influence whether the node is elected as the active node."""

from agent.config.release import PublishedVersion
from agent.protocol.context import ClusterContext
from agent.protocol.rollout import RolloutState
from agent.protocol.rollout_reason import describe_rollout_reason
from agent.util.reason import Reason
from agent.version.rollout.node_progress import VersionProgress, VersionStage

OLDER_VERSION_REASON = Reason(
    "older_application", "another node has a newer version of the service"
)


def avoid_outdated_node(
    context: ClusterContext, state: VersionProgress, published: PublishedVersion
) -> ClusterContext:
    """Return the context with this node as a last resort if it has missed a successful rollout."""
    if context.problems.avoid_reason or not state.has_missed_proven_version:
        return context
    if published.is_preinstalled or state.is_turn_to_test(context.node_name):
        return context  # This node is ahead of the rollout step, not behind it.
    reason = OLDER_VERSION_REASON
    version = state.rollout_step.last_proven_version
    if version != published.version:  # The node can install only the published version.
        message = f"the node lacks the last proven version ({version}), and is only a last resort"
        reason = Reason("older_application", message, version=version)
    return context._replace(problems=context.problems._replace(avoid_reason=reason))


def adjust_rank_for_version(
    context: ClusterContext, state: VersionProgress, *, is_active: bool
) -> ClusterContext:
    """Return the context with this node favored or avoided in elections because of a rollout.

    The node that tests a new version (the canary) is favored. A node with a failed, outdated or
    untested version is avoided.
    """
    if state.stage == VersionStage.FAILED:
        return mark_version_failed(context, state)
    # A canary that was demoted during its trial is not favored until the rollout sends it back.
    is_taking_over = state.current_step.state == RolloutState.MOVING
    if state.is_turn_to_test(context.node_name) and (is_active or is_taking_over):
        return favor_canary(context, state)
    problems = context.problems
    if problems.avoid_reason:
        return context  # Another feature has already lowered this node's rank.
    reason = find_version_avoid_reason(state, is_active=is_active)
    return context._replace(problems=problems._replace(avoid_reason=reason))


def mark_version_failed(context: ClusterContext, state: VersionProgress) -> ClusterContext:
    """Return the context with this node as a last resort, because its new version has failed."""
    error = describe_rollout_reason(state.failure_reason)
    reason = Reason(
        "application_failed",
        f"the new version failed: {error}",
        version=state.version,
        unit=state.failed_unit,
    )
    return context._replace(problems=context.problems._replace(failed_version_reason=reason))


def favor_canary(context: ClusterContext, state: VersionProgress) -> ClusterContext:
    """Return a context in which this node wins and keeps the active role to test a new version."""
    application = context.application._replace(is_canary=True)
    # A pending agent or OS update would make the node hand over in the middle of the trial.
    software = context.software._replace(pending_update=None)
    problems = context.problems
    if not state.is_warmed_up:
        # Health checks that query the service fail until it has been running for a while.
        problems = problems._replace(unhealthy_reason=None)
    return context._replace(application=application, software=software, problems=problems)


def find_version_avoid_reason(state: VersionProgress, *, is_active: bool) -> Reason | None:
    """Return why this node's version makes it a poor choice to serve, or None."""
    has_passed_elsewhere = state.current_step.state == RolloutState.PROVEN
    if has_passed_elsewhere and state.stage != VersionStage.PROVEN:
        return OLDER_VERSION_REASON
    has_never_served = state.stage == VersionStage.FIRST_VERSION and not is_active
    if has_never_served or state.stage == VersionStage.IN_PROGRESS:
        message = "the node's version of the service has not served clients yet"
        return Reason("application_untried", message)
    return None
