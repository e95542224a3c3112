"""Follow when outages begin and end, so that the webhook and the history report the same ones.

All times are on the raw monotonic clock, which a clock step does not affect.
"""

from typing import Annotated, NamedTuple

from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult

LONG_OUTAGE_SECONDS = 35.0
"""An outage of this length is reported. The rest of a minute is for noticing it and for sending."""
MIN_UPTIME_SECONDS = 5.0
STABLE_UPTIME_SECONDS = 45.0
REQUIRED_UPTIME_SECONDS = (MIN_UPTIME_SECONDS, 15.0, STABLE_UPTIME_SECONDS)
"""How long the service must stay up to end an outage, after 0, 1 or more relapses in a row."""


class ServingNode(NamedTuple):
    """The node that answers the load balancer's probe, and its term."""

    name: str
    term: int


class Outage(NamedTuple):
    """A time in which this node saw nobody serve clients, except for moments."""

    began_at: Annotated[float, "began"]
    # The last time at which the node saw the outage while it was in contact with a majority.
    last_seen_at: Annotated[float, "confirmed"]
    was_start_seen: Annotated[bool, "start_seen"]
    was_end_seen: Annotated[bool, "end_seen"] = True

    @property
    def seconds(self) -> float:
        """How long the outage is known to have lasted."""
        return self.last_seen_at - self.began_at

    @property
    def is_long(self) -> bool:
        """Whether the outage is reported by itself, and not merely as a failover."""
        return self.seconds >= LONG_OUTAGE_SECONDS


class OutageTracker(NamedTuple):
    """Whether clients are served, as far as this node has seen since it booted."""

    outage: Annotated[Outage | None, "outage"] = None
    up_since: Annotated[float | None, "served"] = None  # This is None while the service is down.
    # How often in a row the service seemed to have recovered, but soon failed again.
    relapse_count: Annotated[int, "relapses"] = 0
    # The last time at which this node could tell whether clients are served.
    observed_at: Annotated[float, "observed"] = 0.0
    # The last two nodes that served while this node was watching without a gap.
    serving_nodes: Annotated[tuple[str, ...], "nodes"] = ()


def find_serving_node(result: CycleResult) -> ServingNode | None:
    """Return the node that serves clients, which may be this one, or None if none is seen to."""
    if result.state.role == RolePhase.SERVING:
        return ServingNode(result.context.node_name, result.state.term)
    for name, heartbeat in result.view.markers.items():
        # A peer is also active while its service starts or stops.
        if heartbeat.is_active and heartbeat.is_serving:
            return ServingNode(name, heartbeat.term or 0)
    return None


def sees_majority(result: CycleResult) -> bool:
    """Return whether this node and the peers that it is in contact with form a majority."""
    return len(result.view.markers) + 1 >= result.context.majority


def convert_to_unix_time(monotonic_seconds: float, result: CycleResult) -> float:
    """Convert a time on the raw monotonic clock, using both clocks' readings from a cycle."""
    observation = result.view.observation
    return observation.wall_seconds - (observation.now_seconds - monotonic_seconds)


def update_outage_tracker(tracker: OutageTracker, result: CycleResult) -> OutageTracker:
    """Begin, extend or end the cluster's current outage, given the result of an election cycle.

    An outage ends only after the service has stayed up for a while, so that a crash loop counts as
    one outage. That while is longer if the service has recently relapsed.
    """
    now = result.view.observation.now_seconds
    timing = result.context.timing
    # After a crash, nobody can tell for as long as the votes for the crashed node last.
    has_gap = now - tracker.observed_at > timing.promise_seconds + 3 * timing.look_seconds
    serving = find_serving_node(result)
    names = () if has_gap else tracker.serving_nodes
    if serving and serving.name not in names[-1:]:
        names = (*names[-1:], serving.name)
    tracker = tracker._replace(serving_nodes=names)
    if result.cluster_outage:
        return extend_outage(tracker, result, has_gap=has_gap)
    if not serving:
        return tracker  # The peers vote for a node that this one cannot reach.
    up_since = now if tracker.up_since is None else tracker.up_since
    outage = tracker.outage
    step = min(tracker.relapse_count, len(REQUIRED_UPTIME_SECONDS) - 1)
    if now - up_since >= REQUIRED_UPTIME_SECONDS[step]:
        outage = None
    elif outage and has_gap:
        outage = outage._replace(was_end_seen=False)
    return tracker._replace(outage=outage, up_since=up_since, observed_at=now)


def extend_outage(tracker: OutageTracker, result: CycleResult, *, has_gap: bool) -> OutageTracker:
    """Record a cycle without service. `has_gap` says that the node has missed earlier cycles."""
    now = result.view.observation.now_seconds
    outage = tracker.outage
    # A peer may have served clients while this node was away.
    has_missed_peer = has_gap and any(peer.is_active for peer in result.view.markers.values())
    if outage is None or has_missed_peer or not outage.was_end_seen:
        outage = Outage(now, now, was_start_seen=tracker.up_since is not None and not has_gap)
    if sees_majority(result):  # An isolated node cannot know whether the outage goes on.
        outage = outage._replace(last_seen_at=now)
        tracker = tracker._replace(observed_at=now)
    relapse_count = count_relapses(tracker, now)
    return tracker._replace(outage=outage, up_since=None, relapse_count=relapse_count)


def count_relapses(tracker: OutageTracker, failed_at: float) -> int:
    """Return how often in a row the service has failed soon after it seemed to have recovered."""
    if tracker.up_since is None:
        return tracker.relapse_count  # The service was already down.
    uptime_seconds = failed_at - tracker.up_since
    if uptime_seconds < MIN_UPTIME_SECONDS:
        return tracker.relapse_count  # This was too short to look like a recovery.
    if uptime_seconds < STABLE_UPTIME_SECONDS:
        return tracker.relapse_count + 1
    return 0


def format_outage_length(seconds: float) -> str:
    """Return the length of an outage in seconds, or in minutes if it is long."""
    if seconds < 600:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min"
