"""The state machine with which the active node rolls out a new version.

One node, the canary, installs the version and serves with it on trial before the others get it.
Only one node is active, so it decides alone. It publishes each decision as a rollout step, so that
the next active node can continue. docs/protocol.md lists the states. These are the special cases:

- While the node of the last step is unreachable, no other node installs any version, unless a
  majority would remain without both. Draining the node ends the wait.
- A canary that loses the active role gets one more attempt before the version counts as failed.
- The rollout fails if the canary is drained while it installs or tests the version. Any other
  drained node is skipped.
- A version skips its trial if it is the last one that has passed a trial on the active node, or a
  recent one that has passed a trial on an undrained peer. Recent means the cluster's last proven
  version, or the version before it while the rollout of the newer one is incomplete. An older
  version gets a new trial, because the data may have changed since that version last ran.
- A version that differs only in its build is tried in place, on the active node. That trial has
  one attempt, because the version may be what has brought the node down.
- A version that is published during a stop waits until `start` names a canary.
- If a new cluster's first version cannot be installed on any node, no node becomes active to roll
  out a correction. See agent/version/rollout/recovery.py.
"""

from collections.abc import Callable, Mapping

from agent.config.timing import MAX_JOB_WAIT_SECONDS
from agent.protocol.context import ClusterContext
from agent.protocol.marker import Marker, Markers
from agent.protocol.rank import Tier
from agent.protocol.rollout import SWITCH_INTERRUPTED, RolloutState, RolloutStep
from agent.protocol.rollout_reason import (
    AwaitedNode,
    CanaryProblem,
    DelayingJob,
    RolloutReason,
    SkippedNodes,
)
from agent.protocol.state import RolePhase
from agent.rules.rollout_canary import (
    choose_canary,
    find_rollout_blocker,
    is_agent_update_pending,
    is_declining_takeover,
)
from agent.rules.rollout_context import RolloutContext

ROLLOUT_SETUP_TIMEOUT_SECONDS = 3600.0
"""The time allowed for `setup.sh`, and for the service to get through its trial."""
ROLLOUT_ABSENCE_TIMEOUT_SECONDS = 600.0
"""How long the canary may be unreachable, or fail to take the active role."""
ROLLOUT_RETRY_SECONDS = 60.0
"""How long a failing `setup.sh` is retried, and how long a deploy in place awaits a start."""
START_BLOCKER = "the active node is starting the service"


def find_newest_rollout_step(step: RolloutStep, markers: Markers) -> RolloutStep:
    """Return the newest rollout step among `step` and those in the peers' markers (heartbeats)."""
    peer_steps = [marker.rollout_step for marker in markers.values()]
    return max([step, *peer_steps], key=lambda candidate: candidate.sort_key)


def is_step_committed(step: RolloutStep, context: ClusterContext, markers: Markers) -> bool:
    """Return whether a majority of the nodes know a rollout step, so that it survives a failover.

    Each node repeats the newest step that it knows in its marker (heartbeat). The next active node
    needs the votes of a majority, so at least one of its voters has the step.
    """
    known_steps = [marker.rollout_step for marker in markers.values()]
    known_steps.append(context.application.rollout_step)
    informed_nodes = sum(known_step.is_at_least_as_new_as(step) for known_step in known_steps)
    return informed_nodes >= context.majority


def decide_rollout_step(rollout: RolloutContext) -> RolloutStep:
    """Return the next step of the rollout, or the last step if nothing has changed.

    An installation can cut a node off, for example by enabling a firewall. The next version may do
    the same, so the rollout does not go on to a node whose loss would cost the majority.
    """
    if rollout.own_status.is_switching and not rollout.is_target_unchanged:
        return rollout.last_step  # This node first has to have one whole version again.
    step = propose_rollout_step(rollout)
    awaited_node = find_awaited_node(rollout)
    if awaited_node is None:
        return rollout.make_final_step(step) if completes_rollout(rollout, step) else step
    if step.node == awaited_node or step.state == RolloutState.FAILED:
        return step
    # This wait never fails the version, which may be the good one that the other nodes still run.
    state = RolloutState.PROVEN if step.state == RolloutState.PROVEN else RolloutState.WAITING
    return rollout.make_step(state, None, AwaitedNode(awaited_node))


