"""Follow when outages begin and end, so that the web hook and the history report the same ones.

All times are on the raw monotonic clock, which a clock step does not affect.
"""

from typing import Annotated, NamedTuple

from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult

LONG_OUTAGE_SECONDS = 40.0
"""An outage of this length is reported. The rest of a minute is for noticing it and for sending."""
RECOVERY_SECONDS = (5.0, 15.0, 45.0)
"""How long the service must run to end an outage, by how many brief runs have just preceded it."""
MAX_UNOBSERVED_SECONDS = 30.0
"""A node that could not judge the cluster for this long does not know when an outage ended."""


class ServingNode(NamedTuple):
    """The node that answers the load balancer's probe, and its term."""

    name: str
    term: int


class Outage(NamedTuple):
    """A time in which this node saw nobody serve clients, except in runs too brief to count."""

    began_at: Annotated[float, "began"]
    # The last time at which the node saw the outage while it was in contact with a majority.
    confirmed_at: Annotated[float, "confirmed"]

    @property
    def seconds(self) -> float:
        """How long the outage is known to have lasted."""
        return self.confirmed_at - self.began_at

    @property
    def is_long(self) -> bool:
        """Whether the outage is reported by itself, and not merely as a failover."""
        return self.seconds >= LONG_OUTAGE_SECONDS


class Availability(NamedTuple):
    """Whether clients are served, as far as this node has seen since it booted."""

    outage: Annotated[Outage | None, "outage"] = None
    served_since: Annotated[float | None, "served"] = None
    brief_runs: Annotated[int, "brief_runs"] = 0  # How often in a row the service soon failed.


def find_serving_node(result: CycleResult) -> ServingNode | None:
    """Return the node that this node sees answering the probe, or None if it sees none.

    A peer's marker (heartbeat) also says "active" while its service starts or stops, so it must say
    "serving" as well.
    """
    if result.state.role == RolePhase.SERVING:
        return ServingNode(result.context.node_name, result.state.term)
    for name, marker in result.view.markers.items():
        if marker.is_active and marker.is_serving:
            return ServingNode(name, marker.term or 0)
    return None


def sees_majority(result: CycleResult) -> bool:
    """Return whether this node is in contact with enough peers to speak for the cluster."""
    return len(result.view.markers) + 1 >= result.context.majority


def track_availability(previous: Availability, result: CycleResult) -> Availability:
    """Return the availability after an election cycle."""
    now = result.view.observation.now_seconds
    if result.cluster_outage:
        outage = previous.outage or Outage(now, now)
        if sees_majority(result):
            outage = outage._replace(confirmed_at=now)
        return Availability(outage, None, count_brief_runs(previous, now))
    if not find_serving_node(result):
        return previous  # The peers vote for a node that this one cannot reach.
    served_since = now if previous.served_since is None else previous.served_since
    if previous.outage:
        recovery_seconds = RECOVERY_SECONDS[min(previous.brief_runs, len(RECOVERY_SECONDS) - 1)]
        was_observed = served_since - previous.outage.confirmed_at < MAX_UNOBSERVED_SECONDS
        if was_observed and now - served_since < recovery_seconds:
            return previous._replace(served_since=served_since)
    return Availability(None, served_since, previous.brief_runs)


def count_brief_runs(previous: Availability, now: float) -> int:
    """Return how many runs in a row were brief, given that clients are no longer served.

    A run that no node would have taken for a recovery does not count, so the end of a crash loop
    is believed at once.
    """
    if previous.served_since is None or now - previous.served_since < RECOVERY_SECONDS[0]:
        return previous.brief_runs
    if now - previous.served_since < RECOVERY_SECONDS[-1]:
        return previous.brief_runs + 1
    return 0


def format_outage_length(seconds: float) -> str:
    """Return the length of an outage in seconds, or in minutes if it is long."""
    if seconds < 600:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min"
