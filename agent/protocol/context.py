"""The inputs of an election: the cluster's nodes, the operator's directives and local status."""

from typing import NamedTuple

from agent.config.release import Release
from agent.config.service_stop import ServiceStop, read_service_stop
from agent.config.timing import CANARY_START_TIMEOUT_SECONDS, Timing
from agent.protocol.directory_report import DirectoryReport
from agent.protocol.local_status import (
    AlertStatus,
    LocalService,
    NodeProblems,
    SoftwareStatus,
    VersionStatus,
)


class ClusterContext(NamedTuple):
    """The cluster's configuration, the operator's directives, and this node's own status."""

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
    stop: ServiceStop = ServiceStop()  # Of the election, this only affects the time for a start.

    # The status of this node.
    software: SoftwareStatus = SoftwareStatus()
    application: VersionStatus = VersionStatus()
    service: LocalService = LocalService()
    problems: NodeProblems = NodeProblems()
    alerts: AlertStatus = AlertStatus()
    directories: DirectoryReport | None = None  # No election rule reads this.
    is_leaving: bool = False  # The agent is shutting down, and hands over the role first.

    @property
    def majority(self) -> int:
        """Return the smallest number of nodes that is more than half of the cluster."""
        return len(self.order) // 2 + 1

    @property
    def peers(self) -> tuple[str, ...]:
        """Return the names of all other nodes, in the operator's order."""
        return tuple(name for name in self.order if name != self.node_name)

    @property
    def may_migrate_data(self) -> bool:
        """Return whether a start may be the first one with this version, or with restored data."""
        return self.application.is_canary or self.application.is_first_start or bool(self.stop.node)

    @property
    def start_timeout_seconds(self) -> float:
        """Return how long the service may take to start, allowing time to migrate data."""
        if self.may_migrate_data:
            return max(self.service.start_seconds, CANARY_START_TIMEOUT_SECONDS)
        return self.service.start_seconds


def apply_release_directives(
    release: Release, context: ClusterContext, wall_seconds: float
) -> ClusterContext:
    """Return the context with the operator's node order, drains, switchover and failback applied.

    They come from `release`, the signed cluster configuration. A switchover prefers one node until
    it expires. The failback delay, for which a returning node waits, is converted from seconds to
    election cycles. Maintenance mode suspends switchovers and pending updates.
    """
    switchover = release.preferred
    if release.is_in_maintenance(wall_seconds):
        switchover = None
        context = context._replace(software=context.software._replace(pending_update=None))
    # Floor division of the negated value rounds up.
    failback_cycles = int(-(-release.settings.failback_seconds // context.timing.look_seconds))
    return context._replace(
        order=tuple(release.nodes),
        drained=tuple(release.drained),
        preferred_node=switchover.node if switchover and wall_seconds < switchover.until else None,
        failback_disabled=bool(release.find_no_failback_reason(wall_seconds)),
        failback_cycles=failback_cycles,
        stop=read_service_stop(release),
    )