def completes_rollout(rollout: RolloutContext, step: RolloutStep) -> bool:
    """Return whether a step is the first at which all available nodes have the proven version.

    A step without a node is not enough, because the rollout may only have paused.
    """
    if step.is_rolled_out or step.state != RolloutState.PROVEN or step.node is not None:
        return False
    if find_outdated_peers(rollout).keys() - get_skipped_nodes(rollout):
        return False
    # If only this node has to go back, watching the version could not spare any other node.
    is_going_back = step.version == rollout.last_step.previous_version
    return is_going_back or rollout.own_status.proven_version == step.version


def find_awaited_node(rollout: RolloutContext) -> str | None:
    """Return the node of the last step if it is unreachable and no further node can be spared."""
    node = rollout.last_step.latest_node
    peers = rollout.reachable_peers
    if node not in rollout.cluster.peers or node in peers or rollout.is_drained(node):
        return None
    # Without one more peer, the rest and this node would be as many as the peers are now.
    can_spare_another = len(peers) >= rollout.cluster.majority
    return None if can_spare_another else node


def propose_rollout_step(rollout: RolloutContext) -> RolloutStep:
    """Return the rollout step that follows from the last one, without regard to the majority.

    A newly published version starts the rollout over. Otherwise the handler for the current state
    decides.
    """
    if should_wait_for_start(rollout):
        return rollout.make_step(RolloutState.WAITING, None, "the service is stopped until `start`")
    if not rollout.is_target_unchanged:
        return begin_rollout(rollout)
    step = rollout.last_step
    handler = ROLLOUT_STEP_HANDLERS.get(step.state)
    if handler is None:
        return step  # Only a newer agent knows this state, and how to go on from it.
    return handler(rollout)


def should_wait_for_start(rollout: RolloutContext) -> bool:
    """Return whether a version that was published during a stop needs `start` to name a canary."""
    if not rollout.cluster.stop.version or rollout.canary_of_start:
        return False
    if rollout.own_status.proven_version == rollout.target.version:
        return False
    has_verdict = rollout.last_step.state in (RolloutState.PROVEN, RolloutState.FAILED)
    return not (rollout.is_target_unchanged and has_verdict)


# The beginning of a rollout.


def begin_rollout(rollout: RolloutContext) -> RolloutStep:
    """Return the first step of rolling out a version, which normally picks a node to test it."""
    if rollout.own_status.is_switching:
        return rollout.make_step(RolloutState.WAITING, None, "the last trial is being undone")
    if has_target_version_served(rollout) and not may_go_back_in_place(rollout):
        return choose_next_rollout_node(rollout)  # The version needs no trial.
    if failed_step := adopt_failure_from_before_first_rollout(rollout):
        return failed_step
    is_installed = rollout.own_status.installed_version == rollout.target.version
    # `start` gives its canary the data only after it has seen the version installed there.
    if is_installed or rollout.active_node == rollout.canary_of_start:
        return rollout.make_new_attempt(RolloutState.ON_TRIAL, rollout.active_node)
    return begin_switch(rollout) if may_switch_in_place(rollout) else start_canary_setup(rollout)


def is_first_rollout(rollout: RolloutContext) -> bool:
    """Return whether this node has never seen a rollout step, for any version."""
    return not rollout.last_step.version


def has_target_version_served(rollout: RolloutContext) -> bool:
    """Return whether the published version has served recently enough to skip its trial."""
    version = rollout.target.version
    local = rollout.own_status
    if local.proven_version == version:
        return True
    # A peer that is or was away may have kept its version for months, while the data has changed.
    peer_versions = {marker.proven_version for marker in rollout.eligible_peers.values()}
    if version in peer_versions and not rollout.last_step.is_outdated_version(version):
        return True
    # In a new cluster, the active node serves with the version that it installed at its first boot.
    has_had_no_other_version = local.proven_version is None and is_first_rollout(rollout)
    return has_had_no_other_version and local.installed_version == version


def adopt_failure_from_before_first_rollout(rollout: RolloutContext) -> RolloutStep | None:
    """Return a step that fails the first rollout if a peer reports its failure, or None.

    Before the first rollout, nodes install a version without being told to. Their failure does not
    count if the operator has published the version again in order to retry it.
    """
    was_published_again = rollout.target.publication != 0
    if was_published_again or not is_first_rollout(rollout):
        return None
    for name, marker in rollout.reachable_peers.items():
        if marker.application_error:
            return rollout.make_failed_step(name, marker.application_error)
    return None


