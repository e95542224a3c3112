"""Interpret one node's `status.json` together with the response to its health probe."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Annotated, Any, NamedTuple

from agent.application.failed_setup import FailedSetup
from agent.config.service_stop import ServiceStop
from agent.packages.version_hashes import VersionHashes
from agent.service.systemd import DISK_UNIT, TRIGGER_SUFFIXES
from agent.util.json_codec import OMIT_IF_DEFAULT, from_json, json_fields, keys_to_attributes
from agent.util.node_warning import NodeWarning
from deploy.cluster.plan import Node
from deploy.cluster.settings import Settings
from deploy.status.reading.fetch import PARSE_ERRORS, FetchResult, parse_json_object
from deploy.status.reading.reason_codes import (
    LONG_TERM_PASSIVE_CODES,
    ReasonFields,
    collect_reason_codes,
    is_valid_reason,
)

COUNTDOWN_FIELDS = ("lease_seconds", "holding_seconds", "resting_seconds", "step_down_seconds")
"""The keys in `status.json` whose values count down from the time at which it was written."""
MIN_STATUS_AGE_SECONDS = -2
"""A Date header has whole seconds, so a slightly negative age is normal."""
PEER_RESPONDS = "it answers"
"""The value in `answers` of `status --json` for a peer that responds. It is not displayed."""


class VoteView(NamedTuple):
    """The candidate that a node has voted for, and how much longer that vote is binding."""

    candidate: Annotated[str, "candidate"]
    remaining_seconds: Annotated[float, "seconds"]


class ReleaseStatus(NamedTuple):
    """The releases that a node has stored and applied. A generation of 0 means none."""

    current_generation: Annotated[int, "held"]  # The newest release stored on the node.
    effective_generation: Annotated[int, "effective"]  # The release that the node has applied.
    awaited_nodes: Annotated[list[str], "waits_for"]  # These must receive the release first.
    running_build: Annotated[str, "runs"] = ""  # The hash of the running agent.
    has_agent_passed_trial: Annotated[bool, "proven"] = False
    refused: Annotated[str, "refused"] = ""  # Why the node rejected a release.
    # A warning that the node ignores an unsigned agent, or has overwritten an edit of its files.
    unsigned_change_warning: Annotated[str, "ignored"] = ""
    # The operator's command that created the release, if it can change the active node.
    directive: Annotated[str, "asked"] = ""
    signed_by: Annotated[str, "signed_by"] = ""

    @property
    def directive_suffix(self) -> str:
        """The command that created the release and its signer, as a message suffix, or ""."""
        if not self.directive:
            return ""
        signer = f", signed by {self.signed_by}" if self.signed_by else ""
        return f": {self.directive}{signer}"


class NodeView(NamedTuple):
    """The status of one node as seen from this computer. Unreported fields are None.

    A field is copied from the node's `status.json` if that has the same key. Countdowns are reduced
    by the age of the status.
    """

    node: Annotated[str, "node"]
    zone: Annotated[str, "zone"]
    public_ip: Annotated[str, "public_ip"]
    private_ip: Annotated[str, "private_ip"]
    role: Annotated[str, "role"]  # One of "active", "passive" and "unknown".
    reason: Annotated[str, "reason"]  # Why the node has that role, or why the role is unknown.
    is_refusing_connections: Annotated[bool, "refuses_connections", OMIT_IF_DEFAULT] = False
    probe_code: Annotated[int | None, "probe_code"] = None
    age_seconds: Annotated[float | None, "age_seconds"] = None  # The age of the status.
    clock_seconds: Annotated[float | None, "clock_seconds"] = None  # The node's Unix time.
    period_seconds: Annotated[float, "period_seconds"] = Settings.period_seconds
    look_seconds: Annotated[float | None, "look_seconds"] = None
    pause_seconds: Annotated[float | None, "pause_seconds"] = None
    version: Annotated[str | None, "version"] = None
    build: Annotated[str | None, "generation"] = None  # The agent's hash.
    reachable: Annotated[list[str] | None, "reachable"] = None
    unreachable_peers: Annotated[Sequence[str], "unseen"] = ()
    # The outcome of the node's requests to each peer, as text.
    peer_responses: Annotated[Mapping[str, str], "answers"] = {}
    round_trips: Annotated[Mapping[str, float], "round_trips"] = {}  # In seconds, by peer.
    vote: Annotated[VoteView | None, "vote"] = None
    lease_seconds: Annotated[float | None, "lease_seconds"] = None
    # How much longer the node may not vote, because it has just booted.
    vote_holdoff_seconds: Annotated[float | None, "holding_seconds"] = None
    # How much longer the node ranks last, because it failed while it was active.
    backoff_seconds: Annotated[float | None, "resting_seconds"] = None
    worst_case_failover_seconds: Annotated[float | None, "worst_case_failover_seconds"] = None
    # How long the service may take to start after a failover.
    start_seconds: Annotated[float | None, "start_seconds"] = None
    # The result of the load balancer's health check, such as "up" or "down (404)".
    health_check: Annotated[str | None, "health_check"] = None
    # Why the application is not installed yet.
    installation_problem: Annotated[str | None, "setup"] = None
    # Why the node cannot become active.
    unfit_reason: Annotated[str | None, "unfit"] = None
    # The problems that do not affect the role yet, as one text and as records.
    warning: Annotated[str | None, "warning"] = None
    warnings: Annotated[tuple[NodeWarning, ...], "warnings"] = ()
    # The units that the node killed within the last day because they did not stop in time.
    killed_stop: Annotated[str | None, "killed_stop", OMIT_IF_DEFAULT] = None
    outage: Annotated[str | None, "outage"] = None  # Why clients are not served, if the node knows.
    # Why no other node could take over, if this node is active.
    no_failover: Annotated[str | None, "no_failover"] = None
    # The term of an active node, or the highest term that a passive node has voted for.
    term: Annotated[int | None, "term"] = None
    release: Annotated[ReleaseStatus | None, "release"] = (
        None  # None if the agent predates releases.
    )
    drained: Annotated[bool | None, "drained"] = None
    prefer: Annotated[str | None, "prefer"] = None  # The target of a switchover.
    maintenance_until: Annotated[float | None, "maintenance_until"] = None  # A Unix time.
    failback: Annotated[int | str | None, "failback"] = None  # "auto", "never" or "after 600 s".
    # Why a healthy active node stays active regardless of the order of preference.
    role_pin_reason: Annotated[str | None, "role_stays"] = None
    # The usage of the shared disk, if this node has mounted it.
    disk_used_percent: Annotated[float | None, "disk_used_percent"] = None
    # A message for each recurring task that has failed for too long, and "" for the others.
    overdue: Annotated[Mapping[str, str], "overdue"] = {}
    # The progress of operating system updates.
    os_update_message: Annotated[str | None, "updates"] = None
    # The application's version, if a release names one and it has served on this node.
    application: Annotated[str | None, "application"] = None
    # The progress of a new application version on this node.
    rollout_message: Annotated[str | None, "application_due"] = None
    # The jobs that are running on the node.
    running_jobs: Annotated[tuple[str, ...], "jobs", OMIT_IF_DEFAULT] = ()
    # The part of `reason` that says why the node stays passive, or why its service is down.
    cause: Annotated[str | None, "cause", OMIT_IF_DEFAULT] = None
    units: Annotated[tuple[str, ...], "units", OMIT_IF_DEFAULT] = ()
    failed_units: Annotated[tuple[str, ...], "failed_units", OMIT_IF_DEFAULT] = ()
    # This is 0 unless the node serves.
    serving_seconds: Annotated[float | None, "serving_seconds", OMIT_IF_DEFAULT] = None
    # How soon the node gives up the active role if its outage continues.
    step_down_seconds: Annotated[float | None, "step_down_seconds", OMIT_IF_DEFAULT] = None
    # How long ago the node last failed while it was active.
    failure_age_seconds: Annotated[float | None, "failure_age_seconds", OMIT_IF_DEFAULT] = None
    # The timers and path units that an operator has stopped, although a server runs.
    stopped_triggers: Annotated[tuple[str, ...], "stopped_triggers", OMIT_IF_DEFAULT] = ()
    # The peers that could take over, if this node is active.
    successors: Annotated[tuple[str, ...] | None, "successors", OMIT_IF_DEFAULT] = None
    # The updated peers, one of which has to serve before this node installs the OS updates too.
    peers_on_trial: Annotated[tuple[str, ...], "updates_on_trial", OMIT_IF_DEFAULT] = ()
    # The node that last served clients, and those that have held the role since.
    recently_active: Annotated[tuple[str, ...] | None, "recently_active", OMIT_IF_DEFAULT] = None
    # How long ago, at most, the service began to fail in the node's last turn, if it did.
    failing_seconds: Annotated[float | None, "failing_seconds", OMIT_IF_DEFAULT] = None
    # How often each unit has crashed that systemd is restarting on this elected node.
    crashes: Annotated[Mapping[str, int], "crashes", OMIT_IF_DEFAULT] = {}
    check_failure: Annotated[str | None, "check_failure", OMIT_IF_DEFAULT] = None
    stopped_units: Annotated[tuple[str, ...], "stopped_units", OMIT_IF_DEFAULT] = ()
    # Whether `stop` keeps the service from starting on this node.
    is_held: Annotated[bool | None, "held_by_stop", OMIT_IF_DEFAULT] = None
    # The keyed hashes of the versions of the node's operating system and packages.
    version_hashes: Annotated[VersionHashes | None, "version_hashes", OMIT_IF_DEFAULT] = None
    # The stop that the node's release records.
    stop: Annotated[ServiceStop | None, "stop", OMIT_IF_DEFAULT] = None
    # The node that has installed a new version, and is to take over in order to try it.
    awaited_canary: Annotated[str | None, "awaited_canary", OMIT_IF_DEFAULT] = None
    # Whether the rollout has gone on without this node.
    is_passed_over: Annotated[bool | None, "passed_over", OMIT_IF_DEFAULT] = None
    failed_setup: Annotated[FailedSetup | None, "failed_setup", OMIT_IF_DEFAULT] = None
    # The reason code and fields of each message above, by JSON key. See docs/codes.md.
    codes: Annotated[Mapping[str, Any], "codes"] = {}

    def get_reason_fields(self, key: str) -> ReasonFields:
        """Return the reason code and fields of a status message such as "unfit", or {} if none."""
        fields: ReasonFields = self.codes.get(key, {})
        return fields

    @property
    def reason_code(self) -> str:
        """The code of `reason`, or "" if it has none."""
        return str(self.get_reason_fields("reason").get("code", ""))

    @property
    def server_units(self) -> set[str]:
        """The units that could serve clients, or the timers of a service that has no others."""
        units = set(self.units) - {DISK_UNIT}
        return {unit for unit in units if not unit.endswith(TRIGGER_SUFFIXES)} or units

    @property
    def is_elected(self) -> bool:
        """Whether the node is active, or is starting the service."""
        return self.role == "active" or self.reason_code == "starting"

    @property
    def is_awaiting_service(self) -> bool:
        """Whether the node is elected, and is waiting for a unit or for the service check."""
        cause = self.get_reason_fields("outage").get("cause", {})
        is_restarting = cause.get("code") in ("service_late", "service_starting")
        return self.reason_code == "starting" or (self.role == "active" and is_restarting)

    @property
    def is_failing_its_turn(self) -> bool:
        """Whether the node is elected, and a unit has failed or crashed there."""
        return self.is_elected and bool(self.failed_units or self.crashes)

    @property
    def has_failed_last_start(self) -> bool:
        """Whether the node lost the active role while its service was failing."""
        return any(warning.code == "last_start_failed" for warning in self.warnings)

    @property
    def responds_to_probe(self) -> bool:
        """Whether the node has answered the load balancer's probe URL with any HTTP status."""
        return self.probe_code is not None

    @property
    def passes_probe(self) -> bool:
        """Whether the load balancer would send clients to this node."""
        return self.probe_code == HTTPStatus.OK

    @property
    def reports_outage(self) -> bool:
        """Whether the node itself knows that the service, or a part of it, is unavailable."""
        if self.outage or (self.is_held and self.stopped_units):
            return True
        return any(warning.code == "port_loopback_only" for warning in self.warnings)

    @property
    def has_data_of_stop(self) -> bool:
        """Whether `stop` has given this node the data, and `start` has not finished."""
        return self.stop is not None and self.stop.node == self.node

    @property
    def generation(self) -> int:
        """The number of the release that is in effect on the node, or 0."""
        return self.release.effective_generation if self.release else 0

    @property
    def has_mounted_disk(self) -> bool:
        """Whether the node has mounted the shared disk. Only then does it report the usage."""
        return self.disk_used_percent is not None

    @property
    def cannot_reach_release_site(self) -> bool:
        """Whether the node reports that its downloads of releases keep failing."""
        return bool(self.overdue.get("orders"))

    @property
    def failed_rollout_node(self) -> str | None:
        """The node on which, as this node reports, a new version of the service has failed."""
        reason = self.get_reason_fields("application_due")
        return reason.get("node", self.node) if reason.get("code") == "application_failed" else None

    @property
    def has_setup_failed(self) -> bool:
        """Whether the node's last installation of the service, of whichever version, has failed."""
        return "setup_failed" in collect_reason_codes(self.get_reason_fields("setup"))

    @property
    def can_take_over(self) -> bool:
        """Whether the node is passive, and knows nothing that keeps it from becoming active."""
        return self.role == "passive" and not self.unfit_reason and not self.drained

    @property
    def has_outdated_version(self) -> bool:
        """Whether the node reports that it lacks the last proven version."""
        return "older_application" in collect_reason_codes(self.get_reason_fields("reason"))

    @property
    def has_missed_version(self) -> bool:
        """Whether the node lacks the last proven version, which is no longer published."""
        cause = self.get_reason_fields("reason").get("cause", {})
        return cause.get("code") == "older_application" and "version" in cause

    @property
    def is_declining_role(self) -> bool:
        """Whether the node is passive for a lasting reason, such as a failed service."""
        if self.role != "passive":
            return False
        codes = collect_reason_codes(self.get_reason_fields("reason"))
        return self.has_missed_version or not codes.isdisjoint(LONG_TERM_PASSIVE_CODES)

    @property
    def is_delaying_failback(self) -> bool:
        """Whether only the `failback` delay, which any failure ends, keeps the node passive."""
        return "failback_waits" in collect_reason_codes(self.get_reason_fields("reason"))

    @property
    def is_last_resort(self) -> bool:
        """Whether the node would let a failing active node finish its turn."""
        return self.reason_code == "leaves_role" and not self.is_delaying_failback

    @property
    def is_stale(self) -> bool:
        """Whether the node's status is outdated, in which case `reachable` has been cleared."""
        return self.is_reachable and self.role == "unknown" and self.reachable is None

    @property
    def has_fresh_status(self) -> bool:
        """Whether the node returned a status that describes the present."""
        return self.is_reachable and not self.is_stale

    @property
    def is_reachable(self) -> bool:
        """Whether the node returned a valid status, even a stale one."""
        return self.age_seconds is not None


