"""Run a failover drill: make another node active, switch back, and measure both outages."""

import signal
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import chain

from agent import __version__
from agent.config.release import Release
from agent.config.timing import compute_max_failover_seconds, derive_timing
from agent.util.clocks import format_utc_ms
from deploy import CommandError
from deploy.lab import LAB_STATE_DIR as LAB_STATE
from deploy.operations.change.apply_release import (
    ChangeRequest,
    ClusterSession,
    publish_change,
    require_latest_release,
    wait_until_applied,
)
from deploy.operations.change.eligibility import is_failback_immediate, list_eligible_nodes
from deploy.operations.change.left_data import confirm_leaving_data, find_waiting_move
from deploy.operations.change.release_site import open_release_site
from deploy.operations.change.signing_key import resolve_signing_key
from deploy.operations.drill.availability_sampler import (
    BALANCER_TARGET,
    AvailabilitySampler,
    count_dual_active_responses,
    find_gaps,
    find_longest_outage,
    find_served_intervals,
    list_active_nodes,
)
from deploy.operations.drill.drill_report import (
    DrillMove,
    DrillReport,
)
from deploy.operations.lab.up_and_down import handle_termination_signals, set_node_power
from deploy.release.edit import ReleaseEdit, format_key_label, set_preferred_node
from deploy.release.signing import read_public_key
from deploy.state_dir import StateDir
from deploy.status.judging.cluster_view import (
    ClusterView,
    Verdict,
    fetch_cluster_view,
    poll_cluster_views,
)
from deploy.status.reading.fetch import load_cluster_endpoints
lazy from deploy.operations.azure import workflows

PREFERENCE_TTL_SECONDS = 600
"""The drill's switchover expires after this time, in case this computer dies during the drill."""

FAILOVER_TIMEOUT_SECONDS = 120.0
REJOIN_TIMEOUT_SECONDS = 900.0  # Azure must start the VM, and the node must become eligible again.
SETTLE_SECONDS = 3.0
"""Clients are served for this long between two failovers, so that the outages stay separate."""


@dataclass(frozen=True)
class Drill:
    """The steps of a failover drill, which start and end with `original_node` active."""

    session: ClusterSession
    release: Release  # The drill does not edit its order, drained nodes or failback rule.
    original_node: str
    is_crash_drill: bool  # Power the node off instead of doing a planned switchover.
    is_disposable: bool = False  # The cluster will be deleted after a signal, instead of restored.

    def wait_until(self, condition: Callable[[ClusterView], bool], seconds: float) -> ClusterView:
        """Poll the cluster until `condition` holds or time is up, and return its last status."""
        for view in poll_cluster_views(load_cluster_endpoints(self.session.state_dir), seconds):
            if condition(view):
                break
        return view

    def apply_edit(self, edit: ReleaseEdit, expected_active: str | None = None) -> ClusterView:
        """Publish a release change, wait for the nodes to apply it, and return the cluster status.

        If `expected_active` names a node, also wait for that node to be active.
        """
        release = publish_change(self.session, edit).after.release
        request = ChangeRequest(
            edit, is_fulfilled=lambda view, _: expected_active in (None, view.active)
        )
        return wait_until_applied(self.session, release, request)

    def switch_over_to(self, name: str) -> ClusterView:
        """Make the named node active with a temporary switchover, and return the cluster status."""
        until = self.session.compute_expiry(PREFERENCE_TTL_SECONDS)
        return self.apply_edit(lambda release: set_preferred_node(release, name, until), name)

    def set_power(self, *, is_on: bool) -> None:
        """Power the originally active VM on or off, on Azure or in the local lab."""
        state = StateDir(self.session.state_dir)
        if state.is_on_azure:
            workflows.set_node_power(state.read_azure_endpoints(), self.original_node, is_on=is_on)
        else:
            set_node_power(self.original_node, is_on=is_on)

    def validate_power_control(self) -> None:
        """Raise `CommandError` unless the active VM could be powered on again after a crash."""
        if StateDir(self.session.state_dir).is_on_azure:
            self.set_power(is_on=True)  # The VM is already on, so this only tests the permission.
        elif self.session.state_dir != LAB_STATE:
            raise CommandError(
                "--crash can only power off nodes in the lab or nodes created by `azure up`."
                f" The cluster in {self.session.state_dir} is neither, so run the drill"
                " without --crash."
            )

    def move_role_away(self, successor: str) -> ClusterView:
        """Cause a failover, by a switchover or by powering off, and return the cluster status."""
        if not self.is_crash_drill:
            return self.switch_over_to(successor)
        self.session.echo(f"Powering off {self.original_node}.")
        self.set_power(is_on=False)
        return self.wait_until(
            lambda view: get_serving_node(view) not in (None, self.original_node),
            FAILOVER_TIMEOUT_SECONDS,
        )

    def restore_cluster(self) -> ClusterView:
        """Make the original node active again, with no switchover left, and return the status."""
        name = self.original_node
        if self.is_crash_drill:
            self.session.echo(f"Powering on {name}.")
            self.set_power(is_on=True)
            self.wait_until(
                lambda view: name in list_eligible_nodes(view, self.release), REJOIN_TIMEOUT_SECONDS
            )
        view = self.apply_edit(lambda release: release._replace(preferred=None))
        is_most_preferred = list_eligible_nodes(view, self.release)[:1] == [name]
        if is_most_preferred and is_failback_immediate(self.release):
            view = self.wait_until(
                lambda view: get_serving_node(view) == name or bool(find_waiting_move(view)),
                FAILOVER_TIMEOUT_SECONDS,
            )
        if view.active != name:
            self.switch_over_to(name)
            view = self.apply_edit(lambda release: release._replace(preferred=None), name)
        return view


