"""Follow the rollout of a new version, and print its progress for `publish`."""

import time
from collections.abc import Callable

from agent.config.release import Release
from agent.config.settings import DEFAULT_PLANNED_STOP_SECONDS
from agent.protocol.rollout import VERSION_TRIAL_SECONDS
from agent.rules.version_rollout import ROLLOUT_ABSENCE_TIMEOUT_SECONDS
from agent.util.reason import remove_durations
from deploy.lab import LAB_STATE_DIR
from deploy.operations.change.apply_release import (
    ChangeRequest,
    ClusterSession,
    has_refused_release,
)
from deploy.operations.change.eligibility import describe_imminent_failback
from deploy.operations.change.failing_standbys import FailingStandbys, describe_failing_standbys
from deploy.operations.change.hidden_changes import HiddenChanges
from deploy.review.cluster.shared_data import describe_directories_of_failed_version
from deploy.status.explaining.failed_migration import find_rollout_remedy
from deploy.status.explaining.hints import capitalize, find_remedy
from deploy.status.explaining.lab_memory import (
    describe_memory_shortage,
    is_lab_full,
    is_lab_nearly_full,
)
from deploy.status.explaining.trial_notice import describe_trial
from deploy.status.explaining.unlisted_places import explain_refused_version
from deploy.status.explaining.write_problems import list_write_problems
from deploy.status.judging.cluster_view import ClusterView, Verdict, find_lagging_nodes
from deploy.status.judging.version_state import (
    VersionState,
    has_version_failed,
    is_version_refused,
    is_version_replaced,
    judge_version,
)
from deploy.status.reading.node_view import NodeView

ROLLOUT_TIMEOUT_SECONDS = 3600.0
MAX_OUTAGE_SECONDS = 60.0
"""Once all nodes have the new version, an outage may outlast the service's stop by this much."""
PLANNED_MOVE_SECONDS = 30.0
"""A rollout moves the service on purpose, so a shorter outage than this needs no explanation."""
FAILBACK_WAIT_SECONDS = 30.0
"""A failback that has not begun by then is held up, for example by a job."""
UNSEEN_OUTAGE_WARNING = (
    "the trial cannot see that clients do not reach the service, so the cluster will not go back"
    " by itself. To return to the old version, press Ctrl-C, and run `active-passive rollback`."
)


class ProgressLog:
    """Prints what each node is doing, with the time since the rollout began."""

    def __init__(self, echo: Callable[[str], None]) -> None:
        self.echo = echo
        self.started_at = time.monotonic()
        self.last_messages: dict[str, str] = {}
        self.reported_writes: set[str] = set()

    def report(self, name: str, message: str, label: str = "") -> None:
        """Print a message, unless it is empty or repeats the last one apart from durations.

        The line begins with `label`, or else with `name`. Repeats are recognized by `name`.
        """
        stable_text = remove_durations(message)
        if message and self.last_messages.get(name) != stable_text:
            self.print_line(f"{label or name}: {message}")
            self.last_messages[name] = stable_text

    def print_line(self, text: str) -> None:
        """Print a text behind the time."""
        self.echo(f"{time.monotonic() - self.started_at:6.1f} s  {text}")

    def report_writes(self, view: ClusterView, version: str | None) -> None:
        """Print once where the units of a version cannot write, or have failed to."""
        for message in list_write_problems(view.nodes, version):
            if message not in self.reported_writes:
                self.reported_writes.add(message)
                self.echo(f"warning: {message}.")