class PeerStatus(NamedTuple):
    """A node's report on its connection to one peer."""

    is_reachable: Annotated[bool | None, "sees"] = None
    error: Annotated[str, "silent"] = "no response"
    # The fastest recent round trip, or 0 if it is unknown.
    round_trip_seconds: Annotated[float, "round_trip_seconds"] = 0.0


class CycleStatus(NamedTuple):
    """The fields of `status.json` that describe the election cycle in which it was written."""

    node: Annotated[str, "node"]
    role: Annotated[str, "role"]
    reason: Annotated[str, "reason"]
    at: Annotated[str, "at"]
    period_seconds: Annotated[float, "period_seconds"] = Settings.period_seconds
    # How long the status is valid.
    fresh_seconds: Annotated[float, "fresh_seconds"] = 0.0
    peers: Annotated[Mapping[str, PeerStatus], "peers"] = {}


def build_node_view(node: Node, probe: FetchResult, status: FetchResult) -> NodeView:
    """Combine a node's probe and `status.json`. Its role is "unknown" if the two disagree."""
    fields: dict[str, Any] = {
        "zone": str(node.zone),
        "role": "unknown",
        "reason": describe_failed_status_request(status),
    }
    if status.status_code == HTTPStatus.OK:
        fields |= parse_node_status(node.name, status)
    fields |= {
        "node": node.name,
        "public_ip": node.public_ip or "-",
        "private_ip": node.private_ip,
        "probe_code": probe.status_code,
        "refuses_connections": status.is_refused,
    }

    passes_probe = probe.status_code == HTTPStatus.OK
    if fields["role"] == "active" and not passes_probe:
        reason = (
            f"the node reports that it is active, but its health probe fails: {probe.description}"
        )
        fields |= {"role": "unknown", "reason": reason}
    elif fields["role"] == "passive" and passes_probe:
        reason = "the node reports that it is passive, but its health probe returns 200"
        fields |= {"role": "unknown", "reason": reason}
    elif fields["role"] == "unknown" and passes_probe:
        fields["reason"] = f"the node's health probe returns 200, but {fields['reason']}"
    if fields["role"] == "unknown":
        # The node's own reason has been replaced, so its code no longer applies.
        fields.setdefault("codes", {}).pop("reason", None)
    return NodeView(**keys_to_attributes(NodeView, fields))


