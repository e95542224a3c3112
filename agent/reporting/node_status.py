"""Define the record that a node publishes as `status.json`, and that the command reads."""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, NamedTuple

from agent.backup.records import BackupStatus
from agent.config.service_stop import ServiceStop
from agent.config.settings import AgentSettings
from agent.data.unlisted import UnlistedData
from agent.directories.shared_directory import SharedDirectory
from agent.packages.version_hashes import VersionHashes
from agent.util.json_codec import (
    OMIT_IF_DEFAULT,
    from_json,
    json_fields,
    keys_to_attributes,
    to_json,
    values_by_key,
)
from agent.util.node_warning import NodeWarning
from agent.util.reason import Reason, collect_reason_fields
from agent.version.rollout.failed_setup import FailedSetup

OCCASIONAL_STATUS_KEYS = (
    "awaited_canary",
    "backup",
    "confinement",
    "failed_setup",
    "jobs",
    "killed_stop",
    "passed_over",
    "setup_unlisted",
    "shared_directories",
    "stop",
    "unlisted_data",
    "updates",
    "updates_on_trial",
)
"""`status.json` has these keys only while they apply, and all other keys always."""


class VoteStatus(NamedTuple):
    """The candidate that a node has voted for, and how much longer that vote is binding."""

    candidate: Annotated[str, "candidate"]
    remaining_seconds: Annotated[float, "seconds"]


class PeerStatus(NamedTuple):
    """A node's report on one peer."""

    is_reachable: Annotated[bool | None, "sees"] = None  # The peer's web server answers the node.
    # The peer has a fresh heartbeat for the node, so the other direction works as well.
    has_heartbeat: Annotated[bool | None, "seen_by"] = None
    candidate: Annotated[str | None, "votes_for"] = None
    error: Annotated[str, "silent"] = ""  # Why the peer does not answer.
    round_trip_seconds: Annotated[float | None, "round_trip_seconds"] = None  # The fastest of late.
    private_ip: Annotated[str, "private_ip"] = ""
    public_ip: Annotated[str, "public_ip"] = ""


class ConfinementStatus(NamedTuple):
    """The version that a node's `write_failed` warnings are about, and its closed directories."""

    # This is empty for the version that the node was created with.
    version_hash: Annotated[str, "version_hash"] = ""
    notes: Annotated[tuple[str, ...], "notes"] = ()
    # The node has not finished looking since the service was installed, started or stopped.
    is_pending: Annotated[bool, "pending"] = False


class ReleaseStatus(NamedTuple):
    """The releases that a node has stored and applied. A generation of 0 means none."""

    current_generation: Annotated[int, "held"]  # The newest release stored on the node.
    effective_generation: Annotated[int, "effective"]  # The release that the node has applied.
    awaited_nodes: Annotated[list[str], "waits_for"]  # The reachable peers with another release.
    running_build: Annotated[str, "runs"] = ""  # The hash of the running agent.
    has_agent_passed_trial: Annotated[bool, "proven"] = False
    refused: Annotated[str, "refused"] = ""  # Why a release was rejected or cannot be installed.
    # A warning that the node ignores an unsigned agent, or has overwritten an edit of its files.
    unsigned_change_warning: Annotated[str, "ignored"] = ""
    # The operator's command that created the release, if it can change the active node.
    directive: Annotated[str, "asked"] = ""
    signed_by: Annotated[str, "signed_by"] = ""
    is_pending: Annotated[bool, "pending"] = False  # A release is rejected or not fully applied.

    @property
    def directive_suffix(self) -> str:
        """The command that created the release and its signer, as a message suffix, or ""."""
        if not self.directive:
            return ""
        signer = f", signed by {self.signed_by}" if self.signed_by else ""
        return f": {self.directive}{signer}"


