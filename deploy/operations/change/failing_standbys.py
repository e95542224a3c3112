"""Decide when to stop waiting for standbys whose setup keeps failing, and say what that means."""

import time
from dataclasses import dataclass

from agent.rules.version_rollout import ROLLOUT_RETRY_SECONDS
from deploy.status.explaining.hints import format_hint, format_name_list
from deploy.status.explaining.unlisted_places import explain_refused_version
from deploy.status.judging.cluster_view import ClusterView, compute_settling_seconds
from deploy.status.judging.version_state import (
    VersionState,
    judge_version,
    list_nodes_in_state,
    list_successors_with_version,
)


@dataclass
class SetupRetries:
    """What a command has seen of a standby's retries since the rollout has passed it over."""

    since: float
    count: int = 0
    is_running: bool = False

    def record(self, *, is_running: bool) -> None:
        """Note whether a retry is running now."""
        if is_running and not self.is_running:
            self.count += 1
        self.is_running = is_running

    def have_kept_failing(self, now: float) -> bool:
        """Return whether the setup has failed for as long as a canary's may, and more than once."""
        is_first_retry_running = self.is_running and self.count == 1
        return now - self.since >= ROLLOUT_RETRY_SECONDS and not is_first_retry_running


class FailingStandbys:
    """Follows the standbys that a rollout has passed over, from one poll to the next."""

    def __init__(self, *, awaits_retries: bool = True) -> None:
        self.awaits_retries = awaits_retries
        self.names: list[str] = []  # The command no longer waits for these standbys.
        self.retries: dict[str, SetupRetries] = {}
        # The active node, and the nodes that have the version.
        self.last_roles: tuple[str | None, list[str]] | None = None
        self.no_failover_since = 0.0
        self.is_failover_known = False

    @property
    def is_settled(self) -> bool:
        """Whether no standby is given up, or it is known whether a failover is still possible."""
        return not self.names or self.is_failover_known

    def observe(self, view: ClusterView, version: str | None) -> None:
        """Update `names` and `is_failover_known`. A repeated view changes nothing."""
        now = time.monotonic()
        self.names = []
        for node in view.nodes:
            if judge_version(node, version) == VersionState.PASSED_OVER and node.failed_setup:
                retries = self.retries.setdefault(node.node, SetupRetries(since=now))
                retries.record(is_running=node.failed_setup.is_retry_running)
                if retries.have_kept_failing(now) or not self.awaits_retries:
                    self.names.append(node.node)
            elif node.is_reachable:
                self.retries.pop(node.node, None)
        self.observe_failover(view, version, now)

    def observe_failover(self, view: ClusterView, version: str | None, now: float) -> None:
        """Note whether a failover to the version is possible, or has been impossible for a while.

        The active node counts a standby as a successor only some cycles after an installation or
        a handover.
        """
        installed = list_nodes_in_state(view, version, VersionState.INSTALLED)
        roles = (view.active, [node.node for node in installed])
        is_possible = bool(list_successors_with_version(view, version))
        if is_possible or roles != self.last_roles:
            self.no_failover_since = now
        self.last_roles = roles
        has_settled = now - self.no_failover_since >= compute_settling_seconds(view)
        self.is_failover_known = is_possible or has_settled


def describe_failing_standbys(view: ClusterView, version: str | None) -> list[str]:
    """Return the lines that name each standby that the rollout has passed over, and the effect."""
    lines = []
    for node in list_nodes_in_state(view, version, VersionState.PASSED_OVER):
        problem = str(node.installation_problem).rstrip(".")
        hint = format_hint(node.get_reason_fields("setup"), node.node)
        lines.append(
            f"warning: {node.node} cannot take over, and keeps retrying the installation of version"
            f" {version}, which has failed there: {problem}{hint}."
        )
    if not lines:
        return []
    return [*lines, *explain_refused_version(view.nodes, version), describe_failover(view, version)]


def describe_failover(view: ClusterView, version: str | None) -> str:
    """Return the sentence that says whether a standby could take over with a version."""
    if view.active is None:
        return f"It is unknown whether a failover to version {version} is possible."
    if names := list_successors_with_version(view, version):
        return (
            f"A failover to version {version} is possible, because {format_name_list(names)} can"
            " take over."
        )
    return (
        f"No failover to version {version} is possible, because no standby that has it can take"
        " over."
    )
