"""What one node says of itself: its `status.json`, and the answer of its probe."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import Annotated, Any, NamedTuple

from agent.util.clocks import format_utc
from agent.util.json_codec import from_json, json_fields, keys_to_attributes
from deploy.cluster.plan import Node
from deploy.cluster.settings import Settings
from deploy.status.compat_0_6 import infer_legacy_outage, infer_reason_codes
from deploy.status.fetch import PARSE_ERRORS, FetchResult, parse_json_object
from deploy.status.hints import (
    LONG_TERM_PASSIVE_CODES,
    ReasonFields,
    collect_reason_codes,
    is_valid_reason,
)

COUNTDOWN_FIELDS = ("lease_seconds", "holding_seconds", "resting_seconds")


class VoteView(NamedTuple):
    """To whom a node's vote is promised, and for how many seconds more."""

    candidate: Annotated[str, "candidate"]
    remaining_seconds: Annotated[float, "seconds"]


class ReleaseStatus(NamedTuple):
    """Which releases a node has and applies. `held` and `effective` are generations, or 0."""

    current_generation: Annotated[int, "held"]
    effective_generation: Annotated[int, "effective"]
    awaited_nodes: Annotated[list[str], "waits_for"]  # the nodes that must have this release first
    running_build: Annotated[str, "runs"] = ""  # the build of its agent
    proven: Annotated[bool, "proven"] = False  # its agent has passed its trial
    refused: Annotated[str, "refused"] = ""
    ignored: Annotated[str, "ignored"] = ""  # why the file on the web site is no release
    # the verb with which an operator made it, where that may move the role
    directive: Annotated[str, "asked"] = ""
    signed_by: Annotated[str, "signed_by"] = ""

    @property
    def directive_suffix(self) -> str:
        """Who wanted what with this release, to be printed behind its generation."""
        by = f", signed by {self.signed_by}" if self.signed_by else ""
        return f": {self.directive}{by}" if self.directive else ""


