"""Follow the installation of an application version in the lab, and report it for `lab up`."""

import time
from collections.abc import Callable, Iterable, Iterator

from deploy.operations.change.failing_standbys import FailingStandbys, describe_failing_standbys
from deploy.operations.change.hidden_changes import describe_hidden_changes
from deploy.operations.change.rollout_progress import ProgressLog, describe_needed_action
from deploy.status.explaining.hints import format_hint, format_name_list
from deploy.status.explaining.lab_memory import (
    describe_memory_shortage,
    is_lab_full,
    is_lab_nearly_full,
)
from deploy.status.explaining.unlisted_places import explain_refused_version
from deploy.status.judging.cluster_view import ClusterView, Verdict
from deploy.status.judging.shared_data import describe_directories_of_failed_version
from deploy.status.judging.version_state import (
    VersionState,
    is_version_refused,
    judge_version,
    list_nodes_in_state,
)
from deploy.status.reading.node_view import NodeView
from deploy.status.reading.reason_codes import (
    APPLICATION_FAILURE_CODES,
    SERVICE_FAILURE_CODES,
    collect_reason_codes,
)
from deploy.util.environment import get_program_command

APPLICATION_GRACE_SECONDS = 30.0
"""How long a failure is tolerated: nodes retry `setup.sh`, and the load balancer lags behind."""

FIRST_VERSION_GRACE_SECONDS = 180.0
"""The same for a lab that has never served, whose nodes retry without ever reporting an end."""

PORT_SCAN_SECONDS = 3.0
"""How long a node may serve before its status shows the result of its scan for loopback ports."""


def has_failed_version(node: NodeView, version: str | None) -> bool:
    """Return whether `version` has failed, or its setup has failed during a node's turn."""
    return judge_version(node, version) in (VersionState.FAILED, VersionState.RETRYING)


def has_local_failure(node: NodeView) -> bool:
    """Return whether `setup.sh` or a unit of the service has failed on a node."""
    codes = collect_reason_codes(node.get_reason_fields("setup"))
    codes |= collect_reason_codes(node.get_reason_fields("unfit"))
    return bool(codes & (APPLICATION_FAILURE_CODES | SERVICE_FAILURE_CODES))


def is_installed_everywhere(view: ClusterView, version: str | None) -> bool:
    """Return whether all nodes that are not drained have `version`."""
    states = {judge_version(node, version) for node in view.nodes if not node.drained}
    return states <= {VersionState.INSTALLED}


def is_rollout_complete(view: ClusterView, version: str | None) -> bool:
    """Return whether `version` is on all nodes that are not drained, and clients are served."""
    return is_installed_everywhere(view, version) and view.verdict == Verdict.SERVED


def is_port_scan_pending(view: ClusterView) -> bool:
    """Return whether the active node may yet report a port that clients cannot reach.

    Only the node can tell, because this computer must not connect to ports such as MariaDB's.
    """
    return any(
        node.serving_seconds < PORT_SCAN_SECONDS
        for node in view.nodes
        if node.node == view.active and node.serving_seconds is not None
    )


def is_write_review_pending(view: ClusterView) -> bool:
    """Return whether the active node may yet report a place to which a unit cannot write."""
    return any(
        node.confinement and node.confinement.is_pending
        for node in view.nodes
        if node.node == view.active
    )


def is_service_starting(view: ClusterView) -> bool:
    """Return whether a node is starting the service, and no node has failed at that before.

    The agent ends a start that takes longer than `start_seconds`, and then declines the role.
    """
    codes = {node.get_reason_fields("reason").get("code") for node in view.nodes}
    return "starting" in codes and not any(node.is_declining_role for node in view.nodes)


def compute_election_grace_seconds(view: ClusterView) -> float:
    """Return how long the nodes may take to begin serving, which grows with `look_seconds`."""
    failover_times = [node.worst_case_failover_seconds or 0 for node in view.nodes]
    return max(APPLICATION_GRACE_SECONDS, 2 * max(failover_times, default=0))


def choose_grace_seconds(view: ClusterView, version: str | None) -> float | None:
    """Return how long an incomplete rollout may stay as it is, or None if it is progressing."""
    # The rollout does not need a drained node, such as a witness that cannot mount the disk.
    view = view._replace(nodes=tuple(node for node in view.nodes if not node.drained))
    states = {judge_version(node, version) for node in view.nodes}
    # Only an active node ends a canary's retries, by failing the version.
    if VersionState.FAILED in states or (VersionState.RETRYING in states and not view.active):
        return APPLICATION_GRACE_SECONDS
    if is_installed_everywhere(view, version):
        return None if is_service_starting(view) else compute_election_grace_seconds(view)
    has_ever_served = view.verdict == Verdict.SERVED or any(node.application for node in view.nodes)
    if not has_ever_served and any(has_local_failure(node) for node in view.nodes):
        return FIRST_VERSION_GRACE_SECONDS
    return None


