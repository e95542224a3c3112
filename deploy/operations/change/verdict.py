"""Wait until a release of `publish` or `azure up` is in effect, and give their common verdict.

A release is in effect when its version and its agent have passed their trials, and clients are
served. Nodes that are down or drained get the release later. If the version fails, the wait ends
when the old version serves again.
"""

import socket
import time
from dataclasses import replace
from urllib.parse import urlsplit

from agent.config.release import Release
from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.settings import INTERNET
from deploy.operations.change.apply_release import (
    ChangeRequest,
    ClusterSession,
    has_refused_release,
    is_request_complete,
    report_result,
    wait_for_publication,
)
from deploy.operations.change.failed_version import Fallback
from deploy.operations.change.hidden_changes import HiddenChanges
from deploy.operations.change.rollout_holds import (
    find_rollout_hold,
    find_update_obstacle,
    is_stopped,
    list_updating_nodes,
)
from deploy.operations.change.rollout_progress import RolloutMonitor, get_version
from deploy.release.service_stop import get_service_stop
from deploy.release.site_releases import Publication
from deploy.state_dir import StateDir
from deploy.status.explaining.hints import format_name_list
from deploy.status.judging.cluster_view import (
    ClusterView,
    Verdict,
    compute_settling_seconds,
    fetch_cluster_view,
    find_lagging_nodes,
)
from deploy.status.judging.version_state import (
    VersionState,
    judge_version,
    list_nodes_in_state,
    list_successors_with_version,
)
from deploy.status.reading.fetch import (
    FETCH_TIMEOUT_SECONDS,
    ClusterEndpoints,
    load_cluster_endpoints,
)
from deploy.status.reading.node_view import NodeView
from deploy.status.reading.port_probe import (
    is_service_port_tested,
    is_untestable_port,
    omit_port_test,
)

TOLERATED_UNREACHABLE_POLLS = 30
"""How many polls in a row, one per second, may reach no node if the nodes should answer."""
AGENT_ROLLBACK_SECONDS = 180.0
"""A node whose new agent does not work seems to be down until it has rolled that agent back."""
STOP_NOTICE = (
    "`stop` is in effect, so no version is rolled out now. When the data is ready, run"
    " `active-passive start`."
)


def is_release_serving(view: ClusterView, release: Release) -> bool:
    """Return whether clients are served with a release, whose version has passed its trial."""
    active = view.active_node
    if active is None or view.verdict != Verdict.SERVED or active.generation < release.generation:
        return False
    version = get_version(release)
    return version is None or judge_version(active, version) == VersionState.INSTALLED


def is_in_effect_despite_hold(view: ClusterView, release: Release) -> bool:
    """Return whether a release serves, and could fail over even if its rollout never went on."""
    if not is_release_serving(view, release) or list_updating_nodes(view, release):
        return False
    version = get_version(release)
    nodes = [node for node in view.nodes if node.is_reachable and node.node not in release.drained]
    if version is None or all(
        judge_version(node, version) == VersionState.INSTALLED for node in nodes
    ):
        return True
    return bool(list_successors_with_version(view, version))


def omit_drained_and_down_nodes(view: ClusterView, release: Release) -> ClusterView:
    """Return the view without the nodes that still answer, but take no part in a rollout."""
    active = view.active_node
    cut_off_names = active.unreachable_peers if active else ()

    def is_left_out(node: NodeView) -> bool:
        if not node.is_reachable or node.is_elected:
            return False
        return node.is_stale or node.node in (*release.drained, *cut_off_names)

    return view._replace(nodes=tuple(node for node in view.nodes if not is_left_out(node)))


def select_active_node(view: ClusterView, _release: Release) -> ClusterView:
    """Return the view with only the active node."""
    return view._replace(nodes=tuple(node for node in view.nodes if node.node == view.active))


def may_firewall_hide_port(state: StateDir, cluster: ClusterEndpoints) -> bool:
    """Return whether the service's port is silent, and may just be closed to this computer.

    Azure's firewall drops packets. A refused connection has passed it, and so does count.
    """
    is_open_to_all = state.is_on_azure and INTERNET in state.read_settings().get("http_from", ())
    if is_untestable_port(cluster.load_balancer) or (is_open_to_all and not cluster.is_internal):
        return False
    url = urlsplit(cluster.load_balancer)
    try:
        socket.create_connection(
            (url.hostname, url.port or HTTP_PORT), FETCH_TIMEOUT_SECONDS
        ).close()
    except OSError as error:
        return not isinstance(error, ConnectionError)
    return False


def build_request_during_stop(release: Release) -> ChangeRequest:
    """Return a request that waits only until the nodes have a release, and leaves the rest."""
    stop = get_service_stop(release)
    version = stop.version if stop else ""

    def has_passed_trials(view: ClusterView, release: Release) -> bool:
        is_tried = not version or list_nodes_in_state(view, version, VersionState.INSTALLED)
        return bool(is_tried) and not list_updating_nodes(view, release)

    return ChangeRequest(
        is_fulfilled=has_passed_trials,
        unfulfilled_message=f"The {'version' if version else 'update'} has not been tried yet.",
        list_notices=lambda _view, _release: [STOP_NOTICE] if version else [],
        should_stop_waiting=lambda view, release: not find_lagging_nodes(view, release.generation),
    )


