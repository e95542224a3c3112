"""Adapt the wait of `publish` to `lab up`, whose nodes may never have served."""

import time
from dataclasses import replace

from agent.config.release import Release
from deploy.operations.change.apply_release import ChangeRequest, ClusterSession
from deploy.operations.change.failed_version import Fallback
from deploy.operations.change.rollout_progress import (
    ROLLOUT_TIMEOUT_SECONDS,
    RolloutMonitor,
    get_version,
)
from deploy.status.explaining.hints import format_hint
from deploy.status.judging.cluster_view import ClusterView, Verdict, find_lagging_nodes
from deploy.status.judging.version_state import VersionState, judge_version
from deploy.status.reading.reason_codes import (
    SERVICE_FAILURE_CODES,
    VERSION_FAILURE_CODES,
    collect_reason_codes,
)
from deploy.util.environment import get_program_command

VERSION_GRACE_SECONDS = 30.0
"""How long a failure is tolerated: nodes retry `setup.sh`, and the load balancer lags behind."""

FIRST_VERSION_GRACE_SECONDS = 180.0
"""The same for a lab that has never served, whose nodes retry without ever reporting an end."""

PORT_SCAN_SECONDS = 3.0
"""How long a node may serve before its status shows the result of its scan for loopback ports."""


class LabMonitor(RolloutMonitor):
    """Waits until all undrained nodes have the version, and gives up if none comes to serve."""

    def __init__(self, session: ClusterSession) -> None:
        super().__init__(session)
        self.fallback = Fallback(session)
        self.last_progress_at = time.monotonic()
        self.has_stalled = False
        self.started_nodes: set[str] = set()

    def build_request(self) -> ChangeRequest:
        """Return a request that also waits for nodes that are still starting their agent."""
        return replace(
            super().build_request(),
            select_nodes=omit_needless_nodes,
            tolerated_unreachable_polls=int(ROLLOUT_TIMEOUT_SECONDS),
        )

    def accepts_failing_standbys(self, _view: ClusterView, _release: Release) -> bool:
        """Return False, because the lab is where a setup that fails on some nodes should show."""
        return False

    def list_awaited_nodes(self, view: ClusterView, release: Release) -> list[str]:
        """Return the nodes that lack the version or do not answer. `lab up` has powered all on."""
        silent = [node.node for node in view.nodes if not node.is_reachable]
        return [*super().list_awaited_nodes(view, release), *silent]

    def should_await_failback(self, view: ClusterView, release: Release) -> bool:
        """Announce a failback, and return False."""
        super().should_await_failback(view, release)
        return False

    def has_ended(self, view: ClusterView, release: Release) -> bool:
        """Return whether clients are served, and the active node has nothing left to report."""
        is_served = super().has_ended(view, release) and view.verdict == Verdict.SERVED
        return is_served and (self.has_stalled or not is_review_pending(view))

    def report_nodes(self, view: ClusterView, version: str | None) -> None:
        """Also print failed setups, and the ports that a node reports only while it is active."""
        super().report_nodes(view, version)
        for node in view.nodes:
            setup = node.get_reason_fields("setup")
            if node.installation_problem and setup.get("code") != "setup_unfinished":
                problem = f"{node.installation_problem}{format_hint(setup, node.node)}"
                self.progress.report(f"setup of {node.node}", problem)
        warnings = {warning for node in view.nodes for warning in node.warnings}
        ports = sorted(str(item) for item in warnings if item.code == "port_loopback_only")
        self.progress.report("ports", ". ".join(ports))

    def has_failed(self, view: ClusterView, release: Release) -> bool:
        """Print progress, and return whether the rollout has failed or stalled."""
        self.report_nodes(view, get_version(release))
        grace_seconds = choose_grace_seconds(view, release)
        # A first start is progress, even if the service has failed on another node.
        starting_nodes = {node.node for node in view.nodes if node.reason_code == "starting"}
        if grace_seconds is None or starting_nodes - self.started_nodes:
            self.started_nodes |= starting_nodes
            self.last_progress_at = time.monotonic()
        else:
            self.has_stalled = time.monotonic() - self.last_progress_at >= grace_seconds
        has_failed = self.has_stalled or super().has_failed(view, release)
        return not self.fallback.is_awaited(view, release) and has_failed

    def explain_failed_version(self, view: ClusterView, release: Release) -> str:
        """Return why the version has failed, or else where to look."""
        return super().explain_failed_version(view, release) or (
            f"The rollout of version {get_version(release)} failed. To see the logs, run"
            f" `{get_program_command()} logs`. Correct your files or restore the previous ones, and"
            " run `publish`."
        )


def omit_needless_nodes(view: ClusterView, release: Release) -> ClusterView:
    """Return the view without drained nodes, and without hung nodes that have the version."""
    return view.omit_nodes(
        [
            node.node
            for node in view.nodes
            if node.drained or (node.is_stale and node.application == get_version(release))
        ]
    )


def is_review_pending(view: ClusterView) -> bool:
    """Return whether the active node may yet report a loopback port or a closed directory.

    Only the node can tell, because this computer must not connect to ports such as MariaDB's.
    """
    node = view.active_node
    if node and node.serving_seconds is not None and node.serving_seconds < PORT_SCAN_SECONDS:
        return True
    return bool(node and node.confinement and node.confinement.is_pending)


def choose_grace_seconds(view: ClusterView, release: Release) -> float | None:
    """Return how long an incomplete rollout may stay as it is, or None if it is progressing."""
    is_served = view.verdict == Verdict.SERVED
    states = {judge_version(node, get_version(release)) for node in view.nodes}
    # Only an active node ends a canary's retries, by failing the version.
    if VersionState.RETRYING in states and not view.active:
        return VERSION_GRACE_SECONDS
    if is_served and (
        states != {VersionState.INSTALLED} or find_lagging_nodes(view, release.generation)
    ):
        return None
    if states - {VersionState.PASSED_OVER} <= {VersionState.INSTALLED}:
        # The agent ends a start that takes longer than `start_seconds`, and then declines the role.
        is_starting = any(node.reason_code == "starting" for node in view.nodes)
        if is_starting and not any(node.is_declining_role for node in view.nodes):
            return None
        failover_times = (node.worst_case_failover_seconds or 0 for node in view.nodes)
        return max(VERSION_GRACE_SECONDS, 2 * max(failover_times, default=0))
    reasons = (node.get_reason_fields(name) for node in view.nodes for name in ("setup", "unfit"))
    codes = set().union(*map(collect_reason_codes, reasons))
    has_failure = codes & (VERSION_FAILURE_CODES | SERVICE_FAILURE_CODES)
    if has_failure and not any(node.application for node in view.nodes):
        return FIRST_VERSION_GRACE_SECONDS
    return None