def describe_loopback_ports(view: ClusterView) -> str:
    """Return why clients cannot reach ports that the service has opened, or "".

    A node reports this only while it has the role, which it loses if the `check` fails.
    """
    warnings = {warning for node in view.nodes for warning in node.warnings}
    return ". ".join(sorted(str(item) for item in warnings if item.code == "port_loopback_only"))


def describe_node_progress(node: NodeView, version: str | None) -> str:
    """Return what a node is doing about `version`, or "" if there is nothing to say yet."""
    if judge_version(node, version) == VersionState.INSTALLED:
        return f"version {version} is installed"
    if node.get_reason_fields("application_due").get("code") == "application_failed":
        return ""  # Every node repeats this failure, and the final report has it once.
    setup = node.get_reason_fields("setup")
    if setup.get("code") == "setup_unfinished":
        return "the service is being installed"
    if node.installation_problem:
        return f"{node.installation_problem}{format_hint(setup, node.node)}"
    return node.rollout_message or ""


def follow_rollout(
    views: Iterable[ClusterView], version: str | None, echo: Callable[[str], None]
) -> ClusterView:
    """Print each node's progress until the rollout succeeds or fails, and return the last view."""
    progress = ProgressLog(echo)
    last_progress_at = time.monotonic()
    failing_standbys = FailingStandbys()
    hidden_changes = None
    for view in views:
        if is_lab_full():
            break  # The nodes may be unable even to report a failure.
        now = time.monotonic()
        for node in view.nodes:
            progress.report(node.node, describe_node_progress(node, version))
            if judge_version(node, version) == VersionState.INSTALLED:
                hidden_changes = describe_hidden_changes(node) or hidden_changes
        progress.report_writes(view, version)
        if is_version_refused(view, version):
            break
        progress.report("action needed", describe_needed_action(view))
        progress.report("ports", describe_loopback_ports(view))
        failing_standbys.observe(view, version)
        awaited_view = view.omit_nodes(failing_standbys.names)
        is_complete = is_rollout_complete(awaited_view, version) and not is_port_scan_pending(view)
        if is_complete and failing_standbys.is_settled and not is_write_review_pending(view):
            break
        grace_seconds = choose_grace_seconds(awaited_view, version)
        if grace_seconds is None:
            last_progress_at = now
        elif now - last_progress_at >= grace_seconds:
            break
    if hidden_changes:
        echo(f"warning: {hidden_changes}.")
    return view


def describe_node_failure(node: NodeView, version: str | None) -> str | None:
    """Return why a node does not run `version`, as far as it says."""
    # A node whose first setup has failed would otherwise only say that it waits for its turn.
    if (
        node.installation_problem
        and has_local_failure(node)
        and not has_failed_version(node, version)
    ):
        return node.installation_problem
    return node.rollout_message or node.installation_problem


def describe_rollout_failure(view: ClusterView, version: str | None) -> Iterator[str]:
    """Yield the lines that say why a rollout did not succeed, and what to do next."""
    passed_over = list_nodes_in_state(view, version, VersionState.PASSED_OVER)
    other_nodes = view.omit_nodes([node.node for node in passed_over])
    if passed_over and is_rollout_complete(other_nodes, version):
        yield view.summary
        yield from describe_failing_standbys(view, version)
        if is_lab_nearly_full():
            yield describe_memory_shortage()
        return
    if lines := explain_refused_version(view.nodes, version):
        yield f"Version {version} cannot be installed."
        yield from lines
        yield "Then run `publish`."
        return
    nodes_by_message: dict[str, list[str]] = {}
    failed_node = view.active or view.nodes[0].node
    for node in view.nodes:
        reason = node.get_reason_fields("application_due")
        if not node.drained and (has_failed_version(node, version) or has_local_failure(node)):
            failed_node = reason.get("node", node.node)
        if message := describe_node_failure(node, version):
            nodes_by_message.setdefault(message, []).append(node.node)
    yield view.summary
    yield f"The rollout of version {version} failed."
    for message, names in nodes_by_message.items():
        yield f"Reported by {format_name_list(names)}: {message}."
    yield from describe_directories_of_failed_version(view.nodes)
    yield f"To see the logs, run: {get_program_command()} logs {failed_node}"
    if is_lab_nearly_full():
        yield describe_memory_shortage()
        return
    yield "Correct your files or restore the previous ones, and run `publish`."
