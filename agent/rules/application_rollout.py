"""What the active node decides about a new version of the application.

Votes make it unique. So it decides alone, and writes each step down for whoever is active next.
docs/protocol.md section 9 has the steps as a table.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from agent.config.release import Application, Release
from agent.protocol.context import ClusterContext, RolloutState, RolloutStep, UpdateKind
from agent.protocol.marker import Marker, Markers
from agent.rules.effects import CycleResult
from agent.rules.ranking import is_manually_stopped

ROLLOUT_SETUP_TIMEOUT_SECONDS = 3600.0
"""`setup.sh` may take so long, and a service until all of it runs."""
ROLLOUT_ABSENCE_TIMEOUT_SECONDS = 600.0
"""A node may be away for so long while it is at a new version, or not be able to take the role."""
ROLLOUT_RETRY_SECONDS = 60.0
"""A `setup.sh` that failed may try again for so long."""

ROLLOUT_ROLE_LOST = "it lost the role before it had served for long enough"
ROLLOUT_NODE_DRAINED = "it was drained before it had served with it"
ROLLOUT_NODE_UNREACHABLE = "it does not answer"
ROLLOUT_SETUP_HUNG_PREFIX = "setup.sh has not ended on"


def find_newest_rollout_step(step: RolloutStep, markers: Markers) -> RolloutStep:
    """The last decision that this node can know of."""
    return max(
        [step, *(marker.rollout_step for marker in markers.values())], key=lambda one: one.sort_key
    )


def is_step_committed(step: RolloutStep, members: ClusterContext, markers: Markers) -> bool:
    """Whether a majority shows it, and so whoever is active next knows it."""
    shown = [members.local.rollout_step, *(marker.rollout_step for marker in markers.values())]
    return sum(one.sort_key >= step.sort_key for one in shown) >= members.majority


class RolloutContext(NamedTuple):
    """What the active node knows when it decides."""

    last_step: RolloutStep
    blocked_seconds: float  # for which the reason of that one has held it up, all times together
    release: Release
    target: Application  # of that release
    cycle_result: CycleResult

    @property
    def eligible_peers(self) -> Mapping[str, Marker]:
        """The other nodes that are there, without those on which an operator works."""
        drained = self.cycle_result.context.drained
        return {n: m for n, m in self.cycle_result.view.markers.items() if n not in drained}

    @property
    def is_target_unchanged(self) -> bool:
        """Whether the last step is about what the operator wants now."""
        last, wanted = self.last_step, self.target
        return (last.version, last.publication) == (wanted.version, wanted.publication)

    def make_step(
        self,
        state: RolloutState | str,
        node: str = "",
        reason: str = "",
        *,
        new_attempt: bool = False,
    ) -> RolloutStep:
        """A new decision, or the last one if that says the same."""
        last, term, prefer = self.last_step, self.cycle_result.state.term, self.release.preferred
        new_attempt = new_attempt or not self.is_target_unchanged
        if (last.state, last.node, last.reason) == (state, node, reason) and not new_attempt:
            return last
        return RolloutStep(
            term=term,
            number=last.number + 1 if last.term == term else 1,
            version=self.target.version,
            publication=self.target.publication,
            state=state,
            node=node,
            reason=reason,
            attempt=last.attempt + 1 if new_attempt else last.attempt,
            switchover_until=prefer.until if prefer else 0,
        )


def decide_rollout_step(lead: RolloutContext) -> RolloutStep:
    """What the active node decides after a look: the last step, while that is under way."""
    last, prefer = lead.last_step, lead.release.preferred
    if not lead.is_target_unchanged:
        return choose_canary(lead)
    if last.state == RolloutState.FAILED and prefer and prefer.until != last.switchover_until:
        return (
            choose_canary(lead) if lead.cycle_result.context.preferred_node == last.node else last
        )
    return ROLLOUT_STEP_HANDLERS[last.state](lead)


def choose_canary(lead: RolloutContext) -> RolloutStep:
    """Choose the node that tries a version, or say what that waits for."""
    last, wanted, members = lead.last_step, lead.target.version, lead.cycle_result.context
    own, markers = members.local, lead.cycle_result.view.markers
    if wanted in {own.proven_version, *(marker.proven_version for marker in markers.values())}:
        return choose_next_rollout_node(lead)  # somebody has served with it
    if not last.version:  # the first one since nodes write steps down
        if own.proven_version is None and own.installed_version == wanted:
            return choose_next_rollout_node(lead)  # this node serves with it
        failed = next((name for name, marker in markers.items() if marker.application_error), "")
        if failed and not lead.target.publication:
            return lead.make_step(RolloutState.FAILED, failed, markers[failed].application_error)
    if own.installed_version == wanted:
        return lead.make_step(RolloutState.ON_TRIAL, members.node_name, new_attempt=True)
    # A node that has no other version first. The last in the order may be a small witness. A health
    # check may ask the service, and so fail on all passive nodes.
    others, order = lead.eligible_peers, members.order
    rank = {
        name: (
            name != last.node,
            bool(one.proven_version),
            bool(one.node_outage),
            order.index(name),
        )
        for name, one in others.items()
    }
    node = min(rank, key=lambda name: rank[name], default="")
    if why := next(iter_rollout_blockers(lead, node), ""):
        return lead.make_step(
            RolloutState.WAITING, last.node if lead.is_target_unchanged else "", why
        )
    return lead.make_step(RolloutState.SETTING_UP, node, new_attempt=True)


def advance_waiting_step(lead: RolloutContext) -> RolloutStep:
    """No other node gets a version while the one that has begun with it is away."""
    last, members = lead.last_step, lead.cycle_result.context
    if last.node in members.drained:
        return lead.make_step(RolloutState.FAILED, last.node, ROLLOUT_NODE_DRAINED)
    if last.node in ("", members.node_name, *lead.cycle_result.view.markers):
        return choose_canary(lead)
    is_late = (
        last.reason == ROLLOUT_NODE_UNREACHABLE
        and lead.blocked_seconds > ROLLOUT_ABSENCE_TIMEOUT_SECONDS
    )
    return lead.make_step(
        RolloutState.FAILED if is_late else RolloutState.WAITING,
        last.node,
        ROLLOUT_NODE_UNREACHABLE,
    )


def iter_rollout_blockers(lead: RolloutContext, node: str) -> Iterator[str]:
    """What a version waits for before this node may set it up or try it."""
    outcome, markers = lead.cycle_result, lead.cycle_result.view.markers
    members, own = outcome.context, outcome.context.local
    if not node:
        yield "no other node is there that could try it"
    if lead.release.is_in_maintenance(outcome.view.observation.wall_seconds):
        yield "the maintenance ends first"
    # This node may be the last to get it: perhaps no other one can take the role before the trial.
    is_old = own.pending_update is not None and own.pending_update.kind == UpdateKind.AGENT
    build = lead.release.build if is_old else own.build
    for marker in markers.values():
        if (
            marker.installed_version is None
            or marker.build != build
            or (is_old and not marker.is_proven)
        ):
            yield "all nodes get the new agent first"
    if node in markers and not markers[node].is_proven:
        yield f"{node} first proves its new agent, or its updates"
    if is_manually_stopped(members, outcome.state, outcome.view.observation.service):
        yield "somebody has stopped the service"
    if members.preferred_node not in (None, node):
        yield f"{members.preferred_node} is preferred: `switchover off` ends that"


def advance_setup_step(lead: RolloutContext) -> RolloutStep:
    """A node sets the version up: move the role there once it has."""
    last, members, node = lead.last_step, lead.cycle_result.context, lead.last_step.node
    marker = lead.cycle_result.view.markers.get(node)
    if node == members.node_name:  # it had to serve before it could begin
        return choose_canary(lead)
    if node in members.drained:
        return lead.make_step(RolloutState.FAILED, node, ROLLOUT_NODE_DRAINED)
    has_read = marker is not None and marker.rollout_step.sort_key >= last.sort_key
    is_ready = (
        marker is not None
        and marker.installed_version == last.version
        and not marker.application_error
    )
    if marker and has_read and is_ready and marker.is_proven:
        if members.local.enabled_units and not marker.enabled_units:
            return lead.make_step(RolloutState.FAILED, node, "no unit of it runs with the role")
        why = next(iter_rollout_blockers(lead, node), "")
        return (
            lead.make_step(RolloutState.WAITING, node, why)
            if why
            else lead.make_step(RolloutState.MOVING, node)
        )
    trouble = marker.application_error if marker and has_read else last.reason
    trouble = trouble if marker else ROLLOUT_NODE_UNREACHABLE
    if trouble != last.reason:
        return lead.make_step(RolloutState.SETTING_UP, node, trouble)
    limit_seconds = {
        "": ROLLOUT_SETUP_TIMEOUT_SECONDS,
        ROLLOUT_NODE_UNREACHABLE: ROLLOUT_ABSENCE_TIMEOUT_SECONDS,
    }.get(trouble, ROLLOUT_RETRY_SECONDS)
    late = (
        trouble
        or f"its setup.sh has not ended within {ROLLOUT_SETUP_TIMEOUT_SECONDS / 60:.0f} minutes"
    )
    return (
        lead.make_step(RolloutState.FAILED, node, late)
        if lead.blocked_seconds > limit_seconds
        else last
    )


def advance_trial_step(lead: RolloutContext) -> RolloutStep:
    """The role moves to a node, which tries the version: wait for what that says of it."""
    last, members, node = lead.last_step, lead.cycle_result.context, lead.last_step.node
    trier = members.local if node == members.node_name else lead.cycle_result.view.markers.get(node)
    if trier and trier.proven_version == last.version:
        return choose_next_rollout_node(lead)
    if trier and trier.application_error:
        return lead.make_step(RolloutState.FAILED, node, trier.application_error)
    if node in members.drained:
        return lead.make_step(RolloutState.FAILED, node, ROLLOUT_NODE_DRAINED)
    return advance_undecided_trial(lead)


def advance_undecided_trial(lead: RolloutContext) -> RolloutStep:
    """Nobody knows yet how good the version is. The role should be where it is tried."""
    last, members, node = lead.last_step, lead.cycle_result.context, lead.last_step.node
    is_here = node == members.node_name
    if is_here and last.state == RolloutState.MOVING:
        return lead.make_step(RolloutState.ON_TRIAL, node, last.reason)
    if (
        last.term != lead.cycle_result.state.term
    ):  # a lost lease says nothing against the version: once
        again = lead.make_step(
            RolloutState.ON_TRIAL if is_here else RolloutState.MOVING, node, ROLLOUT_ROLE_LOST
        )
        return (
            lead.make_step(RolloutState.FAILED, node, f"{ROLLOUT_ROLE_LOST}, twice")
            if last.reason == ROLLOUT_ROLE_LOST
            else again
        )
    if not is_here and (why := next(iter_rollout_blockers(lead, node), "")):
        return lead.make_step(RolloutState.WAITING, node, why)
    job = "" if is_here else (lead.cycle_result.view.observation.service.running_job or "")
    if last.reason not in (
        ROLLOUT_ROLE_LOST,
        job and f"{job} ends first",
    ):  # from now on another limit counts
        return lead.make_step(last.state, node, job and f"{job} ends first")
    limit_seconds = (
        ROLLOUT_SETUP_TIMEOUT_SECONDS if is_here or job else ROLLOUT_ABSENCE_TIMEOUT_SECONDS
    )
    late = "it never served for long enough" if is_here else "it has not taken the role"
    return (
        lead.make_step(RolloutState.FAILED, node, late)
        if lead.blocked_seconds > limit_seconds
        else last
    )


def advance_proven_step(lead: RolloutContext) -> RolloutStep:
    """It has served, and the others get it: until all have, what fails with it has failed."""
    last, members, markers = (
        lead.last_step,
        lead.cycle_result.context,
        lead.cycle_result.view.markers,
    )
    ill = {
        name: one.application_error
        for name, one in markers.items()
        if one.installed_version == last.version
    }
    ill[members.node_name] = members.local.application_error * (
        members.local.installed_version == last.version
    )
    node = next((name for name, why in ill.items() if why), "")
    return (
        lead.make_step(RolloutState.FAILED, node, ill[node])
        if last.node and node
        else choose_next_rollout_node(lead)
    )


def choose_next_rollout_node(lead: RolloutContext) -> RolloutStep:
    """Name the next node that gets a version with which one has served; none if all have it."""
    last, members, others = lead.last_step, lead.cycle_result.context, lead.eligible_peers
    is_spreading = lead.is_target_unchanged and last.state == RolloutState.PROVEN
    late = last.reason if is_spreading else ""
    able = [
        n
        for n, m in others.items()
        if m.proven_version != lead.target.version and not m.application_error
    ]
    if is_spreading and last.node in able:
        if lead.blocked_seconds < ROLLOUT_SETUP_TIMEOUT_SECONDS:
            return last
        # what else was ordered does not wait for it
        late = f"{late or ROLLOUT_SETUP_HUNG_PREFIX} {last.node}"
    able = [name for name in able if others[name].is_proven and name not in late.split()]
    if lead.release.is_in_maintenance(lead.cycle_result.view.observation.wall_seconds):
        able = []
    return lead.make_step(RolloutState.PROVEN, min(able, key=members.order.index, default=""), late)


ROLLOUT_STEP_HANDLERS: Mapping[str, Callable[[RolloutContext], RolloutStep]] = {
    RolloutState.WAITING: advance_waiting_step,
    RolloutState.SETTING_UP: advance_setup_step,
    RolloutState.MOVING: advance_trial_step,
    RolloutState.ON_TRIAL: advance_trial_step,
    RolloutState.PROVEN: advance_proven_step,
    RolloutState.FAILED: lambda lead: lead.last_step,
}
"""What follows each step."""
