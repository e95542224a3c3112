"""The cluster as one of its nodes knows it, and what a release changes about it."""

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
    """What comes to one node after the other, and this one does not have yet."""

    kind: UpdateKind
    target: str | int
    reason: Reason  # an active node hands its role over for that
    skipped_node: str | None = None  # a node that is off, and for which updates don't wait


class RolloutStep(NamedTuple):
    """A decision of the active node about an application version (rules/application_rollout.py).

    All nodes copy the newest one, by term and number. So it outlives the node that made it.
    """

    term: Annotated[int, "term"] = 0  # of the tenure in which it was made
    number: Annotated[int, "number"] = 0  # within that tenure
    version: Annotated[str, "version"] = ""
    publication: Annotated[int, "publication"] = 0  # the operator may publish a version again
    # A plain string is a state that only a newer agent knows.
    state: Annotated[RolloutState | str, "state"] = RolloutState.NOT_STARTED
    node: Annotated[str, "node"] = ""  # which node does that
    reason: Annotated[str, "why"] = ""  # why it waits, takes longer, or has failed
    attempt: Annotated[int, "attempt"] = 0  # only grows: a node begins once with each
    switchover_until: Annotated[int, "switchover"] = (
        0  # until when the operator preferred a node then
    )

    @property
    def sort_key(self) -> tuple[int, int]:
        """Newer steps have a greater one."""
        return self.term, self.number


class LocalStatus(NamedTuple):
    """How this machine is."""

    pending_update: PendingUpdate | None = None  # what waits for its turn
    # Its agent, and the updates of its operating system.
    build: str = ""  # which loader.py this is
    is_proven: bool = True  # two runs have succeeded with this agent and its files
    on_trial: bool = False  # until it is proven, or taken back
    patch_level: int = 0  # when the updates were due that it has
    is_patching: bool = False  # it has begun with others, and is to show that it is well
    patch_failed: bool = False  # its last updates failed, or came to no end
    overdue_tasks: tuple[str, ...] = ()  # names of what should have happened here long ago
    proven_version: str | None = None  # its version, as a marker tells it
    installed_version: str = ""  # the version that is set up here, whether it has served or not
    application_error: str = ""  # why the release's version can't be set up here, or has failed
    rollout_step: RolloutStep = RolloutStep()  # the newest that this node knows
    is_canary: bool = False  # this node should take the role to try its application
    # The role, and what runs with it.
    service_units: tuple[str, ...] = ()  # units
    enabled_units: tuple[str, ...] = ()  # the same, without those that were disabled while they run
    job_due_times: Mapping[str, int] = {}  # when its timers next start their jobs
    start_seconds: float = 60
    stop_when_unfit: bool = False  # an active node that can't serve stops even if no other node can
    has_unflushed_data: bool = (
        False  # much that was written for the cluster's disk is not there yet
    )
    is_leaving: bool = False  # this node hands the role over, and stops
    outage_alert_sent: bool = False  # people were told that clients get nothing
    # What its features hold against this node.
    unfit_reason: Reason | None = None  # it could not serve
    unhealthy_reason: Reason | None = (
        None  # it has a fault, but while active it serves on if no other node can
    )
    avoid_reason: Reason | None = None  # it could serve, but others should
    unreachable_reason: Reason | None = None  # clients would get nothing from it

    @property
    def start_timeout_seconds(self) -> float:
        """How long a start may take. A new application may first change its data."""
        return max(self.start_seconds, CANARY_START_TIMEOUT_SECONDS if self.is_canary else 0)


class ClusterContext(NamedTuple):
    """The cluster as this node knows it, and what its operator wants."""

    node_name: str  # the name of this node
    order: tuple[str, ...]  # all nodes, in the operator's order
    keys: tuple[bytes, ...]  # oldest first; more than one only until all nodes have the new one
    timing: Timing
    # What the operator's release says.
    generation: int = 0  # its number, 0 for none
    drained: tuple[str, ...] = ()  # the nodes that must not be active
    preferred_node: str | None = None  # the node that comes first for a while
    failback_disabled: bool = False  # the active node stays, whatever the order
    failback_cycles: int = 0  # a node that comes back needs so many good looks
    local: LocalStatus = LocalStatus()

    @property
    def majority(self) -> int:
        """More than half of the nodes. Any two majorities share a node."""
        return len(self.order) // 2 + 1

    @property
    def peers(self) -> tuple[str, ...]:
        """All other nodes, in the operator's order."""
        return tuple(name for name in self.order if name != self.node_name)

    def with_local_status(self, **changes: Any) -> "ClusterContext":
        """The same cluster, with a machine that has changed."""
        return self._replace(local=self.local._replace(**changes))


def apply_release_directives(
    release: Release, members: ClusterContext, wall_seconds: float
) -> ClusterContext:
    """The members as this release wants them now."""
    maintained, look_seconds = release.is_in_maintenance(wall_seconds), members.timing.look_seconds
    prefer = None if maintained else release.preferred
    members = members.with_local_status(pending_update=None) if maintained else members
    return members._replace(
        order=tuple(release.nodes),
        drained=tuple(release.drained),
        preferred_node=prefer.node if prefer and wall_seconds < prefer.until else None,
        failback_disabled=bool(release.find_no_failback_reason(wall_seconds)),
        failback_cycles=int(-(-release.settings.failback_seconds // look_seconds)),
    )
