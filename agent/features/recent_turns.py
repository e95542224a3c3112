"""Remembers what `status` needs to explain an outage, and what systemd forgets at a demotion.

No election rule reads any of this.
"""

from collections.abc import Iterator, Mapping
from typing import Annotated, Any, NamedTuple

from agent.protocol.state import STARTING_OR_SERVING, RolePhase
from agent.reporting.outages import find_serving_node
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.service.service_status import ServiceStatus
from agent.util.node_warning import NodeWarning
from agent.util.state_file import StateFile

FAILURE_LEAD_SECONDS = 30  # The service may be failing for this long before the check says so.
MIN_CHECK_WAIT_SECONDS = 10  # The check of a sound service also fails while that is starting.


class RecentTurns(NamedTuple):
    """What this node has seen of the active role since it booted."""

    # The node that last served clients, and those that have held the role since.
    nodes: Annotated[tuple[str, ...], "nodes"] = ()
    term: Annotated[int, "term"] = 0  # The term of this node's last turn.
    # These times are on the raw monotonic clock. The first is when that turn began, or last began
    # to serve. Earlier errors are of another incident.
    began_at: Annotated[float | None, "began"] = None
    unserved_since: Annotated[float | None, "unserved_since"] = None
    failure: Annotated[str, "failure"] = ""  # How the service was failing in that turn.
    version: Annotated[str | None, "version"] = None  # The node's version of the service then.


def list_recently_active_nodes(previous: tuple[str, ...], result: CycleResult) -> tuple[str, ...]:
    """Return the node that last served clients, and those that have held the role since."""
    serving = find_serving_node(result)
    if serving and not result.cluster_outage:
        return (serving.name,)
    names = {name for name, heartbeat in result.view.markers.items() if heartbeat.is_active}
    if result.state.has_role:
        names.add(result.context.node_name)
    return tuple(sorted(names.union(previous)))


def is_start_failing(service: ServiceStatus) -> bool:
    """Return whether a unit keeps crashing, or the service check keeps failing."""
    if service.check_failure and service.check_wait_seconds >= MIN_CHECK_WAIT_SECONDS:
        return True
    return any(count > 1 for count in service.crash_counts.values())


def record_own_turn(turns: RecentTurns, result: CycleResult) -> RecentTurns:
    """Return the record after a cycle in which this node was starting or running the service."""
    state = result.state
    observation = result.view.observation
    if state.term != turns.term:
        turns = turns._replace(term=state.term, began_at=state.phase_since, unserved_since=None)
    if state.role == RolePhase.SERVING and not state.node_outage:
        if turns.unserved_since is not None:
            turns = turns._replace(began_at=observation.now_seconds)
        return turns._replace(unserved_since=None, failure="")
    application = result.context.application
    # The rollout reports the failure of a new version.
    if is_start_failing(observation.service) and not application.is_canary:
        failure = "; ".join(observation.service.list_failure_details())
        return turns._replace(failure=failure, version=application.proven_version)
    return turns


def is_failure_superseded(turns: RecentTurns, result: CycleResult) -> bool:
    """Return whether a passive node has another version, or reports its failure in another way."""
    if result.context.application.proven_version != turns.version:
        return True
    return bool(result.view.observation.service.failed_units or result.state.backoff.late_starts)


def compute_failing_seconds(turns: RecentTurns, result: CycleResult) -> int | None:
    """Return how long ago, at most, the service began to fail in this node's last turn, or None."""
    has_fault = result.state.node_outage or turns.failure
    if not has_fault or turns.began_at is None or turns.unserved_since is None:
        return None
    began_at = max(turns.began_at, turns.unserved_since - FAILURE_LEAD_SECONDS)
    return round(result.view.observation.now_seconds - began_at)


class RecentTurnsFeature(Feature):
    """Publishes how the service is failing, and warns if it was when this node lost the role."""

    def start_run(self) -> None:
        """Load the record."""
        self.saved = StateFile(self.paths.runtime_dir / "recent_turns.json", RecentTurns())

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Update the record, and return the entries for `status.json`."""
        state = result.state
        observation = result.view.observation
        turns = self.saved.value
        turns = turns._replace(nodes=list_recently_active_nodes(turns.nodes, result))
        if state.role in STARTING_OR_SERVING:
            turns = record_own_turn(turns, result)
        elif not state.has_role and is_failure_superseded(turns, result):
            turns = turns._replace(failure="")
        # A node may fail and step down within one cycle.
        is_serving = state.role == RolePhase.SERVING and not state.node_outage
        if turns.unserved_since is None and not is_serving:
            turns = turns._replace(unserved_since=observation.now_seconds)
        self.saved.save(turns)
        is_failing = state.role in STARTING_OR_SERVING and state.node_outage
        return {
            "recently_active": turns.nodes,
            "failing_seconds": compute_failing_seconds(turns, result),
            "crashes": observation.service.crash_counts if is_failing else {},
            "check_failure": observation.service.check_failure,
        }

    def list_warnings(self, result: CycleResult) -> Iterator[NodeWarning]:
        """Yield a warning if this node has lost the role while its service was failing."""
        failure = self.saved.value.failure
        if failure and not result.state.has_role:
            name = result.context.node_name
            retry = f"try the node again with `active-passive switchover --to {name}`"
            if result.context.stop.affects(name):
                retry = "run `active-passive start`"
            yield NodeWarning(
                "last_start_failed",
                f"the service was failing when the node was last active: {failure}",
                f"to see why, run `active-passive logs {name}`. When the cause is fixed, {retry}",
            )