class ReleaseMonitor(RolloutMonitor):
    """Tracks the rollout of a release's version and agent, until clients are served with both."""

    def __init__(self, session: ClusterSession) -> None:
        super().__init__(session)
        # Clients count as served until now, so the monitor takes no outage for a missing route.
        self.last_served_at = time.monotonic()
        self.missing_since: dict[str, float] = {}
        self.obstacle = ""  # Why the update of the agent has been given up.
        self.obstacle_deadline: float | None = None
        self.has_seen_no_obstacle = False
        self.updating_nodes: set[str] = set()
        self.fallback = Fallback(session)

    def build_request(self) -> ChangeRequest:
        """Return a request that waits for the nodes that take part in the rollout."""
        return replace(
            super().build_request(),
            unfulfilled_message=(
                "It stays published, but its rollout has not finished, or clients are not served."
                " Run `status` to see why."
            ),
            select_nodes=omit_drained_and_down_nodes,
        )

    def has_ended(self, view: ClusterView, release: Release) -> bool:
        """Print progress, and return whether the release serves and nothing is left to wait for."""
        self.report_updates(view, release)
        return super().has_ended(view, release) and is_release_serving(view, release)

    def accepts_failing_standbys(self, view: ClusterView, release: Release) -> bool:
        """Return whether another standby could take over with the version."""
        return bool(list_successors_with_version(view, get_version(release)))

    def list_awaited_nodes(self, view: ClusterView, release: Release) -> list[str]:
        """Return the nodes that lack the version or the agent, or have only just gone down."""
        self.observe_missing_nodes(view, release)
        now = time.monotonic()
        doubtful = [
            name
            for name, since in self.missing_since.items()
            if now - since < self.choose_absence_seconds(view, name)
        ]
        updating = list_updating_nodes(view, release)
        return [*super().list_awaited_nodes(view, release), *updating, *doubtful]

    def choose_absence_seconds(self, view: ClusterView, name: str) -> float:
        """Return after how long a missing node counts as down. A new agent may be the cause."""
        if name in self.updating_nodes:
            return AGENT_ROLLBACK_SECONDS
        return compute_settling_seconds(view)

    def has_failed(self, view: ClusterView, release: Release) -> bool:
        """Return whether waiting is useless. Unlike the other methods, this sees every poll."""
        self.observe_missing_nodes(view, release)
        self.observe_obstacle(view, release)
        has_failed = bool(self.obstacle) or super().has_failed(view, release)
        return not self.fallback.is_awaited(view, release) and has_failed

    def explain_failure(self, view: ClusterView, release: Release) -> str | None:
        """Return why the release is not in effect on all nodes and what to do, or None."""
        for node in view.nodes:
            if node.release and has_refused_release(node, release):
                return (
                    f"Release {release.generation} stays published, but {node.node} has rejected"
                    f" it ({node.release.refused}). To see its log, run `active-passive logs"
                    f" {node.node}`."
                )
        if self.obstacle:
            names = format_name_list(list_updating_nodes(view, release))
            return (
                f"Release {release.generation} stays published, but the update of {names} cannot"
                f" finish now. {self.obstacle}"
            )
        return super().explain_failure(view, release)

    def explain_failed_version(self, view: ClusterView, release: Release) -> str | None:
        """Return why the version has failed, which one serves now and what to do, or None."""
        lines = self.fallback.describe(view, release)
        return "\n".join(lines) or super().explain_failed_version(view, release)

    def report_updates(self, view: ClusterView, release: Release) -> None:
        """Print how far each node has got with the agent, if it had anything to do."""
        names = list_updating_nodes(view, release)
        for node in view.nodes:
            if not node.release:
                continue
            if node.node in names:
                self.updating_nodes.add(node.node)
                has_agent = node.release.running_build == release.build
                message = (
                    "the update is on trial" if has_agent else "the update is waiting its turn"
                )
            elif node.node in self.updating_nodes:
                self.updating_nodes.remove(node.node)
                message = "the update has passed its trial"
            else:
                continue
            self.progress.report(f"agent of {node.node}", message)

    def observe_obstacle(self, view: ClusterView, release: Release) -> None:
        """Set `obstacle` once something has kept the nodes from updating for long enough."""
        obstacle = find_update_obstacle(view, release, self.session.now())
        if obstacle is None:
            self.obstacle_deadline = None
            self.has_seen_no_obstacle = True
        elif self.obstacle_deadline is None:
            # An obstacle that arises during the update may be a passing effect of it.
            is_new = self.has_seen_no_obstacle
            seconds = AGENT_ROLLBACK_SECONDS if is_new else compute_settling_seconds(view)
            self.obstacle_deadline = time.monotonic() + seconds
        elif time.monotonic() >= self.obstacle_deadline:
            self.obstacle = obstacle

    def observe_missing_nodes(self, view: ClusterView, release: Release) -> None:
        """Note since when each undrained node has been unreachable, or left out of the view."""
        present = {node.node for node in view.nodes if node.is_reachable}
        if not present:
            self.missing_since = {}  # The fault is probably in this computer's network.
            return
        now = time.monotonic()
        missing = release.nodes.keys() - present - set(release.drained)
        self.missing_since = {name: self.missing_since.get(name, now) for name in missing}


