"""Describe a failed rollout of a new version of the service, for the webhook and the history."""

from typing import NamedTuple

from agent.protocol.rollout import RolloutState
from agent.protocol.rollout_reason import describe_rollout_reason
from agent.rules.effects import CycleResult
from agent.util.reason import Reason


class FailedRollout(NamedTuple):
    """A rollout that has failed."""

    id: str
    reason: Reason
    decided_in_term: int  # The active node of this election term has declared the failure.


def find_failed_rollout(result: CycleResult) -> FailedRollout | None:
    """Return the latest rollout of a new service version if it has failed, or else None."""
    rollout = result.context.application.rollout_step
    if rollout.state != RolloutState.FAILED:
        return None
    error = describe_rollout_reason(rollout.reason)
    message = f"version {rollout.version} failed on {rollout.node}: {error}"
    return FailedRollout(
        # An operator can publish the same version again, which is another rollout.
        id=f"{rollout.version} {rollout.publication}",
        reason=Reason("application_failed", message, node=rollout.node, version=rollout.version),
        decided_in_term=rollout.term,
    )
