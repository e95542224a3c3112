"""The inputs of an election: the cluster's nodes, the operator's directives and local status."""

from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

from agent.config.release import Release
from agent.config.timing import CANARY_START_TIMEOUT_SECONDS, Timing
from agent.util.reason import Reason
from agent.util.string_enum import StringEnum

AGENT_UPDATE_REASON = Reason("new_agent", "its agent is to be replaced")
OS_PATCH_REASON = Reason("new_updates", "its updates are to be installed")


class UpdateKind(StringEnum):
    """What a pending update changes on a node."""

    AGENT = "build"  # The agent, or the other files that a release installs.
    OS_PATCH = "patched"  # Updates of the operating system that have not begun.
    OS_PATCH_IN_PROGRESS = "restarts"  # The same once they have begun: they wait for nothing else.


class RolloutState(StringEnum):
    """The state of an application rollout. The values are in markers and `application.json`."""

    NOT_STARTED = ""
    WAITING = "waits"  # Something blocks the rollout.
    SETTING_UP = "sets up"  # The canary node installs the version.
    MOVING = "moves"  # The active role moves to the canary node.
    ON_TRIAL = "tries"  # The canary node serves with the version.
    PROVEN = "proven"  # The trial has passed, and the other nodes install the version.
    FAILED = "failed"


class PendingUpdate(NamedTuple):
    """An update that nodes install one at a time, and that this node still needs."""

    kind: UpdateKind
    target: str | int  # The agent build or the patch level to reach.
    reason: Reason  # An active node gives this reason when it hands over for the update.
    skipped_node: str | None = None  # An absent node that the operator chose not to wait for.


class RolloutStep(NamedTuple):
    """One decision of the active node in the rollout of an application version.

    All nodes copy the newest step, so it outlives the node that made it. The steps are decided in
    rules/application_rollout.py.
    """

    term: Annotated[int, "term"] = 0  # The term of the active node that made the step.
    number: Annotated[int, "number"] = 0  # This counts the steps within the term.
    version: Annotated[str, "version"] = ""
    # This tells apart repeated publications of the same version.
    publication: Annotated[int, "publication"] = 0
    # A plain string is a state that only a newer agent knows.
    state: Annotated[RolloutState | str, "state"] = RolloutState.NOT_STARTED
    node: Annotated[str, "node"] = ""  # The node that the step applies to, if any.
    reason: Annotated[str, "why"] = ""  # Why the rollout waits, is delayed, or has failed.
    attempt: Annotated[int, "attempt"] = 0  # This only grows. A node begins each attempt once.
    # The end of the operator's switchover when the step was made, or 0 if there was none.
    switchover_until: Annotated[int, "switchover"] = 0

    @property
    def sort_key(self) -> tuple[int, int]:
        """Return a key that orders rollout steps from oldest to newest."""
        return self.term, self.number


class LocalStatus(NamedTuple):
    """The facts about this node that affect its rank or are reported to its peers."""

    # The agent and the operating system.
    pending_update: PendingUpdate | None = None  # The update that waits for this node's turn.
    build: str = ""  # The hash that identifies the running loader.py.
    is_proven: bool = True  # Two runs have succeeded with this agent and its files.
    on_trial: bool = False  # A new agent has been neither proven nor rolled back yet.
    patch_level: int = 0  # The wall-clock time at which the installed OS patches were due.
    is_patching: bool = False  # Patching has begun, and the node has yet to prove healthy.
    patch_failed: bool = False  # The last patching failed or never finished.
    overdue_tasks: tuple[str, ...] = ()  # The recurring tasks that have failed for too long.

    # The application.
    proven_version: str | None = None  # See `Marker.proven_version`.
    installed_version: str = ""  # The version that is set up, whether or not it has served.
    application_error: str = ""  # Why the release's version cannot be set up or has failed.
    rollout_step: RolloutStep = RolloutStep()  # The newest step that this node knows.
    is_canary: bool = False  # This node should become active to try a new version.

    # The active role, and the service that runs with it.
    service_units: tuple[str, ...] = ()  # The systemd units of the service.
    enabled_units: tuple[str, ...] = ()  # The same, without those disabled while running.
    job_due_times: Mapping[str, int] = {}  # When each of the service's timers is next due.
    start_seconds: float = 60  # How long the service may take to start.
    stop_when_unfit: bool = False  # If unfit, step down even when no other node can take over.
    has_unflushed_data: bool = False  # Much data has yet to be written to the shared disk.
    is_leaving: bool = False  # The agent is shutting down, and hands over the role first.
    outage_alert_sent: bool = False  # The operator has been notified of the current outage.
    killed_stop: Reason | None = None  # The units that a recent demotion had to kill.

    # Problems that lower this node's rank.
    unfit_reason: Reason | None = None  # It cannot serve.
    unhealthy_reason: Reason | None = None  # It has a fault, but serves if no other node can.
    avoid_reason: Reason | None = None  # It can serve, but another node should.
    unreachable_reason: Reason | None = None  # Clients could not reach it.

    @property
    def start_timeout_seconds(self) -> float:
        """Return how long the service may take to start, allowing a new version to migrate data."""
        return max(self.start_seconds, CANARY_START_TIMEOUT_SECONDS if self.is_canary else 0)


class ClusterContext(NamedTuple):
    """The cluster's configuration and the operator's directives, as this node knows them."""

    node_name: str  # The name of this node.
    order: tuple[str, ...]  # All nodes, from most to least preferred.
    keys: tuple[bytes, ...]  # The cluster keys, oldest first. There are several during a rotation.
    timing: Timing

    # The operator's directives, from the current release.
    generation: int = 0  # The release's number, or 0 if there is no release.
    drained: tuple[str, ...] = ()  # The nodes that must not be active.
    preferred_node: str | None = None  # The target of a switchover that is in effect.
    failback_disabled: bool = False  # The active node keeps its role regardless of the order.
    failback_cycles: int = 0  # A returning node waits for this many successful cycles.

    local: LocalStatus = LocalStatus()

    @property
    def majority(self) -> int:
        """Return the smallest number of nodes that is more than half of the cluster."""
        return len(self.order) // 2 + 1

    @property
    def peers(self) -> tuple[str, ...]:
        """Return the names of all other nodes, in the operator's order."""
        return tuple(name for name in self.order if name != self.node_name)

    def with_local_status(self, **changes: Any) -> "ClusterContext":
        """Return a copy in which the given fields of the local status are replaced."""
        return self._replace(local=self.local._replace(**changes))


def apply_release_directives(
    release: Release, context: ClusterContext, wall_seconds: float
) -> ClusterContext:
    """Return the context with the release's node order, drains, switchover and failback applied.

    The release is the signed configuration that the operator publishes. A switchover prefers one
    node until it expires. The failback delay, for which a returning node waits, is converted from
    seconds to election cycles. Maintenance mode suspends switchovers and pending updates.
    """
    switchover = release.preferred
    if release.is_in_maintenance(wall_seconds):
        switchover = None
        context = context.with_local_status(pending_update=None)
    # Floor division of the negated value rounds up.
    failback_cycles = int(-(-release.settings.failback_seconds // context.timing.look_seconds))
    return context._replace(
        order=tuple(release.nodes),
        drained=tuple(release.drained),
        preferred_node=switchover.node if switchover and wall_seconds < switchover.until else None,
        failback_disabled=bool(release.find_no_failback_reason(wall_seconds)),
        failback_cycles=failback_cycles,
    )