def get_serving_node(view: ClusterView) -> str | None:
    """Return the name of the active node if clients reach it, otherwise None."""
    return view.active if view.verdict == Verdict.SERVED else None


def choose_drill_target(view: ClusterView, release: Release, *, crash: bool) -> str:
    """Return the node that should take over in a drill, or raise `CommandError` if it is unsafe."""
    if get_serving_node(view) is None:
        raise CommandError(
            f"Cannot start a drill, because the cluster is not serving clients. {view.summary}"
        )
    if any(node.prefer or node.maintenance_until for node in view.nodes):
        raise CommandError(
            "Cannot start a drill during a switchover or in maintenance mode. Run"
            " `active-passive switchover off` or `active-passive maintenance off` first."
        )
    successors = [name for name in list_eligible_nodes(view, release) if name != view.active]
    reporting_count = sum(node.role != "unknown" for node in view.nodes)
    quorum = len(view.nodes) // 2 + 1
    would_lose_quorum = crash and reporting_count - 1 < quorum
    if not successors or would_lose_quorum:
        raise CommandError(
            "Cannot start a drill, because no other node could take over."
            " Run `active-passive status` to see why."
        )
    return successors[0]


def wait_until_clients_are_served(
    sampler: AvailabilitySampler, since: float, client_limit_seconds: float
) -> None:
    """Wait until no client request has failed for `SETTLE_SECONDS`, or the outage limit is over.

    One good response proves nothing: until the load balancer has marked the old node as down, it
    alternates between the old node and the new one.
    """
    time.sleep(SETTLE_SECONDS)
    while True:
        samples = sampler.get_samples().get(BALANCER_TARGET, [])
        failure_times = [
            sample.ended_at
            for sample in samples
            if not sample.is_served and sample.started_at > since
        ]
        if not failure_times:
            return
        settled_at = max(failure_times) + SETTLE_SECONDS
        give_up_at = min(failure_times) + client_limit_seconds + SETTLE_SECONDS
        remaining_seconds = min(settled_at, give_up_at) - sampler.now()
        if remaining_seconds <= 0:
            return
        time.sleep(remaining_seconds)


def measure_move(
    sampler: AvailabilitySampler,
    description: str,
    fail_over: Callable[[], ClusterView],
    client_limit_seconds: float,
) -> tuple[DrillMove, ClusterView]:
    """Call `fail_over`, and return the outage that it caused and the resulting cluster status."""
    since = sampler.now()
    view = fail_over()
    wait_until_clients_are_served(sampler, since, client_limit_seconds)
    node_samples = sampler.get_samples()
    until = sampler.now()
    client_samples = node_samples.pop(BALANCER_TARGET, [])

    client_gaps = list(find_gaps(client_samples, since, until))
    no_active_gap = find_longest_outage(chain(*node_samples.values()), since, until)
    longest_gap = max(client_gaps, default=no_active_gap)
    if client_gaps:
        client_outage_seconds = longest_gap.seconds
    elif sampler.is_http_frontend:
        client_outage_seconds = 0.0
    else:
        client_outage_seconds = None  # An open port does not prove that clients were served.
    move = DrillMove(
        description=description,
        active_node=view.active or "nobody",
        last_response_at=longest_gap.last_response_at,
        next_response_at=longest_gap.next_response_at,
        client_outage_seconds=client_outage_seconds,
        client_gaps=client_gaps,
        no_active_seconds=no_active_gap.seconds,
        active_nodes=list_active_nodes(node_samples, since, until),
    )
    return move, view


