"""Describe a failed rollout of the application, for the web hook and the history."""

from typing import NamedTuple

from agent.protocol.rollout import RolloutState
from agent.protocol.rollout_reason import describe_rollout_reason
from agent.rules.effects import CycleResult
from agent.util.reason import Reason


class FailedRollout(NamedTuple):
    """A rollout that has failed. Publishing the same version again makes another rollout."""

    key: str
    reason: Reason
    term: int  # The active node of this term has decided that the rollout failed.


def find_failed_rollout(result: CycleResult) -> FailedRollout | None:
    """Return the newest rollout that this node knows of if it has failed, or else None."""
    step = result.context.application.rollout_step
    if step.state != RolloutState.FAILED:
        return None
    error = describe_rollout_reason(step.reason)
    message = f"version {step.version} failed on {step.node}: {error}"
    reason = Reason("application_failed", message, node=step.node, version=step.version)
    return FailedRollout(f"{step.version} {step.publication}", reason, step.term)