def describe_failed_status_request(response: FetchResult) -> str:
    """Return the reason to show for a node that did not return its `status.json`."""
    if response.is_refused:
        return "the node refuses connections, so Apache is probably not running"
    if response.error:
        return f"the node is unreachable: {response.error}"
    return f"the request for the node's status.json returned HTTP status {response.status_code}"


def parse_node_status(name: str, response: FetchResult) -> dict[str, Any]:
    """Parse a node's `status.json` into the fields of a `NodeView`, by JSON key.

    Return only a "reason" if the document is malformed or belongs to another node. If it is stale,
    the role is "unknown".
    """
    try:
        document = parse_json_object(response.body)
        cycle_fields = extract_typed_fields(CycleStatus, document)
        cycle = CycleStatus(**keys_to_attributes(CycleStatus, cycle_fields))
        # Both times come from the node's clock, which may differ from this computer's.
        written_at = datetime.fromisoformat(cycle.at.replace("Z", "+00:00"))
        served_at = parsedate_to_datetime(response.date)
        age_seconds = (served_at - written_at).total_seconds()
    except PARSE_ERRORS:
        return {"reason": "the node's status.json or its Date header cannot be parsed"}
    if cycle.role not in ("active", "passive"):
        return {"reason": "the node's status.json contains no valid role"}
    if cycle.node != name:
        return {"reason": f"the address of {name} belongs to another node, {cycle.node}"}

    fields = extract_typed_fields(NodeView, document)
    fields["clock_seconds"] = served_at.timestamp()
    fields["age_seconds"] = max(0.0, age_seconds)
    fields["codes"] = {
        key: reason for key, reason in fields.get("codes", {}).items() if is_valid_reason(reason)
    }
    if isinstance(fields.get("failback"), int):
        fields["failback"] = f"after {fields['failback']} s"

    if staleness := find_staleness_reason(cycle, age_seconds):
        fields |= dict.fromkeys(("reachable", "vote", *COUNTDOWN_FIELDS), None)
        return fields | {"role": "unknown", "reason": staleness}
    return fields | summarize_peers(cycle.peers) | compute_remaining_times(fields)