def start_canary_setup(rollout: RolloutContext) -> RolloutStep:
    """Return the step that tells a canary node to install the new version, or says why it can't."""
    canary = choose_canary(rollout)
    blocker = find_rollout_blocker(rollout, canary)
    if blocker is None:
        return rollout.make_new_attempt(RolloutState.SETTING_UP, canary)
    # Keep the name of a node that has begun to install this version, so that it is chosen again.
    previous_canary = rollout.last_step.node if rollout.is_target_unchanged else None
    return rollout.make_step(RolloutState.WAITING, previous_canary, blocker)


# The state `WAITING`.


def advance_waiting_step(rollout: RolloutContext) -> RolloutStep:
    """Return the next step of a blocked rollout, which resumes as soon as it can.

    If a canary node has already begun to install the new version, only that node may continue. The
    version may have broken the canary, and must not break a second node.
    """
    canary = rollout.last_step.node
    if canary is None:
        return begin_rollout(rollout)
    if rollout.is_drained(canary):
        return rollout.make_failed_step(canary, CanaryProblem.DRAINED)
    is_canary_reachable = canary == rollout.active_node or canary in rollout.reachable_peers
    if not is_canary_reachable:
        return wait_for_unreachable_canary(rollout)
    return begin_rollout(rollout)


def wait_for_unreachable_canary(rollout: RolloutContext) -> RolloutStep:
    """Return a step that waits for the unreachable canary node, or fails after a timeout."""
    step = rollout.last_step
    # `blocked_seconds` is how long the last step has been waiting. It counts toward the timeout
    # only if that step was already waiting because the canary was unreachable.
    was_unreachable = step.reason == CanaryProblem.UNREACHABLE
    if was_unreachable and rollout.blocked_seconds > ROLLOUT_ABSENCE_TIMEOUT_SECONDS:
        return rollout.make_failed_step(step.node, CanaryProblem.UNREACHABLE)
    return rollout.make_step(RolloutState.WAITING, step.node, CanaryProblem.UNREACHABLE)


# The state `SETTING_UP`.


def advance_setup_step(rollout: RolloutContext) -> RolloutStep:
    """Return the next step of a rollout while the canary node installs the new version."""
    step = rollout.last_step
    canary = step.node
    if canary == rollout.active_node:
        # A failover has made the canary active. An active node does not install, so start over.
        return begin_rollout(rollout)
    if rollout.is_drained(canary):
        return rollout.make_failed_step(canary, CanaryProblem.DRAINED)
    marker = rollout.get_marker(canary)
    if marker is None or not has_finished_setup(marker, step):
        return wait_for_canary_setup(rollout)
    return begin_handover_to_canary(rollout, marker)


def has_finished_setup(marker: Marker, step: RolloutStep) -> bool:
    """Return whether a peer's marker (heartbeat) shows that it has installed a step's version."""
    if not marker.rollout_step.is_at_least_as_new_as(step):
        return False  # The peer has not seen the step, so it may report on an earlier attempt.
    if not marker.is_proven:
        return False  # The peer's agent has been updated, and may still be rolled back.
    return marker.installed_version == step.version and marker.application_error is None


def wait_for_canary_setup(rollout: RolloutContext) -> RolloutStep:
    """Return a step that waits for the canary node's installation, or fails after a timeout."""
    step = rollout.last_step
    problem = find_canary_setup_problem(rollout)
    if problem != step.reason:
        # Each problem has its own timer, which runs while the step has that problem as its reason.
        return rollout.make_step(RolloutState.SETTING_UP, step.node, problem)
    timeout_seconds = get_setup_timeout_seconds(problem)
    if rollout.blocked_seconds <= timeout_seconds:
        return step
    timeout_message = f"setup.sh did not finish within {timeout_seconds / 60:.0f} minutes"
    return rollout.make_failed_step(step.node, problem or timeout_message)