class NodeView(NamedTuple):
    """One node as seen from here; None where it did not say.

    `role` is "active", "passive" or "unknown", and `reason` the node's own words, or why its role
    is not known. Seconds are what remains now; `age_seconds` is the time since its last look.
    What `status.json` has under the same key is taken from there.
    """

    node: Annotated[str, "node"]
    zone: Annotated[str, "zone"]
    public_ip: Annotated[str, "public_ip"]
    private_ip: Annotated[str, "private_ip"]
    role: Annotated[str, "role"]
    reason: Annotated[str, "reason"]
    probe_code: Annotated[int | None, "probe_code"] = None
    age_seconds: Annotated[float | None, "age_seconds"] = None
    clock_seconds: Annotated[float | None, "clock_seconds"] = None  # its wall clock
    period_seconds: Annotated[float, "period_seconds"] = Settings.period_seconds
    look_seconds: Annotated[float | None, "look_seconds"] = None
    pause_seconds: Annotated[float | None, "pause_seconds"] = None
    # it has a clock that goes on while the host pauses it
    host_clock: Annotated[bool | None, "host_clock"] = None
    version: Annotated[str | None, "version"] = None  # of its agent; old ones send their build here
    # its build, under the name that `status.json` has for it
    build: Annotated[str | None, "generation"] = None
    reachable: Annotated[list[str] | None, "reachable"] = None
    unreachable_peers: Annotated[Sequence[str], "unseen"] = ()  # who does not answer it
    peer_responses: Annotated[
        Mapping[str, str], "answers"
    ] = {}  # what it gets from each of the others
    # how long each of them takes to answer, in seconds
    round_trips: Annotated[Mapping[str, float], "round_trips"] = {}
    vote: Annotated[VoteView | None, "vote"] = None
    lease_seconds: Annotated[float | None, "lease_seconds"] = None
    vote_holdoff_seconds: Annotated[float | None, "holding_seconds"] = None
    # it lost the role, and leaves it to others for so long
    backoff_seconds: Annotated[float | None, "resting_seconds"] = None
    worst_case_failover_seconds: Annotated[float | None, "worst_case_failover_seconds"] = None
    # then its service may take so long to start
    start_seconds: Annotated[float | None, "start_seconds"] = None
    # what the load balancer's checks say: "up", "down (404)"
    health_check: Annotated[str | None, "health_check"] = None
    setup: Annotated[str | None, "setup"] = None  # why the application is not set up yet
    # why it could not serve, for that reason or another
    unfit: Annotated[str | None, "unfit"] = None
    warning: Annotated[str | None, "warning"] = None  # what is wrong there, and costs no role yet
    outage: Annotated[str | None, "outage"] = None  # why clients get nothing, as far as it knows
    # of the tenure of an active node; the greatest a passive one voted for
    term: Annotated[int | None, "term"] = None
    # None of an agent that knows of no releases
    release: Annotated[ReleaseStatus | None, "release"] = None
    drained: Annotated[bool | None, "drained"] = None
    prefer: Annotated[str | None, "prefer"] = None
    # seconds of the wall clock
    maintenance_until: Annotated[float | None, "maintenance_until"] = None
    failback: Annotated[int | str | None, "failback"] = None  # "auto", "never", or "after 600 s"
    # why a healthy active node keeps it, whatever the order
    role_pin_reason: Annotated[str | None, "role_stays"] = None
    # of the disk that goes with the role, if it is there
    disk_used_percent: Annotated[float | None, "disk_used_percent"] = None
    # what should have happened long ago, "" where it has
    overdue: Annotated[Mapping[str, str], "overdue"] = {}
    updates: Annotated[str | None, "updates"] = None  # progress of the operating system's updates
    # its version, if releases name one and it has served here
    application: Annotated[str | None, "application"] = None
    # what happens to a new version here
    application_due: Annotated[str | None, "application_due"] = None
    # of the sentences above, by their names (docs/monitoring.md)
    codes: Annotated[Mapping[str, Any], "codes"] = {}

    def get_reason_fields(self, name: str) -> ReasonFields:
        """The code and the parts of a sentence, empty if there is none."""
        facts: ReasonFields = self.codes.get(name, {})
        return facts

    @property
    def is_declining_role(self) -> bool:
        """Whether nobody should wait until it takes the role."""
        return self.role == "passive" and bool(
            collect_reason_codes(self.get_reason_fields("reason")) & LONG_TERM_PASSIVE_CODES
        )

    @property
    def is_reachable(self) -> bool:
        """Whether it has told anything of itself."""
        return self.age_seconds is not None


class PeerStatus(NamedTuple):
    """What a node gets from another one."""

    is_reachable: Annotated[bool | None, "sees"] = None
    error: Annotated[str, "silent"] = "no answer"  # why; an agent from before does not say
    # of its fastest answer lately, 0 if that is not known
    round_trip_seconds: Annotated[float, "round_trip_seconds"] = 0.0


class CycleStatus(NamedTuple):
    """What `status.json` says of the look that wrote it."""

    node: Annotated[str, "node"]
    role: Annotated[str, "role"]
    reason: Annotated[str, "reason"]
    at: Annotated[str, "at"]
    period_seconds: Annotated[float, "period_seconds"] = Settings.period_seconds
    # 0: of an agent from before there were looks
    fresh_seconds: Annotated[float, "fresh_seconds"] = 0.0
    peers: Annotated[Mapping[str, PeerStatus], "peers"] = {}


def build_node_view(node: Node, probe: FetchResult, status: FetchResult) -> NodeView:
    """What we know of a node from the answers to these two requests."""
    view = {
        "zone": str(node.zone),
        "role": "unknown",
        "reason": status.description if status.error else f"status.json: {status.description}",
        **(parse_node_status(node.name, status) if status.status_code == 200 else {}),
        "node": node.name,
        "public_ip": node.public_ip or "-",
        "private_ip": node.private_ip,
        "probe_code": probe.status_code,
    }
    if view["role"] == "active" and probe.status_code != 200:
        view |= {"role": "unknown", "reason": f"it says active, its probe: {probe.description}"}
    elif view["role"] != "active" and probe.status_code == 200:
        claim = "it says passive" if view["role"] == "passive" else view["reason"]
        view |= {"role": "unknown", "reason": f"its probe answers 200, but {claim}"}
    if view["role"] == "unknown":  # that reason is ours, not the node's
        view["codes"] = {
            name: why for name, why in view.get("codes", {}).items() if name != "reason"
        }
    return NodeView(**keys_to_attributes(NodeView, view))