class ReleaseWatcher:
    """Decides from this computer whether a release has taken effect."""

    def __init__(self, session: ClusterSession) -> None:
        """Look at the cluster as it is before the rollout."""
        self.session = session
        self.state = StateDir(session.state_dir)
        self.cluster = load_cluster_endpoints(session.state_dir)
        self.view = fetch_cluster_view(self.cluster)
        self.hidden_changes = HiddenChanges()
        # Nodes that do not answer at first are given up sooner than those that fall silent.
        self.expects_answers = self.view.is_reachable
        is_served = self.view.verdict == Verdict.SERVED
        self.is_port_hidden = not is_served and may_firewall_hide_port(self.state, self.cluster)
        if self.is_port_hidden:
            self.view = fetch_cluster_view(omit_port_test(self.cluster))

    def wait_and_report(self, publication: Publication) -> bool:
        """Wait until a release is in effect or has failed. Print and return the result."""
        release = publication.after.release
        if is_stopped(self.view, release):
            request = build_request_during_stop(release)
            self.view = wait_for_publication(self.session, publication, request)
            return report_result(self.session, publication, request, self.view)
        is_held = find_rollout_hold(self.view, release, self.session.now())
        if is_held and is_in_effect_despite_hold(self.view, release):
            request = ChangeRequest(select_nodes=select_active_node)
        else:
            request = self.follow_rollout(publication)
            has_passed = is_request_complete(self.view, release, request)
            # A load balancer is also silent while no node serves, as it may have been before.
            if has_passed and self.is_port_hidden:
                self.is_port_hidden = may_firewall_hide_port(self.state, self.cluster)
                if not self.is_port_hidden:
                    request = self.follow_rollout(publication)
            self.print_omitted_nodes(release)
        request = replace(self.require_visible_changes(request, release), conclude=self.conclude)
        return report_result(self.session, publication, request, self.view)

    def require_visible_changes(self, request: ChangeRequest, release: Release) -> ChangeRequest:
        """Return a request that fails if the service does not get a change of its setup script."""
        self.hidden_changes.observe(self.view, get_version(release))
        if not self.hidden_changes.warning or not is_request_complete(self.view, release, request):
            return request
        failure = (
            f"Version {get_version(release)} serves and stays published, but"
            f" {self.hidden_changes.warning}."
        )
        return replace(request, is_fulfilled=lambda *_: False, explain_failure=lambda *_: failure)

    def follow_rollout(self, publication: Publication) -> ChangeRequest:
        """Wait for the end of the rollout, keep the last view, and return what was waited for."""
        monitor = ReleaseMonitor(self.session)
        monitor.hidden_changes = self.hidden_changes
        request = replace(
            monitor.build_request(),
            tests_service_port=not self.is_port_hidden,
            tolerated_unreachable_polls=TOLERATED_UNREACHABLE_POLLS if self.expects_answers else 0,
        )
        self.view = wait_for_publication(self.session, publication, request)
        return request

    def print_omitted_nodes(self, release: Release) -> None:
        """Name the nodes that have answered, but were not waited for."""
        awaited = {node.node for node in omit_drained_and_down_nodes(self.view, release).nodes}
        for node in self.view.nodes:
            if node.node not in awaited:
                self.session.echo(f"{node.node} is drained or down, so it was not waited for.")

    def conclude(self, view: ClusterView, release: Release, is_complete: bool) -> str | None:
        """Return the last line of the output, which says what this computer could not see."""
        if not view.is_reachable:
            return (
                f"Release {release.generation} stays published, and the nodes continue to apply it."
                " To learn the result, run `active-passive status` on a computer that may connect"
                f" to their port {self.cluster.cluster_port}. To publish without waiting, add"
                " --no-wait."
            )
        if not is_complete:
            return None
        if self.is_port_hidden:
            cause = "it does not answer this computer, which `http_from` may not admit"
        elif not is_service_port_tested(self.cluster):
            cause = "`status` does not connect to it in this cluster"
        else:
            return None
        return (
            f"The service's port was not tested, because {cause}. The result rests on the nodes'"
            " own checks."
        )


def wait_after_deployment(
    session: ClusterSession, publication: Publication, *, has_changed_resources: bool
) -> bool:
    """Return whether the cluster's release is in effect after `azure up`, and print the result."""
    watcher = ReleaseWatcher(session)
    if publication.after is publication.before and not watcher.view.is_reachable:
        # Azure has confirmed every change of this run.
        generation = publication.after.release.generation
        session.echo(
            f"The nodes get no new release. None answers this computer, so it is unknown whether"
            f" release {generation} is in effect."
        )
        return True
    watcher.expects_answers |= has_changed_resources  # A new firewall rule does not work at once.
    return watcher.wait_and_report(publication)
