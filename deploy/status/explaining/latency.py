"""Warn about network latency between nodes that is high enough to cause spurious failovers."""

from collections.abc import Iterable

from agent import ConfigError
from agent.config.timing import derive_timing
from deploy.status.reading.node_view import NodeView

MAX_ROUND_TRIP_FRACTION = 0.75
"""Requests often time out if a round trip takes more than this fraction of their timeout."""

MAX_PERIOD_SECONDS = 60  # A node's status could claim any period.

KEEP_ALIVE_SECONDS = 5
"""Apache closes a connection that has been idle for this long."""


def describe_high_latency(nodes: Iterable[NodeView]) -> tuple[str, str] | None:
    """Return a message and a remedy if requests between two nodes are close to timing out.

    The timeout follows from the setting `look_seconds`, the time between two election cycles. The
    remedy is a longer cycle, or moving the nodes if not even the longest cycle would be enough.
    """
    links = [(seconds, node, peer) for node in nodes for peer, seconds in node.round_trips.items()]
    if not links:
        return None
    round_trip_seconds, node, peer = max(links, key=lambda link: link[0])
    if not node.look_seconds:
        return None
    if round_trip_seconds <= compute_max_round_trip_seconds(node, node.look_seconds):
        return None
    look_seconds = find_sufficient_look_seconds(node, round_trip_seconds)
    message = (
        f"the round trip between {node.node} and {peer} takes {round_trip_seconds * 1000:.0f} ms,"
        " which can cause unnecessary failovers"
    )
    if look_seconds is None:
        return message, "place the nodes in regions that are closer together"
    return message, f"to allow for this latency, set `look_seconds = {look_seconds}`"


def find_sufficient_look_seconds(node: NodeView, round_trip_seconds: float) -> int | None:
    """Return the shortest election cycle that tolerates a round-trip time, or None if none does."""
    for look_seconds in range(2, int(min(node.period_seconds, MAX_PERIOD_SECONDS)) + 1):
        if node.period_seconds % look_seconds != 0:
            continue
        if round_trip_seconds <= compute_max_round_trip_seconds(node, look_seconds):
            return look_seconds
    return None


def compute_max_round_trip_seconds(node: NodeView, look_seconds: float) -> float:
    """Return the longest round trip that is safe with an election cycle of `look_seconds`.

    Return infinity if the timing settings are invalid. See docs/regions.md.
    """
    try:
        timing = derive_timing(node.period_seconds, look_seconds, node.pause_seconds or 0)
    except ConfigError:
        return float("inf")
    # Reopening a connection that Apache has closed costs a second round trip.
    round_trips = 2 if look_seconds >= KEEP_ALIVE_SECONDS else 1
    return MAX_ROUND_TRIP_FRACTION * timing.request_timeout_seconds / round_trips