@dataclass(frozen=True)
class NodeStatus:
    """What a node reports about its last election cycle. Remaining times count from `written_at`.

    A field has its default if the node does not report it. A message that does not apply is None or
    empty. `status --json` leaves out the fields with `OMIT_IF_DEFAULT` while they are unset.
    """

    # The wrapper of dpkg expects the node's name to be the first key.
    node: Annotated[str, "node"] = ""
    zone: Annotated[str, "zone"] = ""
    public_ip: Annotated[str, "public_ip"] = ""
    private_ip: Annotated[str, "private_ip"] = ""
    role: Annotated[str, "role"] = ""  # This is "active" or "passive".
    reason: Annotated[str, "reason"] = ""  # Why the node has that role.
    # The part of `reason` that says why the node stays passive, or why its service is down.
    cause: Annotated[str | None, "cause", OMIT_IF_DEFAULT] = None
    # The reason code and fields of each message, by the message's JSON key. See docs/codes.md.
    codes: Annotated[Mapping[str, Any], "codes"] = field(default_factory=dict)
    written_at: Annotated[str, "at", OMIT_IF_DEFAULT] = ""  # This is in the format of ISO 8601.
    # How long the status is valid.
    fresh_seconds: Annotated[float | None, "fresh_seconds", OMIT_IF_DEFAULT] = None

    # ---- The agent and its settings

    version: Annotated[str | None, "version"] = None
    build: Annotated[str | None, "generation"] = None  # The agent's hash.
    period_seconds: Annotated[float, "period_seconds"] = AgentSettings.timing.period_seconds
    look_seconds: Annotated[float | None, "look_seconds"] = None
    pause_seconds: Annotated[float | None, "pause_seconds"] = None
    worst_case_failover_seconds: Annotated[float | None, "worst_case_failover_seconds"] = None
    # How long the service may take to start after a failover, or 0 if there is no service.
    start_seconds: Annotated[float | None, "start_seconds"] = None

    # ---- The election

    # The node that this one sees serving, or "" if there is none.
    serving_node: Annotated[str | None, "active", OMIT_IF_DEFAULT] = None
    # The term of an active node, or the highest term that a passive node has voted for.
    term: Annotated[int | None, "term"] = None
    majority: Annotated[int | None, "needed", OMIT_IF_DEFAULT] = None
    reachable: Annotated[list[str] | None, "reachable"] = None
    peers: Annotated[Mapping[str, PeerStatus], "peers", OMIT_IF_DEFAULT] = field(
        default_factory=dict
    )
    vote: Annotated[VoteStatus | None, "vote"] = None
    lease_seconds: Annotated[float | None, "lease_seconds"] = None
    # Whether Apache refuses the load balancer's probe once the lease has expired.
    does_probe_expire: Annotated[bool | None, "probe_expires", OMIT_IF_DEFAULT] = None
    # How much longer the node may not vote, because it has just booted.
    vote_holdoff_seconds: Annotated[float | None, "holding_seconds"] = None
    # How much longer the node ranks last, because it failed while it was active.
    backoff_seconds: Annotated[float | None, "resting_seconds"] = None
    # How long ago the node last failed while it was active.
    failure_age_seconds: Annotated[float | None, "failure_age_seconds", OMIT_IF_DEFAULT] = None
    # How soon the node gives up the active role if its outage continues.
    step_down_seconds: Annotated[float | None, "step_down_seconds", OMIT_IF_DEFAULT] = None
    unfit_reason: Annotated[str | None, "unfit"] = None  # Why the node cannot become active.
    # The peers that could take over, or else why none could, if this node is active.
    successors: Annotated[tuple[str, ...] | None, "successors", OMIT_IF_DEFAULT] = None
    no_failover: Annotated[str | None, "no_failover"] = None
    # The node that last served clients, and those that have held the role since.
    recently_active: Annotated[tuple[str, ...] | None, "recently_active", OMIT_IF_DEFAULT] = None

    # ---- The service

    outage: Annotated[str | None, "outage"] = None  # Why clients are not served, if the node knows.
    # How long the node has served without an outage, or 0 if it does not serve.
    serving_seconds: Annotated[float | None, "serving_seconds", OMIT_IF_DEFAULT] = None
    # How long ago, at most, the service began to fail in the node's last turn, if it did.
    failing_seconds: Annotated[float | None, "failing_seconds", OMIT_IF_DEFAULT] = None
    units: Annotated[tuple[str, ...], "units", OMIT_IF_DEFAULT] = ()
    failed_units: Annotated[tuple[str, ...], "failed_units", OMIT_IF_DEFAULT] = ()
    stopped_units: Annotated[tuple[str, ...], "stopped_units", OMIT_IF_DEFAULT] = ()
    # The timers and path units that an operator has stopped, although a server runs.
    stopped_triggers: Annotated[tuple[str, ...], "stopped_triggers", OMIT_IF_DEFAULT] = ()
    running_jobs: Annotated[tuple[str, ...], "jobs", OMIT_IF_DEFAULT] = ()
    # How often each unit has crashed that systemd is restarting on this elected node.
    crashes: Annotated[Mapping[str, int], "crashes", OMIT_IF_DEFAULT] = field(default_factory=dict)
    check_failure: Annotated[str | None, "check_failure", OMIT_IF_DEFAULT] = None
    # The usage of the shared disk, if this node has mounted it.
    disk_used_percent: Annotated[float | None, "disk_used_percent"] = None
    # The directories that the node knows to be on the shared disk, by path.
    shared_directories: Annotated[
        Mapping[str, SharedDirectory] | None, "shared_directories", OMIT_IF_DEFAULT
    ] = None
    # What the service has left on this node's own disk, outside the installed version's two lists.
    unlisted_data: Annotated[UnlistedData | None, "unlisted_data", OMIT_IF_DEFAULT] = None
    confinement: Annotated[ConfinementStatus | None, "confinement", OMIT_IF_DEFAULT] = None
    # This is set if the node has the shared disk, and its version has a `[backup]` table.
    backup: Annotated[BackupStatus | None, "backup", OMIT_IF_DEFAULT] = None

    # ---- Warnings

    warnings: Annotated[tuple[NodeWarning, ...], "warnings"] = ()
    # These two repeat the warnings as text. The second has those of recurring tasks, by task.
    warning: Annotated[str | None, "warning"] = None
    overdue: Annotated[Mapping[str, str], "overdue"] = field(default_factory=dict)
    # The units that the node killed within the last day because they did not stop in time.
    killed_stop: Annotated[str | None, "killed_stop", OMIT_IF_DEFAULT] = None

    # ---- The release, and the operator's requests in it

    release: Annotated[ReleaseStatus | None, "release"] = None
    drained: Annotated[bool | None, "drained"] = None
    prefer: Annotated[str | None, "prefer"] = None  # The target of a switchover.
    maintenance_until: Annotated[float | None, "maintenance_until"] = None  # A Unix time.
    failback: Annotated[int | str | None, "failback"] = None  # "auto", "never" or a delay.
    # Why a healthy active node stays active regardless of the order of preference.
    role_pin_reason: Annotated[str | None, "role_stays"] = None
    stop: Annotated[ServiceStop | None, "stop", OMIT_IF_DEFAULT] = None
    # Whether `stop` keeps the service from starting on this node.
    is_held: Annotated[bool | None, "held_by_stop", OMIT_IF_DEFAULT] = None

    # ---- Versions of the service

    # The version, if a release names one and it has served on this node.
    application: Annotated[str | None, "application"] = None
    installation_problem: Annotated[str | None, "setup"] = None  # Why it is not installed yet.
    failed_setup: Annotated[FailedSetup | None, "failed_setup", OMIT_IF_DEFAULT] = None
    # The directories for which the installer has refused the version in `failed_setup`.
    setup_unlisted: Annotated[UnlistedData | None, "setup_unlisted", OMIT_IF_DEFAULT] = None
    # The progress of a new version on this node.
    rollout_message: Annotated[str | None, "application_due"] = None
    # The node that has installed a new version, and is to take over in order to try it.
    awaited_canary: Annotated[str | None, "awaited_canary", OMIT_IF_DEFAULT] = None
    # Whether the rollout has gone on without this node.
    is_passed_over: Annotated[bool | None, "passed_over", OMIT_IF_DEFAULT] = None

    # ---- The operating system

    os_update_message: Annotated[str | None, "updates"] = None
    has_os_update_failed: Annotated[bool, "updates_failed", OMIT_IF_DEFAULT] = False
    # The updated peers, one of which has to serve before this node installs the OS updates too.
    peers_on_trial: Annotated[tuple[str, ...], "updates_on_trial", OMIT_IF_DEFAULT] = ()
    # The keyed hashes of the versions of the node's operating system and packages.
    version_hashes: Annotated[VersionHashes | None, "version_hashes", OMIT_IF_DEFAULT] = None


