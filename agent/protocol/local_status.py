"""The facts about this node that affect its rank or are reported to its peers, by subject."""

from typing import NamedTuple

from agent.protocol.job_schedule import JobSchedule
from agent.protocol.patch_trial_record import PatchTrialFailure
from agent.protocol.rollout import NO_VERSION_INSTALLED, RolloutStep
from agent.protocol.rollout_reason import RolloutReason
from agent.protocol.sent_notification import SentNotification
from agent.util.reason import Reason
from agent.util.string_enum import StringEnum

AGENT_UPDATE_REASON = Reason("new_agent", "the node needs an agent update")
OS_PATCH_REASON = Reason("new_updates", "the node needs operating system updates")


class UpdateKind(StringEnum):
    """What a pending update changes on a node."""

    AGENT = "build"  # The agent, or the other files that a release installs.
    OS_PATCH = "patched"  # Updates of the operating system that have not begun.
    OS_PATCH_IN_PROGRESS = "restarts"  # The same once they have begun: they wait for nothing else.


class PendingUpdate(NamedTuple):
    """An update that nodes install one at a time, and that this node still needs."""

    kind: UpdateKind
    target: str | int  # The agent build or the patch level to reach.
    reason: Reason  # An active node gives this reason when it hands over for the update.
    skipped_node: str | None = None  # An absent node that the operator chose not to wait for.


class SoftwareStatus(NamedTuple):
    """The versions of this node's agent and operating system, and the state of their updates."""

    pending_update: PendingUpdate | None = None  # The update that waits for this node's turn.
    build: str = ""  # The hash that identifies the running loader.py.
    is_proven: bool = True  # Two runs have succeeded with this agent and its files.
    on_trial: bool = False  # A new agent has been neither proven nor rolled back yet.
    patch_level: int = 0  # The wall-clock time at which the installed OS patches were due.
    is_patching: bool = False  # Patching has begun, and the node has yet to prove healthy.
    patch_failed: bool = False  # The last patching failed or never finished.
    awaits_trial: bool = False  # The pending OS patches need a peer that has served for a while.
    failed_trial: PatchTrialFailure | None = None

    @property
    def has_last_good_packages(self) -> bool:
        """Whether OS patches that this node lacks have failed on a peer."""
        return self.failed_trial is not None


class VersionStatus(NamedTuple):
    """The version of the operator's service on this node, and the node's part in a rollout."""

    proven_version: str | None = None  # See `Marker.proven_version`.
    # The version that is set up, whether or not it has served.
    installed_version: str = NO_VERSION_INSTALLED
    # Why the release's version cannot be set up or has failed.
    application_error: RolloutReason | None = None
    rollout_step: RolloutStep = RolloutStep()  # The newest step that this node knows.
    is_canary: bool = False  # This node should become active to try a new version.
    is_first_start: bool = False  # This node is starting a new cluster's service.
    crashing_units: tuple[str, ...] = ()  # The optional units that keep exiting with an error here.
    known_crashes: tuple[str, ...] = ()  # See `Marker.known_crashes`.
    can_switch: bool = False  # The release's version could replace the installed one in place.
    is_switching: bool = False  # It is doing so, or is being undone.
    # A failure of these units is repaired in place, by the old version, and not by a failover.
    excused_units: tuple[str, ...] = ()


class LocalService(NamedTuple):
    """The service that this node runs while it is active, and what starting or stopping takes."""

    units: tuple[str, ...] = ()  # The systemd units of the service.
    enabled_units: tuple[str, ...] = ()  # The same, without those disabled while running.
    job_schedule: JobSchedule = JobSchedule()  # The runs of its jobs that are outstanding or lost.
    good_runs: frozenset[str] = frozenset()  # The journal has just shown these units to succeed.
    start_seconds: float = 60  # How long the service may take to start.
    stop_when_unfit: bool = False  # If unfit, step down even when no other node can take over.
    delays_handover: bool = False  # The shared disk is being flushed, or a package upgraded.
    has_unlisted_data: bool = False  # A move would certainly leave data on this node's own disk.
    ports: tuple[str, ...] = ()  # The running service listens on these, such as "443/tcp".


class NodeProblems(NamedTuple):
    """The problems that lower this node's rank in the election."""

    unfit_reason: Reason | None = None  # It cannot serve.
    unhealthy_reason: Reason | None = None  # It has a fault, but serves if no other node can.
    failed_version_reason: Reason | None = None  # The same, even with `unhealthy = "stop"`.
    avoid_reason: Reason | None = None  # It can serve, but another node should.
    unreachable_reason: Reason | None = None  # Clients could not reach it.
    takeover_blocker: Reason | None = None  # It is passive, and its promotion is certain to fail.


class AlertStatus(NamedTuple):
    """What the operator should hear about this node. None of it affects the election."""

    overdue_tasks: tuple[str, ...] = ()  # The recurring tasks that have failed for too long.
    outage_alert_sent: bool = False  # The operator has been notified of the current outage.
    last_notification: SentNotification | None = None  # Any node may have sent it to the webhook.
