"""Carry out `publish --strict`, which succeeds only if it has seen the version serve."""

import socket
import time
from dataclasses import replace
from urllib.parse import urlsplit

from agent import __version__
from agent.config.release import Release
from agent.util.clocks import format_utc
from deploy import CommandError
from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.settings import INTERNET
from deploy.operations.change.apply_release import (
    ChangeRequest,
    ClusterSession,
    is_request_complete,
    report_and_exit,
    wait_for_publication,
)
from deploy.operations.change.rollout_progress import RolloutMonitor, get_version
from deploy.release.publish import Publication, SignedRelease, is_already_published
from deploy.release.service_stop import get_service_stop
from deploy.state_dir import StateDir
from deploy.status.explaining.hints import format_name_list
from deploy.status.explaining.unfinished_stop import is_service_stopped
from deploy.status.judging.cluster_view import (
    ClusterView,
    Verdict,
    compute_settling_seconds,
    fetch_cluster_view,
    poll_cluster_views,
)
from deploy.status.judging.version_state import (
    VersionState,
    judge_version,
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

FIREWALL_WAIT_SECONDS = 90.0
"""How long the nodes may take to answer, because a new firewall rule does not work at once."""
TOLERATED_UNREACHABLE_POLLS = 30
"""How many polls in a row, one per second, may reach no node during the rollout."""


def make_refusal(reason: str) -> CommandError:
    """Return the error with which `--strict` declines to publish."""
    return CommandError(f"Nothing was published. {reason}")


def validate_agent_is_kept(previous: Release, release: Release) -> None:
    """Raise `CommandError` if a release would give the nodes another agent."""
    if release.files != previous.files:
        raise make_refusal(
            f"--strict does not change the nodes' agent. The cluster has build {previous.build},"
            f" and this installation has build {release.build} (version {__version__}). Install"
            " the commit that the operators use. To change the agent, run `active-passive publish`"
            " without --strict, and watch the update."
        )


def wait_for_nodes(session: ClusterSession) -> None:
    """Wait until the active node or all nodes answer. Raise `CommandError` if no node does."""
    cluster = omit_port_test(load_cluster_endpoints(session.state_dir))
    for poll_count, view in enumerate(poll_cluster_views(cluster, FIREWALL_WAIT_SECONDS)):
        if view.active or all(node.has_fresh_status for node in view.nodes):
            return
        if poll_count == 0:
            session.echo(f"Waiting up to {FIREWALL_WAIT_SECONDS:.0f} s for the nodes to answer.")
    validate_some_node_answers(view, cluster)


def validate_some_node_answers(view: ClusterView, cluster: ClusterEndpoints) -> None:
    """Raise `CommandError` if no node reports its present state to this computer."""
    if any(node.has_fresh_status for node in view.nodes):
        return
    first = view.nodes[0]
    raise make_refusal(
        f"No node answers on port {cluster.cluster_port}, so --strict could not follow a rollout"
        f" ({first.node} at {first.public_ip}: {first.reason}). Admit this computer to that port in"
        " the nodes' firewall, as docs/github-actions.md shows. If it is admitted, run"
        " `active-passive status` on an operator's computer."
    )


def find_rollout_hold(view: ClusterView, release: Release, now: float) -> str | None:
    """Return which action of an operator holds rollouts back and how to end it, or None."""
    stop = get_service_stop(release)
    if (stop and stop.node) or is_service_stopped(view.nodes):
        return (
            "`stop` is in effect, which holds rollouts back. When the data is ready, run"
            " `active-passive start`. To publish a correction for `start`, omit --strict."
        )
    if release.is_in_maintenance(now):
        end = format_utc(release.maintenance_until or 0)
        return (
            f"Maintenance mode holds rollouts back until {end}. To end it earlier, run"
            " `active-passive maintenance off`."
        )
    if release.preferred and release.preferred.until > now:
        return (
            f"A switchover to {release.preferred.node} holds rollouts back until"
            f" {format_utc(release.preferred.until)}. To end it earlier, run"
            " `active-passive switchover off`."
        )
    active = view.active_node
    # On a node whose version is still on trial, a unit that has ended counts as a failure instead.
    if active and active.application and (units := active.stopped_units or active.stopped_triggers):
        return (
            f"An operator has stopped {format_name_list(units)} on {active.node}, which holds"
            f" rollouts back. When that work is done, run `active-passive shell {active.node} --"
            f" systemctl start {' '.join(units)}`."
        )
    return None


def find_missing_canary(view: ClusterView, previous: Release, release: Release) -> str | None:
    """Return that a version needs a trial although all standbys are drained, or None."""
    version = get_version(release)
    undrained = [node for node in view.nodes if node.node not in release.drained]
    if version is None or len(undrained) != 1:
        return None
    node = undrained[0]
    if judge_version(node, version) == VersionState.INSTALLED:
        return None
    # A node without a proven version may be the canary itself, or may be repairing its first setup.
    if not node.application and (version == get_version(previous) or not node.is_elected):
        return None
    return (
        f"Version {version} needs a trial on a standby, but all nodes except {node.node} are"
        " drained. To let a standby install it, run `active-passive undrain NODE`."
    )


def is_release_serving(view: ClusterView, release: Release) -> bool:
    """Return whether clients are served with a release, whose version has passed its trial."""
    active = view.active_node
    if active is None or view.verdict != Verdict.SERVED or active.generation < release.generation:
        return False
    version = get_version(release)
    return version is None or judge_version(active, version) == VersionState.INSTALLED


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


class StrictMonitor(RolloutMonitor):
    """Tracks a rollout for a pipeline, which must see the version serve."""

    def __init__(self, session: ClusterSession) -> None:
        super().__init__(session)
        # Clients count as served until now, so the monitor takes no outage for a missing route.
        self.last_served_at = time.monotonic()
        self.missing_since: dict[str, float] = {}

    def build_request(self) -> ChangeRequest:
        """Return a request that waits for the nodes that take part in the rollout."""
        return replace(
            super().build_request(),
            select_nodes=omit_drained_and_down_nodes,
            tolerated_unreachable_polls=TOLERATED_UNREACHABLE_POLLS,
        )

    def has_ended(self, view: ClusterView, release: Release) -> bool:
        """Print progress, and return whether the version serves and nothing is left to wait for."""
        return super().has_ended(view, release) and is_release_serving(view, release)

    def accepts_failing_standbys(self, view: ClusterView, release: Release) -> bool:
        """Return whether another standby could take over with the version."""
        return bool(list_successors_with_version(view, get_version(release)))

    def list_awaited_nodes(self, view: ClusterView, release: Release) -> list[str]:
        """Return the nodes that lack the version, or have not been down for long enough to tell."""
        self.observe_missing_nodes(view, release)
        down_before = time.monotonic() - compute_settling_seconds(view)
        doubtful = [name for name, since in self.missing_since.items() if since > down_before]
        return [*super().list_awaited_nodes(view, release), *doubtful]

    def has_failed(self, view: ClusterView, release: Release) -> bool:
        """Return whether waiting is useless. Unlike the other methods, this sees every poll."""
        self.observe_missing_nodes(view, release)
        return super().has_failed(view, release)

    def observe_missing_nodes(self, view: ClusterView, release: Release) -> None:
        """Note since when each undrained node has been unreachable, or left out of the view."""
        present = {node.node for node in view.nodes if node.is_reachable}
        if not present:
            self.missing_since = {}  # The fault is probably in this computer's network.
            return
        now = time.monotonic()
        missing = release.nodes.keys() - present - set(release.drained)
        self.missing_since = {name: self.missing_since.get(name, now) for name in missing}


class StrictPublisher:
    """Decides whether a release may be published unwatched, and then whether it has succeeded."""

    def __init__(self, session: ClusterSession) -> None:
        """Look at the cluster as it is before the upload. Raise `CommandError` if that fails."""
        self.session = session
        self.state = StateDir(session.state_dir)
        self.cluster = load_cluster_endpoints(session.state_dir)
        self.view = fetch_cluster_view(self.cluster)
        validate_some_node_answers(self.view, self.cluster)
        is_served = self.view.verdict == Verdict.SERVED
        self.is_port_hidden = not is_served and may_firewall_hide_port(self.state, self.cluster)
        if self.is_port_hidden:
            self.view = fetch_cluster_view(omit_port_test(self.cluster))

    def validate_rollout_can_begin(self, previous: SignedRelease, release: Release) -> None:
        """Raise `CommandError` if a rollout is needed, and an operator's action holds it back."""
        now = self.session.now()
        is_unchanged = is_already_published(previous, release, now)
        if is_unchanged and is_release_serving(self.view, release):
            return
        if hold := find_rollout_hold(self.view, release, now):
            raise make_refusal(hold)
        if problem := find_missing_canary(self.view, previous.release, release):
            raise make_refusal(problem)

    def wait_and_report(self, publication: Publication) -> None:
        """Wait until the published version serves or has failed, print the result, and exit."""
        release = publication.after.release
        if publication.after is publication.before and is_release_serving(self.view, release):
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
        request = replace(request, conclude=self.conclude)
        report_and_exit(self.session, publication, request, self.view)

    def follow_rollout(self, publication: Publication) -> ChangeRequest:
        """Wait for the end of the rollout, keep the last view, and return what was waited for."""
        request = replace(
            StrictMonitor(self.session).build_request(), tests_service_port=not self.is_port_hidden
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
                f"This computer has lost sight of the nodes. Release {release.generation} stays"
                " published, and the nodes continue to apply it. To learn the result, run"
                " `active-passive status` on an operator's computer."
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
