"""Follow the cluster back to the old version after a new one has failed, and say how that ended."""

import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import filterfalse

from agent.config.release import Release
from deploy import CommandError
from deploy.operations.change.apply_release import ClusterSession
from deploy.operations.change.rollout_progress import describe_stopped_rollout
from deploy.operations.nodes.access import open_node_access
from deploy.operations.nodes.failure_lines import is_said_by_status, read_newest_entries
from deploy.operations.nodes.journals import JournalEntry, format_entry, select_latest_errors
from deploy.status.judging.cluster_view import ClusterView, Verdict, find_lagging_nodes
from deploy.status.judging.failing_nodes import CLOCK_MARGIN_SECONDS, SETUP_UNIT, FailingNode
from deploy.status.judging.version_state import has_version_failed
from deploy.status.reading.node_view import NodeView

FALLBACK_SLACK_SECONDS = 60.0
"""The time for an election and for the load balancer, on top of the service's stop and start."""
JOURNAL_TIMEOUT_SECONDS = 15.0


def find_failure_report(view: ClusterView, release: Release) -> NodeView | None:
    """Return a node which reports that a release's version has failed on some node, or None."""
    lagging_nodes = find_lagging_nodes(view, release.generation)
    for node in view.nodes:
        is_current = node.node not in lagging_nodes
        if (
            is_current
            and node.failed_rollout_node
            and has_version_failed(node, release.application)
        ):
            return node
    return None


def is_served_without_failed_version(view: ClusterView, report: NodeView, version: str) -> bool:
    """Return whether clients are served, and not by the copy of a version that has failed."""
    active = view.active_node
    if active is None or view.verdict != Verdict.SERVED:
        return False
    has_other_version = bool(active.application) and active.application != version
    return has_other_version or active.node != report.failed_rollout_node


class Fallback:
    """Tracks the return to the old version, from one poll to the next."""

    def __init__(self, session: ClusterSession) -> None:
        self.session = session
        self.started_at = time.monotonic()
        self.failed_at: float | None = None
        self.timeout_seconds = 0.0
        self.was_interrupted = False
        self.proven_versions: dict[str, str] = {}  # A poll that misses a node does not erase this.

    def is_awaited(self, view: ClusterView, release: Release) -> bool:
        """Return whether the version has failed, and an older one may still come to serve."""
        for node in view.nodes:
            if node.is_reachable:
                self.proven_versions[node.node] = node.application or ""
        # A restart in place may fall between two polls, but the trial or the undoing does not.
        active = view.active_node
        has_proven_version = bool(active and active.application)
        self.was_interrupted |= view.verdict != Verdict.SERVED or not has_proven_version
        report = find_failure_report(view, release)
        if report is None or release.application is None:
            return False
        version = release.application.version
        if is_served_without_failed_version(view, report, version):
            return False
        if not set(self.proven_versions.values()) - {"", version}:
            return False
        if self.failed_at is None:
            self.failed_at = time.monotonic()
            self.was_interrupted = True
            self.timeout_seconds = view.max_move_seconds + FALLBACK_SLACK_SECONDS
            self.session.echo(
                f"Version {version} has failed. Waiting up to {self.timeout_seconds:.0f} s for the"
                " old version to serve again."
            )
        return time.monotonic() - self.failed_at < self.timeout_seconds

    def describe(self, view: ClusterView, release: Release) -> Iterator[str]:
        """Yield a failed version's errors, which version serves, and what to do."""
        report = find_failure_report(view, release)
        if report is None or release.application is None:
            return
        failed_node = report.failed_rollout_node
        if errors := self.fetch_errors(view, failed_node):
            yield f"The latest errors on {failed_node}:"
            yield from map(format_entry, errors)
        yield from self.describe_outcome(view, report, release.application.version)
        journal = "\n".join(error.message for error in errors)
        yield describe_stopped_rollout(view, report, journal)

    def describe_outcome(self, view: ClusterView, report: NodeView, version: str) -> Iterator[str]:
        """Yield whether the old version serves, unless there is none."""
        active = view.active_node
        if active and is_served_without_failed_version(view, report, version):
            if active.application and active.application != version:
                state = "serves again" if self.was_interrupted else "still serves"
                yield f"The old version {active.application} {state}, on {active.node}."
        elif self.failed_at is not None:
            yield (
                f"The old version has not come back within {time.monotonic() - self.failed_at:.0f}"
                " s. To see why, run `active-passive status`."
            )

    def fetch_errors(self, view: ClusterView, name: str | None) -> list[JournalEntry]:
        """Return a node's errors during the rollout, if this computer can log in to it.

        A journal may contain secrets, so it is read only for a terminal, and never for a pipeline.
        """
        node = next((node for node in view.nodes if node.node == name), None)
        if node is None or not node.is_reachable or not self.session.output.isatty():
            return []
        since = None
        if node.clock_seconds is not None:
            elapsed_seconds = time.monotonic() - self.started_at
            since = node.clock_seconds - elapsed_seconds - CLOCK_MARGIN_SECONDS
        journal = FailingNode(node.node, since, (SETUP_UNIT,) if node.has_setup_failed else ())
        with suppress(CommandError):
            access = open_node_access(self.session.state_dir)
            entries = read_newest_entries(access, [journal], JOURNAL_TIMEOUT_SECONDS)
            errors = filterfalse(is_said_by_status, select_latest_errors(entries[::-1]))
            return sorted(errors, key=lambda entry: entry.time)
        return []