def parse_node_status(name: str, status: FetchResult) -> dict[str, Any]:
    """What a node's `status.json` says for its `NodeView`, as far as it is its own and fresh."""
    try:
        said = parse_json_object(status.body)
        look = CycleStatus(
            **keys_to_attributes(CycleStatus, extract_typed_fields(CycleStatus, said))
        )
        at = datetime.fromisoformat(look.at.replace("Z", "+00:00"))
        # Both times are the node's own: its clock may be wrong against ours.
        now = parsedate_to_datetime(status.date)
        age_seconds = (now - at).total_seconds()
    except PARSE_ERRORS:
        return {"reason": "its status.json (or the date it came with) cannot be read"}
    if look.role not in ("active", "passive"):
        return {"reason": "its status.json names no role"}
    if look.node != name:
        return {"reason": f"{look.node} answers at its address"}
    view = extract_typed_fields(NodeView, said) | {"clock_seconds": now.timestamp()}
    view["age_seconds"] = max(0.0, age_seconds)
    view.setdefault("role_stays", infer_legacy_pin_reason(view))
    if "codes" not in view:
        refused = view["release"].refused if "release" in view else ""
        view["codes"] = infer_reason_codes(view | {"refused": refused})
        view.setdefault("outage", infer_legacy_outage(view))
    view["codes"] = {
        key: reason for key, reason in view["codes"].items() if is_valid_reason(reason)
    }
    if isinstance(view.get("failback"), int):
        view["failback"] = f"after {view['failback']} s"
    if why := find_staleness_reason(look, age_seconds):
        view |= dict.fromkeys(("reachable", "vote", *COUNTDOWN_FIELDS))
        return view | {"role": "unknown", "reason": why}
    peers = look.peers.items()
    view["unseen"] = [name for name, peer in peers if peer.is_reachable is False]
    view["answers"] = {name: "it answers" if p.is_reachable else p.error for name, p in peers}
    view["round_trips"] = {name: peer.round_trip_seconds for name, peer in peers}
    return view | compute_remaining_times(view)


def infer_legacy_pin_reason(view: dict[str, Any]) -> str:
    """Why the role stays, of a node whose agent does not say it in words: 0.4.0, or older."""
    until = view.get("maintenance_until")
    reasons = [f"maintenance until {format_utc(until)}"] if until else []
    reasons += ["failback never"] if view.get("failback") == "never" else []
    return " and ".join(reasons)


def extract_typed_fields(kind: Any, said: dict[str, Any]) -> dict[str, Any]:
    """Return the fields that an object has, by JSON key. One of the wrong type is left out."""
    found = {}
    for key, field in json_fields(kind).items():
        with suppress(KeyError, TypeError, ValueError):
            found[key] = from_json(field.annotation, said[key])
    return found


def find_staleness_reason(look: CycleStatus, age_seconds: float) -> str:
    """Why a node's status is too old to count, or ""."""
    if age_seconds < -2:  # Date counts whole seconds, so a little less than nothing is normal
        return "its last look lies in the future: its clock was set back"
    if age_seconds <= (look.fresh_seconds or 1.45 * look.period_seconds):
        return ""
    last = f"its last look was {age_seconds:.0f} s ago: see `journalctl -u 'loader.*'` there"
    return f"{last}; it then said {look.role}: {look.reason}"


def compute_remaining_times(view: dict[str, Any]) -> dict[str, Any]:
    """What is left of the vote and of each countdown since the node wrote them."""

    def left(seconds: float | None) -> float | None:
        rest = round((seconds or 0.0) - view["age_seconds"], 1)
        return rest if rest > 0 else None

    candidate, seconds = view.get("vote") or ("", None)
    vote_seconds = left(seconds)
    vote = VoteView(candidate, vote_seconds) if vote_seconds else None
    return {"vote": vote, **{name: left(view.get(name)) for name in COUNTDOWN_FIELDS}}
