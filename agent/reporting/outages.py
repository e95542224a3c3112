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
MAX_UNOBSERVED_SECONDS = 30.0
"""A node that could not judge the cluster for this long does not know when an outage ended."""


class ServingNode(NamedTuple):
    """The node that answers the load balancer's probe, and its term."""

    name: str
    term: int


class Outage(NamedTuple):
    """A time in which this node saw nobody serve clients, except for moments."""

    began_at: Annotated[float, "began"]
    # The last time at which the node saw the outage while it was in contact with a majority.
    last_seen_at: Annotated[float, "confirmed"]
    was_start_seen: Annotated[bool, "start_seen"]  # This is False if the node booted during it.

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
    if result.cluster_outage:
        was_up = tracker.up_since is not None
        outage = tracker.outage or Outage(began_at=now, last_seen_at=now, was_start_seen=was_up)
        if sees_majority(result):  # An isolated node cannot know whether the outage goes on.
            outage = outage._replace(last_seen_at=now)
        return OutageTracker(outage, up_since=None, relapse_count=count_relapses(tracker, now))
    if not find_serving_node(result):
        return tracker  # The peers vote for a node that this one cannot reach.
    up_since = now if tracker.up_since is None else tracker.up_since
    tracker = tracker._replace(up_since=up_since)
    if tracker.outage is None:
        return tracker
    step = min(tracker.relapse_count, len(REQUIRED_UPTIME_SECONDS) - 1)
    has_stayed_up = now - up_since >= REQUIRED_UPTIME_SECONDS[step]
    # After a long isolation, the service has probably been up for longer than this node has seen.
    was_isolated = up_since - tracker.outage.last_seen_at >= MAX_UNOBSERVED_SECONDS
    if has_stayed_up or was_isolated:
        return tracker._replace(outage=None)
    return tracker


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
