"""The inputs of a decision: this node's clocks and service, and the markers of its peers."""

from collections.abc import Mapping
from typing import NamedTuple

from agent.protocol.marker import Marker
from agent.service.status import ServiceStatus
from agent.util.http_types import HttpResponse
from agent.util.reason import Reason


class EffectResult(NamedTuple):
    """What came of an effect that raised no error."""

    succeeded: bool = True  # Only `Demote` and `RenewLease` can report False.
    responses: Mapping[str, HttpResponse] = {}  # By peer. Only `PollPeers` has any.


class Observation(NamedTuple):
    """What the machine answers to each effect of a look."""

    now_seconds: float
    wall_seconds: float
    probe_exists: bool
    effect_result: EffectResult = EffectResult()
    service: ServiceStatus = ServiceStatus()  # what runs with the role, as of the last poll
    frozen_disk_term: str = ""  # the term that ended while the disk was frozen


class CycleView(NamedTuple):
    """What this node has seen in a look so far."""

    observation: Observation
    markers: Mapping[str, Marker] = {}  # the newest of each peer, of those that count
    responding_peers: frozenset[str] = frozenset()  # peers whose Apache answered
    marker_errors: Mapping[str, str] = {}  # peer -> why its marker does not count
    had_quorum: bool = False
    fault: Reason | None = None  # what it could not do in the last poll
    max_poll_gap_seconds: float = 0.0  # from one poll of this look to the next