def summarize_peers(peers: Mapping[str, PeerStatus]) -> dict[str, Any]:
    """Return the `NodeView` fields that describe a node's connections to its peers, by JSON key."""
    return {
        "unseen": [name for name, peer in peers.items() if peer.is_reachable is False],
        "answers": {
            name: PEER_RESPONDS if peer.is_reachable else peer.error for name, peer in peers.items()
        },
        "round_trips": {name: peer.round_trip_seconds for name, peer in peers.items()},
    }


def extract_typed_fields(record_class: Any, document: dict[str, Any]) -> dict[str, Any]:
    """Decode the fields of `record_class` from a JSON object, skipping missing or invalid ones."""
    fields = {}
    for key, field in json_fields(record_class).items():
        with suppress(KeyError, TypeError, ValueError):
            fields[key] = from_json(field.annotation, document[key])
    return fields


def find_staleness_reason(cycle: CycleStatus, age_seconds: float) -> str | None:
    """Return why a node's status is too old or too new to trust, or None if it is fresh."""
    if age_seconds < MIN_STATUS_AGE_SECONDS:
        return "the node's status is dated in the future, because its clock was set back"
    max_age_seconds = cycle.fresh_seconds or cycle.period_seconds
    if age_seconds <= max_age_seconds:
        return None
    return (
        f"the agent has not updated the node's status for {age_seconds:.0f} s"
        f" (the last status was {cycle.role}: {cycle.reason})"
    )


def compute_remaining_times(fields: dict[str, Any]) -> dict[str, Any]:
    """Return a node's vote and countdowns reduced by the age of its status, or None if expired."""

    def subtract_age(seconds: float | None) -> float | None:
        remaining = round((seconds or 0.0) - fields["age_seconds"], 1)
        return remaining if remaining > 0 else None

    times: dict[str, Any] = {key: subtract_age(fields.get(key)) for key in COUNTDOWN_FIELDS}
    times["vote"] = None
    vote = fields.get("vote")
    if vote and (vote_seconds := subtract_age(vote.remaining_seconds)):
        times["vote"] = VoteView(vote.candidate, vote_seconds)
    return times
