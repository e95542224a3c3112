"""How far apart nodes may be: the role moves about if their answers are often too late."""

from collections.abc import Iterable
from contextlib import suppress

from agent import ConfigError
from agent.config.timing import derive_timing
from deploy.status.node_view import NodeView

MAX_ROUND_TRIP_FRACTION = 0.75
"""A round trip may take this share of the time that a node waits: longer ones are often late."""

KEEP_ALIVE_SECONDS = 5
"""Apache closes a connection that has rested for so long. A new one takes a round trip, too."""


def format_latency_warning(nodes: Iterable[NodeView]) -> str:
    """Which nodes are too far apart for their times, with the setting that helps; or ""."""
    pairs = [(seconds, node, peer) for node in nodes for peer, seconds in node.round_trips.items()]
    seconds, node, peer = max(pairs, key=lambda pair: pair[0], default=(0.0, None, ""))
    if (
        not node
        or not node.look_seconds
        or seconds <= compute_max_round_trip_seconds(node, node.look_seconds)
    ):
        return ""
    slower = (n for n in range(2, int(node.period_seconds) + 1) if node.period_seconds % n == 0)
    enough = next((n for n in slower if seconds <= compute_max_round_trip_seconds(node, n)), 0)
    remedy = f"set look_seconds = {enough}" if enough else "use regions that are closer"
    far = f"{node.node} and {peer} are {seconds * 1000:.0f} ms apart"
    return f" {far}, so the role may move without a reason: {remedy}."


def compute_max_round_trip_seconds(node: NodeView, look_seconds: float) -> float:
    """The longest round trip with which nodes keep their roles (docs/regions.md)."""
    with suppress(ConfigError):
        times = derive_timing(node.period_seconds, look_seconds, node.pause_seconds or 0)
        return (
            MAX_ROUND_TRIP_FRACTION
            * times.request_timeout_seconds
            / (2 if look_seconds >= KEEP_ALIVE_SECONDS else 1)
        )
    return float("inf")  # the node reports impossible times
