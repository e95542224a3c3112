"""The verb `drill`: moves the role and back while it measures, and writes a page about that."""

import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import chain

from agent import __version__
from agent.config.release import Release
from agent.config.timing import compute_max_failover_seconds, derive_timing
from agent.runtime.history import format_utc_ms
from deploy import CommandError
from deploy.lab import LAB_STATE_DIR as LAB_STATE
from deploy.operations.apply_release import (
    ChangeRequest,
    ClusterSession,
    publish_change,
    resolve_signing_key,
    wait_until_applied,
)
from deploy.operations.availability_sampler import (
    BALANCER_TARGET,
    AvailabilitySampler,
    count_dual_active_responses,
    find_gaps,
    find_longest_outage,
    find_served_intervals,
    list_active_nodes,
)
from deploy.operations.azure_import import import_azure_operations
from deploy.operations.drill_report import (
    DrillMove,
    DrillReport,
)
from deploy.operations.eligibility import is_failback_immediate, list_eligible_nodes
from deploy.operations.lab import handle_termination_signals, set_node_power
from deploy.release.edit import ReleaseEdit, format_key_label, set_preferred_node
from deploy.release.signing import read_public_key
from deploy.state_dir import StateDir
from deploy.status.cluster_view import ClusterView, poll_cluster_views
from deploy.status.fetch import load_cluster_endpoints

PREFERENCE_TTL_SECONDS = 600
"""If this computer is lost during the drill, the nodes forget its preference after this time."""

FAILOVER_TIMEOUT_SECONDS = 120.0
REJOIN_TIMEOUT_SECONDS = 900.0  # Azure starts a machine, and the node's turn comes
SETTLE_SECONDS = 3.0
"""Between two moves clients are served for so long: each has a gap of its own."""


@dataclass(frozen=True)
class Drill:
    """A cluster, who was active when it began, and how the role is moved."""

    session: ClusterSession
    release: Release  # order, drained nodes and failback stay
    original_node: str
    is_crash_drill: bool

    def wait_until(self, is_so: Callable[[ClusterView], bool], seconds: float) -> ClusterView:
        """Watch until the condition holds, or time is up; gives the last view."""
        for view in poll_cluster_views(load_cluster_endpoints(self.session.state_dir), seconds):
            if is_so(view):
                break
        return view

    def apply_edit(self, change: ReleaseEdit, name: str = "") -> ClusterView:
        """Publish a change, and wait until the nodes have applied it and that node is active."""
        release = publish_change(self.session, change).after.release
        request = ChangeRequest(change, lambda view, _: not name or view.active == name)
        return wait_until_applied(self.session, release, request)

    def switch_over_to(self, name: str) -> ClusterView:
        """Have this node active, for a while."""
        until = self.session.compute_expiry(PREFERENCE_TTL_SECONDS)
        return self.apply_edit(lambda release: set_preferred_node(release, name, until), name)

    def set_power(self, *, is_on: bool) -> None:
        """Switch the first active machine on or off, as its owner."""
        folder, name = self.session.state_dir, self.original_node
        if StateDir(folder).is_on_azure:
            import_azure_operations().set_node_power(
                StateDir(folder).read_azure_endpoints(), name, is_on=is_on
            )
        else:
            set_node_power(name, is_on=is_on)

    def validate_power_control(self) -> None:
        """Refuse to switch a machine off that could not be switched on again."""
        if StateDir(self.session.state_dir).is_on_azure:
            self.set_power(is_on=True)  # it is on already: this only checks the permission
        elif self.session.state_dir != LAB_STATE:
            raise CommandError(
                f"--crash: {self.session.state_dir} is neither on Azure nor the lab's."
            )

    def move_role_away(self, successor: str) -> ClusterView:
        """Take the role from the node that has it."""
        if not self.is_crash_drill:
            return self.switch_over_to(successor)
        self.session.echo(f"switching {self.original_node} off")
        self.set_power(is_on=False)
        return self.wait_until(
            lambda view: get_serving_node(view) not in ("", self.original_node),
            FAILOVER_TIMEOUT_SECONDS,
        )

    def restore_cluster(self) -> ClusterView:
        """Restore the cluster: power, preference, and the active node."""
        name = self.original_node
        if self.is_crash_drill:
            self.session.echo(f"switching {name} on")
            self.set_power(is_on=True)
            self.wait_until(
                lambda view: name in list_eligible_nodes(view, self.release), REJOIN_TIMEOUT_SECONDS
            )
        view = self.apply_edit(lambda release: release._replace(preferred=None))
        is_first = list_eligible_nodes(view, self.release)[:1] == [name]
        if is_first and is_failback_immediate(self.release):
            view = self.wait_until(
                lambda view: get_serving_node(view) == name, FAILOVER_TIMEOUT_SECONDS
            )
        if view.active != name:
            self.switch_over_to(name)
            view = self.apply_edit(lambda release: release._replace(preferred=None), name)
        return view


