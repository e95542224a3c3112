"""Runs the trial of operating system updates, which agent/rules/patch_trial.py judges.

A node with a service installs no updates unless this feature allows it, so an error here cannot let
an untried update through.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from agent.config.release import Release
from agent.packages.service_packages import read_service_packages
from agent.protocol.context import ClusterContext
from agent.protocol.local_status import UpdateKind
from agent.protocol.patch_trial_record import ActivePeer, PatchTrial, PatchTrialFailure
from agent.rules.effects import CycleResult
from agent.rules.patch_trial import (
    has_good_peer,
    judge_patch_trial,
    track_outage,
    watch_active_peer,
)
from agent.runtime.feature import Feature
from agent.service.service_status import format_units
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


def add_suspected_updates(paths: Paths, failure: PatchTrialFailure) -> PatchTrialFailure:
    """Add the package updates that have probably broken the service on the peers to `failure`.

    These are among the updates that this node has yet to install. If some of those are packages of
    the service, only they are suspected.
    """
    new_versions = read_planned_updates(paths)
    service_packages = sorted(new_versions.keys() & read_service_packages(paths).keys())
    suspected_packages = service_packages or sorted(new_versions)
    suspects = tuple(f"{name} {new_versions[name]}" for name in suspected_packages)
    return failure._replace(changed_packages=tuple(service_packages), suspects=suspects)


def may_retry_failed_updates(
    paths: Paths, release: Release, failure: PatchTrialFailure, due_at: int
) -> bool:
    """Return whether to try OS updates again, after earlier ones broke the service on a peer.

    `due_at` is the time at which the pending updates were scheduled. Another failure would cost an
    outage, so the weekly updates try again only once a suspected package has a different version.
    """
    if due_at <= failure.due_at:
        return False  # These are still the updates that failed.
    is_requested_by_operator = due_at == release.patch_requested_at
    if is_requested_by_operator or not failure.suspects:
        return True
    available = {f"{name} {version}" for name, version in read_planned_updates(paths).items()}
    return any(name_and_version not in available for name_and_version in failure.suspects)


def is_requested_as_repair(release: Release, trial: PatchTrial, due_at: int) -> bool:
    """Return whether updates were requested during an outage that this node has not ended since."""
    return release.patch_during_outage_at == due_at and trial.ended_outage_at != due_at


def describe_trial_failure(node_name: str, failure: PatchTrialFailure) -> NodeWarning:
    """Return the warning of a node that skips OS updates because they broke a peer's service."""
    packages = format_units(failure.changed_packages) or "none of the service's own packages"
    nodes = " and ".join(failure.updated_nodes)
    message = (
        f"the OS updates, which changed {packages}, failed their trial ({failure.cause}), so"
        f" {node_name} keeps its old packages"
    )
    remedy = (
        f"when a corrected update is out, run `active-passive patch`. Or replace {nodes}, or"
        " reboot them one at a time, each after running"
        " `active-passive shell NODE -- apt-get install PACKAGE=OLD_VERSION`. To keep that version,"
        " run `active-passive shell all -- apt-mark hold PACKAGE`. Then try the repair with"
        f" `active-passive switchover --to {failure.updated_nodes[0]}`"
    )
    return NodeWarning("update_trial_failed", message, remedy)


class PatchTrialFeature(Feature):
    """Lets this node install OS updates only while another node shows that the service works."""

    def start_run(self) -> None:
        """Load the trial. The times of the active peer are valid only until the next boot."""
        self.trial = StateFile(self.paths.config_dir / "patch_trial.json", PatchTrial())
        self.active_peer: StateFile[ActivePeer | None] = StateFile(
            self.paths.runtime_dir / "active_peer.json", None, ActivePeer | None
        )

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Decide whether this node's pending OS updates may start, must wait, or are cancelled.

        Pending updates arrive here with `awaits_trial` set, which makes them wait. It is cleared
        once the service has run well on a peer, so a bad package cannot reach the last good node.
        """
        trial = self.trial.value
        # If the updates have failed on a peer, the election prefers this node, which lacks them.
        software = context.software._replace(failed_trial=trial.failure)
        pending = software.pending_update
        release = self.node.release
        if not release or not pending or pending.kind != UpdateKind.OS_PATCH:
            return context._replace(software=software)
        due_at = int(pending.target)  # The time at which the updates were scheduled.
        if is_requested_as_repair(release, trial, due_at):
            # The service is down, so there is no good node to protect.
            software = software._replace(awaits_trial=False)
        elif trial.failure and not may_retry_failed_updates(
            self.paths, release, trial.failure, due_at
        ):
            software = software._replace(pending_update=None)
        elif has_good_peer(context, self.active_peer.value, trial):
            software = software._replace(awaits_trial=False)
        return context._replace(software=software)

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Watch the service on updated peers, and cancel this node's OS updates if it fails."""
        trial = self.observe_updated_peers(result)
        if result.context.software.is_patching:
            # This node is installing updates after all, so it no longer has the good old packages.
            trial = trial._replace(failure=None)
        if release := self.node.release:
            # Record whether the service has worked here since `patch` was run during an outage.
            trial = track_outage(trial, result, release.patch_during_outage_at)
        if trial != self.trial.value:
            self.trial.commit(trial)  # This syncs, because a failure must survive a power cut.
        if trial.failure:
            self.mark_updates_failed(trial.failure.due_at)
        software = result.context.software
        pending = software.pending_update
        is_judging = software.awaits_trial and pending and pending.target == trial.due_at
        return {"updates_on_trial": trial.peers_on_trial} if is_judging else {}

    def observe_updated_peers(self, result: CycleResult) -> PatchTrial:
        """Return the record of whether the service works on the peers that have the OS updates."""
        previous_peer = self.active_peer.value
        current_peer = watch_active_peer(previous_peer, result)
        self.active_peer.save(current_peer)
        trial = judge_patch_trial(self.trial.value, previous_peer, current_peer, result)
        if trial.failure and trial.failure != self.trial.value.failure:
            # The service has just failed, so note which package updates are probably to blame.
            return trial._replace(failure=add_suspected_updates(self.paths, trial.failure))
        return trial

    def mark_updates_failed(self, due_at: int) -> None:
        """Record the waiting updates as failed, which also keeps an older agent from resuming."""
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