def find_canary_setup_problem(rollout: RolloutContext) -> RolloutReason | None:
    """Return why the canary node can't install the new version, or None if no problem is known."""
    step = rollout.last_step
    marker = rollout.get_marker(step.node)
    if marker is None:
        return CanaryProblem.UNREACHABLE
    if marker.rollout_step.is_at_least_as_new_as(step):
        return marker.application_error
    # The canary has not seen the step, so its error may be outdated. Keep what is known.
    return step.reason


def get_setup_timeout_seconds(problem: RolloutReason | None) -> float:
    """Return how long the canary node's installation may take, given its current problem."""
    if problem is None:
        return ROLLOUT_SETUP_TIMEOUT_SECONDS
    if problem == CanaryProblem.UNREACHABLE:
        return ROLLOUT_ABSENCE_TIMEOUT_SECONDS
    return ROLLOUT_RETRY_SECONDS  # The installation has failed, and the canary is retrying it.


def begin_handover_to_canary(rollout: RolloutContext, canary_marker: Marker) -> RolloutStep:
    """Return the step that moves the active role to a canary node that has the new version."""
    canary = rollout.last_step.node
    has_service_now = bool(rollout.cluster.service.enabled_units)
    if has_service_now and not canary_marker.enabled_units:
        # The canary would become active and run nothing.
        message = "the new version has not enabled any systemd unit in active.target"
        return rollout.make_failed_step(canary, message)
    if blocker := find_rollout_blocker(rollout, canary):
        return rollout.make_step(RolloutState.WAITING, canary, blocker)
    return rollout.make_step(RolloutState.MOVING, canary)


# The states `MOVING` and `ON_TRIAL`.


def advance_trial_step(rollout: RolloutContext) -> RolloutStep:
    """Return the next step of a rollout while the canary node takes over and tests the version.

    The canary judges the version itself, and reports it either as proven or as failed.
    """
    step = rollout.last_step
    canary = step.node
    report = rollout.version_reports.get(canary) if canary else None
    if report and report.proven_version == step.version:
        return choose_next_rollout_node(rollout)
    if report and report.application_error:
        return rollout.make_failed_step(canary, report.application_error)
    if rollout.is_drained(canary):
        return rollout.make_failed_step(canary, CanaryProblem.DRAINED)
    if canary == rollout.active_node:
        return wait_for_trial_result(rollout)
    return wait_for_handover_to_canary(rollout)


def wait_for_handover_to_canary(rollout: RolloutContext) -> RolloutStep:
    """Return a step that waits for the canary node to become active, or fails after a timeout."""
    step = rollout.last_step
    if rollout.has_term_changed:
        return retry_interrupted_trial(rollout, RolloutState.MOVING)
    if blocker := find_rollout_blocker(rollout, step.node):
        return rollout.make_step(RolloutState.WAITING, step.node, blocker)
    job = find_job_delaying_handover(rollout)
    refusal = describe_declining_canary(rollout)
    if should_replace_delay_reason(step, refusal or job):
        return rollout.make_step(step.state, step.node, refusal or job)
    timeout_seconds = ROLLOUT_ABSENCE_TIMEOUT_SECONDS
    if job:
        timeout_seconds += MAX_JOB_WAIT_SECONDS
    if rollout.blocked_seconds > timeout_seconds:
        return rollout.make_failed_step(
            step.node, refusal or "the canary node did not become active in time"
        )
    return step


def describe_declining_canary(rollout: RolloutContext) -> str | None:
    """Return why the canary node does not ask for the active role, or None if it has no reason."""
    marker = rollout.get_marker(rollout.last_step.node)
    if marker and is_declining_takeover(marker):
        return f"{marker.sender} cannot take over, because {marker.node_outage}"
    return None


def wait_for_trial_result(rollout: RolloutContext) -> RolloutStep:
    """Return a step that waits while this node tests the new version, or fails after a timeout."""
    step = rollout.last_step
    if step.state == RolloutState.MOVING:
        # The active role has just arrived at this node, so the trial begins.
        return rollout.make_step(RolloutState.ON_TRIAL, step.node, step.reason)
    if rollout.has_term_changed:
        return retry_interrupted_trial(rollout, RolloutState.ON_TRIAL)
    if should_replace_delay_reason(step, delay=None):
        return rollout.make_step(RolloutState.ON_TRIAL, step.node, reason=None)
    if rollout.blocked_seconds > ROLLOUT_SETUP_TIMEOUT_SECONDS:
        message = "the new version did not stay healthy for a whole trial period"
        return rollout.make_failed_step(step.node, message)
    return step