def measure_round_trip(
    drill: Drill, sampler: AvailabilitySampler, successor: str, client_limit_seconds: float
) -> tuple[list[DrillMove], bool]:
    """Fail over and back. Return both measurements, and whether the original node serves again.

    The cluster is restored even after an error or a signal, and further signals are ignored then.
    For a disposable cluster, the caller handles signals, and an interrupt ends the drill at once.
    """
    node = drill.original_node
    description = f"Crash of {node}" if drill.is_crash_drill else f"Switchover from {node}"
    handle_signals = nullcontext if drill.is_disposable else handle_termination_signals
    must_restore = True
    with handle_signals(signal.default_int_handler):
        time.sleep(SETTLE_SECONDS)
        try:
            failover, _ = measure_move(
                sampler,
                description,
                lambda: drill.move_role_away(successor),
                client_limit_seconds,
            )
        except KeyboardInterrupt:
            must_restore = not drill.is_disposable
            raise
        finally:
            if must_restore:
                with handle_signals(signal.SIG_IGN):
                    drill.session.echo(f"Restoring the cluster: making {node} active again.")
                    failback, view = measure_move(
                        sampler, f"Failback to {node}", drill.restore_cluster, client_limit_seconds
                    )
    return [failover, failback], get_serving_node(view) == node


def compute_outage_limit_seconds(release: Release, view: ClusterView) -> float:
    """Return the longest time for which a failover may leave the cluster without an active node."""
    limit = compute_max_failover_seconds(derive_timing(*release.settings.base_timing))
    for node in view.nodes:
        # The service only begins to start within the failover time, and clients wait for it too.
        limit = max(limit, (node.worst_case_failover_seconds or 0.0) + (node.start_seconds or 0))
    return limit


def run_drill(
    session: ClusterSession, *, crash: bool, leave_data: bool = False, is_disposable: bool = False
) -> DrillReport:
    """Run a drill and return its report, or raise `CommandError` if a drill would be unsafe."""
    state_dir = session.state_dir
    view = fetch_cluster_view(load_cluster_endpoints(state_dir))
    with open_release_site(state_dir) as site:
        key = resolve_signing_key(session.signing_key, state_dir)
        release = require_latest_release(site, state_dir, key).release
    successor = choose_drill_target(view, release, crash=crash)
    if view.active_node and not leave_data:
        confirm_leaving_data(view.active_node)
    drill = Drill(session, release, view.active or "", crash, is_disposable)
    if crash:
        drill.validate_power_control()
    return execute_drill(drill, successor, view)


def execute_drill(drill: Drill, successor: str, view: ClusterView) -> DrillReport:
    """Fail over to `successor` and back while probing the cluster, and return the report."""
    state_dir = drill.session.state_dir
    cluster = load_cluster_endpoints(state_dir)
    limit_seconds = compute_outage_limit_seconds(drill.release, view)
    client_limit_seconds = round(limit_seconds + cluster.frontend_delay_seconds, 1)
    with AvailabilitySampler(cluster) as sampler:
        started_at = sampler.now()
        moves, is_restored = measure_round_trip(drill, sampler, successor, client_limit_seconds)
        ended_at = sampler.now()

    samples = sampler.get_samples()
    node_samples = {name: samples[name] for name in drill.release.nodes}
    served_intervals = {}
    for target, target_samples in samples.items():
        served_intervals[target] = [
            (round(start - started_at, 2), round(end - started_at, 2))
            for start, end in find_served_intervals(target_samples)
        ]
    public_key = read_public_key(resolve_signing_key(drill.session.signing_key, state_dir))
    return DrillReport(
        cluster=drill.release.cluster,
        started_at=format_utc_ms(started_at),
        ended_at=format_utc_ms(ended_at),
        signed_by=format_key_label(public_key),
        version=__version__,
        moves=moves,
        client_outage_limit_seconds=client_limit_seconds,
        no_active_limit_seconds=round(limit_seconds, 1),
        dual_active_responses=count_dual_active_responses(node_samples),
        load_balancer=cluster.load_balancer,
        request_count=sum(map(len, samples.values())),
        is_restored=is_restored,
        served_intervals=served_intervals,
    )
