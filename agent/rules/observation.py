"""The inputs of a decision: this node's clocks and service, and the markers of its peers."""

from collections.abc import Mapping
from typing import NamedTuple

from agent.protocol.marker import Marker
from agent.service.service_status import ServiceStatus
from agent.util.http_types import HttpResponse
from agent.util.reason import Reason


class EffectResult(NamedTuple):
    """The result of an effect that did not raise an error."""

    succeeded: bool = True  # Only `Demote` and `RenewLease` can report False.
    responses: Mapping[str, HttpResponse] = {}  # By peer. Only `PollPeers` has any.


class Observation(NamedTuple):
    """The clocks and the local state of this node, read after each effect."""

    now_seconds: float  # This is the raw monotonic clock, which no time daemon adjusts.
    wall_seconds: float
    probe_exists: bool
    effect_result: EffectResult = EffectResult()
    service: ServiceStatus = ServiceStatus()  # This is the status as of the last poll.
    frozen_disk_term: str = ""  # The term whose lease expired while the disk was frozen, if any.
    systemd_fault: Reason | None = None  # How systemd is to blame if the lease ends now.
    planned_stop_seconds: float | None = None  # The limit of the current stop, if that is planned.


class CycleView(NamedTuple):
    """What this node has learned so far in the current election cycle."""

    observation: Observation
    markers: Mapping[str, Marker] = {}  # The newest valid and fresh marker of each peer.
    responding_peers: frozenset[str] = frozenset()  # The peers whose Apache has responded.
    marker_errors: Mapping[str, str] = {}  # Why a peer's response held no valid marker.
    had_quorum: bool = False  # At least one poll saw a majority of nodes that may vote.
    fault: Reason | None = None  # What this node failed to do after the last poll.
    max_poll_gap_seconds: float = 0.0  # The longest time between two polls.