def find_job_delaying_handover(rollout: RolloutContext) -> DelayingJob | None:
    """Return a job, such as a backup, that is still running on the active node, or None."""
    running_jobs = rollout.local_service.running_jobs
    return DelayingJob(running_jobs[0]) if running_jobs else None


def should_replace_delay_reason(step: RolloutStep, delay: RolloutReason | None) -> bool:
    """Return whether a rollout step's reason is outdated, given what now delays it, if anything.

    The reason matters because each reason has its own timer.
    """
    if step.reason == CanaryProblem.DEMOTED:
        return False  # This reason must stay, so that a second demotion is recognized.
    return step.reason != delay


def retry_interrupted_trial(rollout: RolloutContext, retry_state: RolloutState) -> RolloutStep:
    """Return the step that repeats a version's trial after a failover, or fails it the second time.

    The first failover need not be the version's fault. The network may have failed, for example.
    """
    step = rollout.last_step
    if step.reason == CanaryProblem.DEMOTED:
        return rollout.make_failed_step(step.node, CanaryProblem.DEMOTED_TWICE)
    return rollout.make_step(retry_state, step.node, CanaryProblem.DEMOTED)


# The state `SWITCHING`.


def may_switch_in_place(rollout: RolloutContext) -> bool:
    """Return whether this node can try the version itself, while a peer keeps a good one."""
    if rollout.canary_of_start or is_agent_update_pending(rollout.cluster.software):
        return False
    has_fallback = any(marker.proven_version for marker in rollout.eligible_peers.values())
    return rollout.own_status.can_switch and has_fallback


def may_go_back_in_place(rollout: RolloutContext) -> bool:
    """Return whether a switch spares the move to a peer that still has the published version."""
    is_current = rollout.own_status.proven_version == rollout.last_step.last_proven_version
    return is_current and may_switch_in_place(rollout) and is_serving_well(rollout)


def is_serving_well(rollout: RolloutContext) -> bool:
    """Return whether this node serves without a fault, and is not about to hand over."""
    election = rollout.cycle_result.state
    is_staying = election.rank.tier < Tier.LAST_RESORT_ACTIVE
    return election.role == RolePhase.SERVING and is_staying and not election.node_outage


def begin_switch(rollout: RolloutContext) -> RolloutStep:
    """Return the step that lets this node try the version in place, or says why it can't yet."""
    election = rollout.cycle_result.state
    step = rollout.last_step
    is_starting = election.role == RolePhase.STARTING and not rollout.local_service.failed_units
    has_waited = step.reason == START_BLOCKER and rollout.blocked_seconds > ROLLOUT_RETRY_SECONDS
    if is_starting and not has_waited:
        return rollout.make_step(RolloutState.WAITING, None, START_BLOCKER)
    if not is_serving_well(rollout):
        return start_canary_setup(rollout)  # This node could not bring the old version back.
    blocker = find_rollout_blocker(rollout, rollout.active_node)
    if not rollout.cluster.software.is_proven:
        blocker = f"an update on {rollout.active_node} is still in its trial period"
    if blocker:
        return rollout.make_step(RolloutState.WAITING, None, blocker)
    return rollout.make_new_attempt(RolloutState.SWITCHING, rollout.active_node)


def advance_switch_step(rollout: RolloutContext) -> RolloutStep:
    """Return the next step of a rollout while the active node tries the version in place."""
    step = rollout.last_step
    report = rollout.version_reports.get(step.node) if step.node else None
    if report and report.proven_version == step.version:
        return choose_next_rollout_node(rollout)
    error = report.application_error if report else None
    if error or rollout.has_term_changed:
        return rollout.make_failed_step(step.node, error or SWITCH_INTERRUPTED)
    local = rollout.own_status
    if not local.is_switching and not local.can_switch:
        return start_canary_setup(rollout)  # This node has found that it needs the installer.
    if rollout.blocked_seconds > ROLLOUT_SETUP_TIMEOUT_SECONDS + MAX_JOB_WAIT_SECONDS:
        return rollout.make_failed_step(step.node, "the deploy in place did not end in time")
    return step


# The state `PROVEN`.


