"""What `publish` tells of a new version of the application, until all nodes have it."""

import re
import time

from agent.config.release import Application, Release
from deploy.operations.apply_release import ChangeRequest, ClusterSession
from deploy.status.cluster_view import ClusterView, find_lagging_nodes
from deploy.status.node_view import NodeView

ROLLOUT_TIMEOUT_SECONDS = 3600.0
MAX_OUTAGE_SECONDS = 60.0
"""So long clients may get nothing once all nodes have a version."""
ROLLOUT_FAILURE_CODES = {"application_failed", "application_unreadable"}


class RolloutMonitor:
    """How far a version is, by what the nodes say."""

    def __init__(self, caller: ClusterSession) -> None:
        self.session, self.started_at = caller, time.monotonic()
        self.last_messages: dict[str, str] = {}
        self.is_on_all_nodes = False  # all nodes have it
        self.last_served_at = 0.0  # when clients last got something, as seen from here; 0 for never

    def build_request(self) -> ChangeRequest:
        """Nothing else is changed: this waits, and tells what is new."""
        return ChangeRequest(
            is_fulfilled=self.is_complete,
            unfulfilled_message="they don't all have this version of your application, or clients get nothing:"
            " `status` says why",
            extra_timeout_seconds=ROLLOUT_TIMEOUT_SECONDS,
            should_stop_waiting=self.has_failed,
        )

    def is_complete(self, view: ClusterView, release: Release) -> bool:
        """Whether all nodes that are reached have it. A drained one gets it later."""
        version = release.application.version if release.application else ""
        lacking = set[str]()
        if view.verdict == "served":
            self.last_served_at = time.monotonic()
        elif self.last_served_at:
            self.print_progress("clients", view.summary.rstrip("."))
        for node in view.nodes:
            if not node.is_reachable:
                continue
            has_it = node.application == version
            self.print_progress(
                node.node, f"has {version}" if has_it else node.application_due or ""
            )
            if not (has_it or node.drained):
                lacking.add(node.node)
        self.is_on_all_nodes = not lacking
        return self.is_on_all_nodes and (view.verdict == "served" or not self.last_served_at)

    def print_progress(self, name: str, words: str) -> None:
        """Say it, unless only its numbers are new."""
        news = re.sub("[0-9]+ s", "", words)
        if words and self.last_messages.get(name) != news:
            self.session.echo(f"{time.monotonic() - self.started_at:6.1f} s  {name}: {words}")
        self.last_messages[name] = news

    def has_failed(self, view: ClusterView, release: Release) -> bool:
        """Whether the nodes have given it, or the new agent, up; or clients get nothing with it."""
        if (
            self.is_on_all_nodes
            and self.last_served_at
            and time.monotonic() - self.last_served_at > MAX_OUTAGE_SECONDS
        ):
            return True
        behind = find_lagging_nodes(view, release.generation)
        for node in view.nodes:
            refused = node.release.refused if node.release else ""
            if refused.startswith(f"generation {release.generation}:"):
                self.print_progress(node.node, f"its new agent comes first, and {refused}")
                return True
            if node.node not in behind and has_version_failed(node, release.application):
                self.print_progress(node.node, node.application_due or "")
                return True
        return False


def has_version_failed(node: NodeView, application: Application | None) -> bool:
    """Whether a node says that this version has failed."""
    due = node.codes.get("application_due", {})
    is_about_it = application is not None and due.get("version") == application.version
    return is_about_it and due.get("code") in ROLLOUT_FAILURE_CODES