class RolloutMonitor:
    """Tracks the rollout of a version through the status that the nodes report.

    A subclass adds what `publish` and `azure up` must see before they succeed.
    """

    def __init__(self, session: ClusterSession) -> None:
        self.session = session
        self.failing_standbys = FailingStandbys()
        self.progress = ProgressLog(session.echo)
        self.is_on_all_nodes = False
        self.has_seen_outage = False
        self.has_seen_full_lab = False
        self.hidden_changes = HiddenChanges()
        # This stays None if the load balancer cannot be reached from this computer.
        self.last_served_at: float | None = None
        self.failback_due_at: float | None = None
        self.is_version_new = False  # Whether some poll has not shown the version as proven.
        self.has_version_served = False

    @property
    def is_lab(self) -> bool:
        """Whether the rollout is in the lab, which may also run beside another cluster."""
        return self.session.state_dir == LAB_STATE_DIR

    def build_request(self) -> ChangeRequest:
        """Return a request that changes nothing, but waits for the rollout to finish or fail."""
        return ChangeRequest(
            is_fulfilled=self.is_complete,
            unfulfilled_message=(
                "The new version is not installed on all nodes, or clients are not"
                " being served. Run `status` to see why."
            ),
            extra_timeout_seconds=ROLLOUT_TIMEOUT_SECONDS,
            should_stop_waiting=self.has_failed,
            explain_failure=self.explain_failure,
        )

    def explain_failure(self, view: ClusterView, release: Release) -> str | None:
        """Return why the rollout has not reached all nodes and what to do, or None if unknown."""
        if replacement := explain_replaced_version(view, release):
            return replacement
        lines = []
        if self.has_ended_without_standbys(view, release):
            lines = describe_failing_standbys(view, get_version(release))
        lacks_memory = self.has_seen_full_lab or (self.is_lab and is_lab_nearly_full())
        if lacks_memory and not self.is_complete(view, release):
            lines.append(f"The rollout has not finished. {describe_memory_shortage()}")
        return "\n".join(lines) or self.explain_failed_version(view, release)

    def explain_failed_version(self, view: ClusterView, release: Release) -> str | None:
        """Return why the version has failed and what to do, or None if it has not."""
        return explain_failed_version(view, release)

    def is_complete(self, view: ClusterView, release: Release) -> bool:
        """Print progress, and return whether the rollout has ended in a success."""
        if not self.has_ended(view, release):
            return False
        return not self.failing_standbys.names or self.accepts_failing_standbys(view, release)

    def accepts_failing_standbys(self, _view: ClusterView, _release: Release) -> bool:
        """Return whether a rollout that has ended without some standbys counts as a success."""
        return True

    def has_ended(self, view: ClusterView, release: Release) -> bool:
        """Print progress, and return whether clients are served and nothing is left to wait for."""
        if is_version_replaced(view, release):
            return False
        version = get_version(release)
        self.report_outage(view)
        self.report_nodes(view, version)
        self.is_on_all_nodes = not self.list_awaited_nodes(view, release)
        is_served = view.verdict == Verdict.SERVED or self.last_served_at is None
        if not self.is_on_all_nodes or not is_served or self.should_await_failback(view, release):
            return False
        return self.failing_standbys.is_settled

    def has_ended_without_standbys(self, view: ClusterView, release: Release) -> bool:
        """Return whether only standbys lack the version, and their setup keeps failing."""
        if not self.failing_standbys.names or find_lagging_nodes(view, release.generation):
            return False
        return self.has_ended(view, release) and bool(self.failing_standbys.names)

    def list_awaited_nodes(self, view: ClusterView, release: Release) -> list[str]:
        """Return the nodes that have yet to install the version.

        Unreachable and drained nodes do not count, because they get the version later.
        """
        version = get_version(release)
        if version is None:
            return []
        self.failing_standbys.observe(view, version)
        return [
            node.node
            for node in view.omit_nodes(self.failing_standbys.names).nodes
            if node.is_reachable and not node.drained
            if judge_version(node, version) != VersionState.INSTALLED
        ]

    def report_nodes(self, view: ClusterView, version: str | None) -> None:
        """Print what each node is doing about a version, and what the operator has to do."""
        for node in view.nodes:
            if not node.is_reachable or version is None:
                continue
            if judge_version(node, version) == VersionState.INSTALLED:
                self.progress.report(node.node, f"version {version} is installed")
            elif not node.failed_rollout_node:  # `has_failed` prints a failure, and only once.
                self.progress.report(node.node, node.rollout_message or "")
        self.progress.report_writes(view, version)
        self.hidden_changes.observe(view, version)
        self.progress.report("shared disk", self.hidden_changes.warning or "")
        self.progress.report("action needed", describe_needed_action(view))

    def report_first_service(self, view: ClusterView, version: str | None) -> None:
        """Print once that clients get a new version, even if a standby lacks the release."""
        active = view.active_node
        is_proven = active is not None and active.application == version
        self.is_version_new |= not is_proven
        if not (version and active and self.is_version_new) or self.has_version_served:
            return
        progress = active.get_reason_fields("application_due")
        is_on_trial = progress.get("code") == "application_on_trial"
        is_on_trial = is_on_trial and progress.get("version") == version
        if view.verdict == Verdict.SERVED and (is_proven or is_on_trial):
            self.has_version_served = True
            trial = f" Its trial takes {VERSION_TRIAL_SECONDS:.0f} s." if is_on_trial else ""
            self.progress.print_line(f"Version {version} serves now, on {active.node}.{trial}")

    def should_await_failback(self, view: ClusterView, release: Release) -> bool:
        """Announce a failback that follows the rollout, and return whether to wait for it."""
        message = describe_imminent_failback(view, release)
        if not message:
            return False
        self.progress.report("failback", message)
        self.failback_due_at = self.failback_due_at or time.monotonic()
        return time.monotonic() - self.failback_due_at < FAILBACK_WAIT_SECONDS

    def report_outage(self, view: ClusterView) -> None:
        """Print when an outage begins and ends, and its cause if it outlasts a planned move.

        This is called for each poll. The progress log prints a message only when it has changed.
        """
        if view.verdict == Verdict.SERVED:
            self.last_served_at = time.monotonic()
            if self.has_seen_outage:
                self.progress.report("clients", f"served by {view.active}")
        elif self.last_served_at is not None:  # Otherwise, this computer may just lack a route.
            self.has_seen_outage = True
            if self.measure_outage_seconds() > PLANNED_MOVE_SECONDS:
                self.explain_long_outage(view)
            else:
                self.progress.report("clients", "not served while the service moves or restarts")

    def explain_long_outage(self, view: ClusterView) -> None:
        """Print the cause of an outage, and warn if the version will pass its trial despite it."""
        summary = view.summary
        serving_seconds = get_serving_seconds_on_trial(view)
        if serving_seconds is not None and (trial := describe_trial(view.nodes)):
            # These sentences promise a way back, but the node sees no reason to take it.
            summary = summary.replace(f" {trial}", "")
        self.progress.report("clients", summary.rstrip("."), label="outage")
        # After a slow start, the load balancer still needs its usual time to follow.
        if serving_seconds and serving_seconds > PLANNED_MOVE_SECONDS:
            self.progress.report("warning", UNSEEN_OUTAGE_WARNING)

    def measure_outage_seconds(self) -> float:
        """Return how long ago clients were last seen to be served, or 0 if they never were."""
        return 0 if self.last_served_at is None else time.monotonic() - self.last_served_at

    def is_outage_too_long(self, view: ClusterView, release: Release) -> bool:
        """Return whether clients have waited for longer than a stop and a move can explain."""
        limit_seconds = compute_outage_limit_seconds(release)
        if self.failback_due_at:
            limit_seconds += view.max_move_seconds
        return self.measure_outage_seconds() > limit_seconds

    def has_failed(self, view: ClusterView, release: Release) -> bool:
        """Return whether the rollout can no longer end in a success, so that waiting is useless."""
        if is_version_replaced(view, release):
            self.progress.report("rollout", "a later release has replaced this version")
            return True
        self.report_first_service(view, get_version(release))
        if self.is_lab and is_lab_full():
            self.has_seen_full_lab = True
            return True  # The nodes may be unable even to report a failure.
        if self.is_on_all_nodes and self.is_outage_too_long(view, release):
            return True
        lagging_nodes = find_lagging_nodes(view, release.generation)
        for node in view.nodes:
            if has_refused_release(node, release):
                refusal = node.release.refused if node.release else ""
                self.progress.report(
                    node.node, f"the node has rejected the release or its agent ({refusal})"
                )
                return True
            if node.node not in lagging_nodes and has_version_failed(node, release.application):
                self.progress.report(node.node, node.rollout_message or "")
                if lagging_nodes:  # The result then names these nodes instead of the failure.
                    for line in explain_refused_version(view.nodes, get_version(release)):
                        self.session.echo(line)
                return True
        is_refused = not lagging_nodes and is_version_refused(view, get_version(release))
        has_ended = self.has_ended_without_standbys(view, release)
        return is_refused or (has_ended and not self.accepts_failing_standbys(view, release))


