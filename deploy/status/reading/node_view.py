"""Interpret one node's `status.json` together with the response to its health probe."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Annotated

from agent.reporting.node_status import NodeStatus, VoteStatus, decode_node_status
from agent.service.systemd import DISK_UNIT, TRIGGER_SUFFIXES
from agent.util.json_codec import OMIT_IF_DEFAULT
from deploy.cluster.plan import Node
from deploy.status.reading.fetch import PARSE_ERRORS, FetchResult, parse_json_object
from deploy.status.reading.reason_codes import (
    LONG_TERM_PASSIVE_CODES,
    ReasonFields,
    collect_reason_codes,
    is_valid_reason,
)

MIN_STATUS_AGE_SECONDS = -2
"""A Date header has whole seconds, so a slightly negative age is normal."""
PEER_RESPONDS = "it answers"
"""The value in `answers` of `status --json` for a peer that responds. It is not displayed."""


@dataclass(frozen=True)
class NodeView(NodeStatus):
    """A node's status as seen from this computer, with what only this computer can know.

    The role is "unknown" if the node's own word cannot be trusted, and `reason` then says why.
    Countdowns are reduced by the age of the status, and a message that does not apply is None.
    """

    is_refusing_connections: Annotated[bool, "refuses_connections", OMIT_IF_DEFAULT] = False
    probe_code: Annotated[int | None, "probe_code"] = None
    # The result of the load balancer's health check, such as "up" or "down (404)".
    health_check: Annotated[str | None, "health_check"] = None
    age_seconds: Annotated[float | None, "age_seconds"] = None  # The age of the status.
    clock_seconds: Annotated[float | None, "clock_seconds"] = None  # The node's Unix time.
    # The next three summarize `peers`. A response is the outcome of the node's requests, as text.
    unreachable_peers: Annotated[Sequence[str], "unseen"] = ()
    peer_responses: Annotated[Mapping[str, str], "answers"] = field(default_factory=dict)
    round_trips: Annotated[Mapping[str, float], "round_trips"] = field(default_factory=dict)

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
    def has_failed_version(self) -> bool:
        """Whether a new version has failed on this node, and has not been undone in place."""
        return self.failed_rollout_node == self.node and not self.application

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


def build_node_view(node: Node, probe: FetchResult, status: FetchResult) -> NodeView:
    """Combine a node's probe and `status.json`. Its role is "unknown" if the two disagree."""
    view = parse_node_status(node.name, status)
    view = replace(
        view,
        node=node.name,
        zone=view.zone or str(node.zone),
        public_ip=node.public_ip or "-",
        private_ip=node.private_ip,
        probe_code=probe.status_code,
        is_refusing_connections=status.is_refused,
    )
    if view.role == "active" and not view.passes_probe:
        reason = (
            f"the node reports that it is active, but its health probe fails: {probe.description}"
        )
        return distrust_role(view, reason)
    if view.role == "passive" and view.passes_probe:
        reason = "the node reports that it is passive, but its health probe returns 200"
        return distrust_role(view, reason)
    if view.role == "unknown" and view.passes_probe:
        return distrust_role(view, f"the node's health probe returns 200, but {view.reason}")
    return view


def distrust_role(view: NodeView, reason: str) -> NodeView:
    """Return a view whose role is unknown, and in which `reason` replaces the node's own."""
    codes = {key: fields for key, fields in view.codes.items() if key != "reason"}
    return replace(view, role="unknown", reason=reason, codes=codes)


def describe_failed_status_request(response: FetchResult) -> str:
    """Return the reason to show for a node that did not return its `status.json`."""
    if response.is_refused:
        return "the node refuses connections, so Apache is probably not running"
    if response.error:
        return f"the node is unreachable: {response.error}"
    return f"the request for the node's status.json returned HTTP status {response.status_code}"


def parse_node_status(name: str, response: FetchResult) -> NodeView:
    """Parse the response to the request for a node's `status.json`.

    The view has only a reason if the request failed, or if the document is malformed or belongs to
    another node.
    """
    if response.status_code != HTTPStatus.OK:
        return distrust_role(NodeView(), describe_failed_status_request(response))
    try:
        status = decode_node_status(parse_json_object(response.body))
        if not (status.node and status.role and status.reason):
            raise ValueError("a required key is missing")
        # Both times come from the node's clock, which may differ from this computer's.
        written_at = datetime.fromisoformat(status.written_at.replace("Z", "+00:00"))
        served_at = parsedate_to_datetime(response.date)
        age_seconds = (served_at - written_at).total_seconds()
    except PARSE_ERRORS:
        reason = "the node's status.json or its Date header cannot be parsed"
        return distrust_role(NodeView(), reason)
    if status.role not in ("active", "passive"):
        return distrust_role(NodeView(), "the node's status.json contains no valid role")
    if status.node != name:
        reason = f"the address of {name} belongs to another node, {status.node}"
        return distrust_role(NodeView(), reason)

    view = replace(
        NodeView(**vars(status)),
        clock_seconds=served_at.timestamp(),
        age_seconds=max(0.0, age_seconds),
        codes={key: fields for key, fields in status.codes.items() if is_valid_reason(fields)},
    )
    if isinstance(view.failback, int):
        view = replace(view, failback=f"after {view.failback} s")
    if staleness := find_staleness_reason(status, age_seconds):
        view = replace(reduce_countdowns(view, math.inf), reachable=None, peers={})
        return distrust_role(view, staleness)
    return summarize_peers(reduce_countdowns(view, max(0.0, age_seconds)))


def summarize_peers(view: NodeView) -> NodeView:
    """Return a view with the fields that summarize the node's connections to its peers."""
    peers = view.peers.items()
    return replace(
        view,
        unreachable_peers=[name for name, peer in peers if peer.is_reachable is False],
        peer_responses={
            name: PEER_RESPONDS if peer.is_reachable else peer.error or "no response"
            for name, peer in peers
        },
        round_trips={name: peer.round_trip_seconds or 0.0 for name, peer in peers},
    )


def find_staleness_reason(status: NodeStatus, age_seconds: float) -> str | None:
    """Return why a node's status is too old or too new to trust, or None if it is fresh."""
    if age_seconds < MIN_STATUS_AGE_SECONDS:
        return "the node's status is dated in the future, because its clock was set back"
    if age_seconds <= (status.fresh_seconds or status.period_seconds):
        return None
    return (
        f"the agent has not updated the node's status for {age_seconds:.0f} s"
        f" (the last status was {status.role}: {status.reason})"
    )


def reduce_countdowns(view: NodeView, age_seconds: float) -> NodeView:
    """Return a view whose vote and countdowns are reduced by an age, or None if they expire."""

    def subtract_age(seconds: float | None) -> float | None:
        remaining = round((seconds or 0.0) - age_seconds, 1)
        return remaining if remaining > 0 else None

    vote = None
    if view.vote and (vote_seconds := subtract_age(view.vote.remaining_seconds)):
        vote = VoteStatus(view.vote.candidate, vote_seconds)
    return replace(
        view,
        vote=vote,
        lease_seconds=subtract_age(view.lease_seconds),
        vote_holdoff_seconds=subtract_age(view.vote_holdoff_seconds),
        backoff_seconds=subtract_age(view.backoff_seconds),
        step_down_seconds=subtract_age(view.step_down_seconds),
    )
