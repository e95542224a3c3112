"""Runs the trial of operating system updates, which agent/rules/patch_trial.py judges.

A node with a service installs no updates unless this feature allows it, so an error here cannot let
an untried update through.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from agent.config.release import Release
from agent.packages.inventory import read_service_packages
from agent.protocol.context import ClusterContext
from agent.protocol.local_status import UpdateKind
from agent.protocol.patch_trial import ActivePeer, PatchTrial, PatchTrialFailure
from agent.rules.effects import CycleResult
from agent.rules.patch_trial import (
    has_good_peer,
    judge_patch_trial,
    track_outage,
    watch_active_peer,
)
from agent.runtime.feature import Feature
from agent.service.status import format_units
from agent.update.os_patching import (
    TRIAL_FAILED_DETAIL,
    PatchProgress,
    PatchStep,
    read_patch_progress,
    read_planned_updates,
    save_patch_progress,
)
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths
from agent.util.state_file import StateFile


def add_suspects(paths: Paths, failure: PatchTrialFailure) -> PatchTrialFailure:
    """Return a failure with the updates that the peers have installed and this node has not.

    If some of them belong to the service, only those are suspected.
    """
    planned = read_planned_updates(paths)
    changed = sorted(planned.keys() & read_service_packages(paths).keys())
    suspects = tuple(f"{name} {planned[name]}" for name in changed or sorted(planned))
    return failure._replace(changed_packages=tuple(changed), suspects=suspects)


def may_repeat_trial(
    paths: Paths, release: Release, failure: PatchTrialFailure, due_at: int
) -> bool:
    """Return whether the round of updates that was due at `due_at` may try a failed update again.

    A trial that fails costs an outage, so a weekly round tries only if a suspect has been replaced.
    """
    if due_at <= failure.due_at:
        return False
    if due_at == release.patch_requested_at or not failure.suspects:
        return True
    planned = {f"{name} {version}" for name, version in read_planned_updates(paths).items()}
    return not planned.issuperset(failure.suspects)


def describe_trial_failure(node_name: str, failure: PatchTrialFailure) -> NodeWarning:
    """Return the warning of a node that keeps its packages because they failed elsewhere."""
    packages = format_units(failure.changed_packages) or "none of the service's own packages"
    nodes = " and ".join(failure.updated_nodes)
    message = (
        f"the OS updates, which changed {packages}, failed their trial ({failure.cause}), so"
        f" {node_name} keeps its old packages and the active role"
    )
    remedy = (
        f"when a corrected update is out, run `active-passive patch`; or else replace {nodes}, or"
        " downgrade there (`apt-get install PACKAGE=OLD_VERSION`, a reboot, and `apt-mark hold"
        " PACKAGE` on every node), and then try the repair with"
        f" `active-passive switchover --to {failure.updated_nodes[0]}`"
    )
    return NodeWarning("update_trial_failed", message, remedy)


class PatchTrialFeature(Feature):
    """Lets this node install OS updates only while another node shows that the service works."""

    def start_run(self) -> None:
        """Load the trial. The times of the active peer are valid only until the next boot."""
        self.trial = StateFile(self.paths.config_dir / "patch_trial.json", PatchTrial())
        self.peer: StateFile[ActivePeer | None] = StateFile(
            self.paths.runtime_dir / "active_peer.json", None, ActivePeer | None
        )

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Return the context with the effects of the trial on this node's updates and its rank."""
        trial = self.trial.value
        software = context.software._replace(has_last_good_packages=bool(trial.failure))
        pending = software.pending_update
        release = self.node.release
        if release and pending and pending.kind == UpdateKind.OS_PATCH:
            due_at = int(pending.target)
            if release.patch_during_outage_at == due_at and trial.ended_outage_at != due_at:
                software = software._replace(awaits_trial=False)
            elif trial.failure and not may_repeat_trial(self.paths, release, trial.failure, due_at):
                software = software._replace(pending_update=None)
            elif has_good_peer(context, self.peer.value, trial):
                software = software._replace(awaits_trial=False)
        return context._replace(software=software)

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Follow the active peer, and end the round of updates if the trial has failed."""
        previous = self.peer.value
        peer = watch_active_peer(previous, result)
        self.peer.save(peer)
        trial = judge_patch_trial(self.trial.value, previous, peer, result)
        if trial.failure and trial.failure != self.trial.value.failure:
            trial = trial._replace(failure=add_suspects(self.paths, trial.failure))
        if result.context.software.is_patching:
            trial = trial._replace(failure=None)  # The old packages are being replaced.
        if release := self.node.release:
            trial = track_outage(trial, result, release.patch_during_outage_at)
        if trial != self.trial.value:
            self.trial.commit(trial)
        if trial.failure:
            self.end_round(trial.failure.due_at)
        return {}

    def end_round(self, due_at: int) -> None:
        """Record the round as failed, which also keeps an older agent from continuing it."""
        if read_patch_progress(self.paths) == PatchProgress(due_at, PatchStep.WAITING):
            failed = PatchProgress(due_at, PatchStep.FAILED, TRIAL_FAILED_DETAIL)
            save_patch_progress(self.paths, failed)

    def list_warnings(self, _result: CycleResult, /) -> Iterator[NodeWarning]:
        """Yield a warning from a failed trial until another node has served."""
        yield from self.find_problems()

    def find_problems(self) -> Iterator[NodeWarning]:
        """Yield the failed trial, if there is one."""
        if failure := self.trial.value.failure:
            yield describe_trial_failure(self.node.context.node_name, failure)