def get_serving_node(view: ClusterView) -> str:
    """The node that clients get to, "" for none."""
    return view.active or "" if view.verdict == "served" else ""


def choose_drill_target(view: ClusterView, release: Release, *, crash: bool) -> str:
    """Who takes over; raises `Refusal` where a drill would leave clients without a service."""
    if view.verdict != "served" or view.active is None:
        raise CommandError(f"drill: begins with a cluster that serves: {view.summary}")
    if any(node.prefer or node.maintenance_until for node in view.nodes):
        raise CommandError(
            "drill: a switchover or maintenance is on: `switchover off` or `maintenance off` ends"
            " it."
        )
    others = [name for name in list_eligible_nodes(view, release) if name != view.active]
    answering = sum(node.role != "unknown" for node in view.nodes)
    if not others or (crash and answering - 1 <= len(view.nodes) // 2):
        raise CommandError("drill: no other node could take over now: `status` says why.")
    return others[0]


def measure_move(
    sampler: AvailabilitySampler, what: str, act: Callable[[], ClusterView]
) -> tuple[DrillMove, ClusterView]:
    """Move the role, and say what that cost."""
    since = sampler.now()
    view = act()
    time.sleep(SETTLE_SECONDS)
    nodes, until = sampler.get_samples(), sampler.now()
    clients = nodes.pop(BALANCER_TARGET, None)
    noticed = [*find_gaps(clients or [], since, until)]
    silence = find_longest_outage(chain(*nodes.values()), since, until)
    longest = max(noticed, default=silence)
    unnoticed_seconds = 0.0 if sampler.is_http_frontend else None
    move = DrillMove(
        description=what,
        active_node=view.active or "nobody",
        last_response_at=longest.last_response_at,
        next_response_at=longest.next_response_at,
        client_outage_seconds=max((gap.seconds for gap in noticed), default=unnoticed_seconds),
        client_gaps=noticed,
        no_active_seconds=silence.seconds,
        active_nodes=list_active_nodes(nodes, since, until),
    )
    return move, view


def measure_round_trip(
    drill: Drill, sampler: AvailabilitySampler, successor: str
) -> tuple[list[DrillMove], bool]:
    """Move the role and back, and whether all is as before. Whatever happens, it is put back."""
    away, origin = "switched off" if drill.is_crash_drill else "hands over", drill.original_node
    with handle_termination_signals(signal.default_int_handler):
        time.sleep(SETTLE_SECONDS)
        try:
            first, _ = measure_move(
                sampler, f"{origin} {away}", lambda: drill.move_role_away(successor)
            )
        finally:
            with handle_termination_signals(signal.SIG_IGN):
                drill.session.echo(f"putting the cluster back: {origin} is to be active")
                last, view = measure_move(sampler, f"{origin} back", drill.restore_cluster)
    return [first, last], get_serving_node(view) == origin


def execute_drill(drill: Drill, successor: str, view: ClusterView) -> DrillReport:
    """The drill, and what came of it."""
    folder = drill.session.state_dir
    cluster = load_cluster_endpoints(folder)
    with AvailabilitySampler(cluster) as sampler:
        began = sampler.now()
        moves, is_as_before = measure_round_trip(drill, sampler, successor)
        ended = sampler.now()
    samples, release = sampler.get_samples(), drill.release
    times = derive_timing(*release.settings.base_timing)
    # What runs with the role begins to start within that time, and clients wait for it, too.
    told_seconds = [
        (node.worst_case_failover_seconds or 0.0) + (node.start_seconds or 0) for node in view.nodes
    ]
    worst_seconds = max(compute_max_failover_seconds(times), *told_seconds)
    return DrillReport(
        cluster=release.cluster,
        started_at=format_utc_ms(began),
        ended_at=format_utc_ms(ended),
        signed_by=format_key_label(
            read_public_key(resolve_signing_key(drill.session.signing_key, folder))
        ),
        version=__version__,
        moves=moves,
        client_outage_limit_seconds=round(worst_seconds + cluster.frontend_delay_seconds, 1),
        no_active_limit_seconds=round(worst_seconds, 1),
        dual_active_responses=count_dual_active_responses(
            {name: samples[name] for name in release.nodes}
        ),
        load_balancer=cluster.load_balancer,
        request_count=sum(map(len, samples.values())),
        is_restored=is_as_before,
        served_intervals={
            target: [
                (round(start - began, 2), round(end - began, 2))
                for start, end in find_served_intervals(own)
            ]
            for target, own in samples.items()
        },
    )