def add_status_entries(status: NodeStatus, entries: Mapping[str, Any]) -> NodeStatus:
    """Return a status with new values by JSON key. Raise `KeyError` for an undeclared key.

    The field of a `Reason` gets its message, and `codes` gets its code.
    """
    values = {
        key: value.message if isinstance(value, Reason) else value for key, value in entries.items()
    }
    values["codes"] = {**status.codes, **collect_reason_fields(entries)}
    return replace(status, **keys_to_attributes(NodeStatus, values))


def encode_node_status(status: NodeStatus) -> dict[str, Any]:
    """Return the JSON object that a node publishes."""
    values = values_by_key(status)
    for key in OCCASIONAL_STATUS_KEYS:
        if values[key] == json_fields(NodeStatus)[key].default:
            del values[key]
    document: dict[str, Any] = to_json(values)
    return document


def decode_node_status(document: Mapping[str, Any]) -> NodeStatus:
    """Read the JSON object of any agent, ignoring unknown keys and values of a wrong type."""
    values = {}
    for key, member in json_fields(NodeStatus).items():
        with contextlib.suppress(KeyError, TypeError, ValueError):
            values[member.attribute] = from_json(member.annotation, document[key])
    if isinstance(document.get("warnings"), list):
        values["warnings"] = decode_valid_warnings(document["warnings"])
    return NodeStatus(**values)


def decode_valid_warnings(items: Sequence[Any]) -> tuple[NodeWarning, ...]:
    """Decode each warning by itself, so that an invalid one does not hide the others."""
    warnings = []
    for item in items:
        with contextlib.suppress(KeyError, TypeError, ValueError):
            warnings.append(from_json(NodeWarning, item))
    return tuple(warnings)