def compute_outage_limit_seconds(release: Release) -> float:
    """Return after how long an outage means that a rollout has failed."""
    stop_seconds = release.settings.by_name.get("stop_seconds") or DEFAULT_PLANNED_STOP_SECONDS
    return float(stop_seconds) + MAX_OUTAGE_SECONDS


def get_version(release: Release) -> str | None:
    """Return the version of the service that a release names, or None if it has no service."""
    return release.application.version if release.application else None


def explain_replaced_version(view: ClusterView, release: Release) -> str | None:
    """Return that a later release has replaced a release's version and what to do, or None."""
    if release.application is None or not is_version_replaced(view, release):
        return None
    return (
        f"A later release has replaced version {release.application.version}, so the nodes no"
        " longer roll it out. To follow the later version, run `active-passive status`."
    )


def get_serving_seconds_on_trial(view: ClusterView) -> float | None:
    """Return how long a version on trial has served according to its node, or None if none does."""
    for node in view.nodes:
        code = node.get_reason_fields("application_due").get("code")
        if node.node == view.active and code == "application_on_trial" and not node.outage:
            return node.serving_seconds
    return None


def explain_failed_version(view: ClusterView, release: Release) -> str | None:
    """Return why the version of the service in a release has failed and what to do, or None."""
    if lines := explain_refused_version(view.nodes, get_version(release)):
        headline = f"Version {get_version(release)} cannot be installed."
        return "\n".join([headline, *lines, "Then repeat this command."])
    for node in view.nodes:
        if has_version_failed(node, release.application):
            left = describe_directories_of_failed_version(view.nodes)
            return "\n".join([describe_stopped_rollout(view, node), *left])
    return None


def describe_stopped_rollout(view: ClusterView, report: NodeView, journal: str = "") -> str:
    """Return the failure that a node reports and what to do, given the errors in the journal."""
    remedy = capitalize(find_rollout_remedy(report, view.nodes, journal))
    return f"The rollout has stopped, because {report.rollout_message}. {remedy}."


def describe_needed_action(view: ClusterView) -> str:
    """Return what the operator must do before the rollout can go on, or ""."""
    for node in view.nodes:
        reason = node.get_reason_fields("application_due")
        if reason.get("code") == "application_held_back":
            return f"{find_remedy(reason, node.node)} in another terminal."
        if reason.get("code") == "application_set_up":
            continue  # The node's list of directories is only half written.
        for warning in node.warnings:
            if warning.code == "disk_directory_missing":
                minutes = ROLLOUT_ABSENCE_TIMEOUT_SECONDS / 60
                return (
                    f"{warning}. Use another terminal. The rollout waits for {minutes:g} minutes."
                )
    return ""