def advance_proven_step(rollout: RolloutContext) -> RolloutStep:
    """Return the next step of a rollout whose version has passed its trial on the canary node.

    While other nodes are still installing the version, a failure on any node stops the rollout.
    """
    step = rollout.last_step
    is_any_node_installing = step.node is not None
    if is_any_node_installing:
        for name, report in rollout.version_reports.items():
            if report.installed_version == step.version and report.application_error:
                return rollout.make_failed_step(name, report.application_error)
    return choose_next_rollout_node(rollout)


def choose_next_rollout_node(rollout: RolloutContext) -> RolloutStep:
    """Return the rollout step that tells the next node to install the successfully tested version.

    Nodes install the version one at a time. The step names no node if all nodes have the version,
    or if none can install it at the moment.
    """
    skipped_nodes = get_skipped_nodes(rollout)
    if installing_node := find_installing_node(rollout):
        if rollout.blocked_seconds < ROLLOUT_SETUP_TIMEOUT_SECONDS:
            return rollout.last_step
        # Skip the node, so that it does not block the other nodes and updates forever.
        skipped_nodes = (*skipped_nodes, installing_node)
    next_node = find_next_node_to_install(rollout, skipped_nodes)
    reason = SkippedNodes(skipped_nodes) if skipped_nodes else None
    return rollout.make_step(RolloutState.PROVEN, next_node, reason)


def is_distributing_target_version(rollout: RolloutContext) -> bool:
    """Return whether the last rollout step had already approved the version for all nodes."""
    return rollout.is_target_unchanged and rollout.last_step.state == RolloutState.PROVEN


def get_skipped_nodes(rollout: RolloutContext) -> tuple[str, ...]:
    """Return the nodes that this rollout has skipped because their installation timed out."""
    reason = rollout.last_step.reason
    if is_distributing_target_version(rollout) and isinstance(reason, SkippedNodes):
        return reason.names
    return ()


def find_installing_node(rollout: RolloutContext) -> str | None:
    """Return the node that was told to install the tested version and is not done yet, or None."""
    node = rollout.last_step.node
    if is_distributing_target_version(rollout) and node in find_outdated_peers(rollout):
        return node
    return None


def find_outdated_peers(rollout: RolloutContext) -> Markers:
    """Return the eligible peers that lack the published version and have not failed with it."""
    return {
        name: marker
        for name, marker in rollout.eligible_peers.items()
        if marker.proven_version != rollout.target.version and marker.application_error is None
    }


def find_next_node_to_install(
    rollout: RolloutContext, skipped_nodes: tuple[str, ...]
) -> str | None:
    """Return the first node in the operator's order that can install the new version, or None."""
    if rollout.is_in_maintenance:
        return None
    outdated_peers = find_outdated_peers(rollout)
    for name in rollout.cluster.order:
        if name in skipped_nodes or name not in outdated_peers:
            continue
        # A node has to wait while its agent is on trial after an update.
        if outdated_peers[name].is_proven:
            return name
    return None


# The state `FAILED`.


def advance_failed_step(rollout: RolloutContext) -> RolloutStep:
    """Restart a failed rollout if the operator has asked for a retry, or else keep its step."""
    if has_operator_requested_retry(rollout):
        return begin_rollout(rollout)
    return rollout.last_step


def has_operator_requested_retry(rollout: RolloutContext) -> bool:
    """Return whether the operator has since asked to make the node that failed active again."""
    failed_step = rollout.last_step
    switchover = rollout.release.preferred
    if switchover is None or failed_step.node is None:
        return False
    # Each switchover is identified by the time at which it expires.
    is_new_switchover = switchover.until != failed_step.switchover_until
    return is_new_switchover and rollout.cluster.preferred_node == failed_step.node


ROLLOUT_STEP_HANDLERS: Mapping[str, Callable[[RolloutContext], RolloutStep]] = {
    RolloutState.WAITING: advance_waiting_step,
    RolloutState.SETTING_UP: advance_setup_step,
    RolloutState.MOVING: advance_trial_step,
    RolloutState.ON_TRIAL: advance_trial_step,
    RolloutState.SWITCHING: advance_switch_step,
    RolloutState.PROVEN: advance_proven_step,
    RolloutState.FAILED: advance_failed_step,
}
"""The function that decides the next step, for each state of a rollout."""
