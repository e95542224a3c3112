"""Runs failover drills on the test cluster, and judges them by stricter limits than `drill` has.

`drill` must allow any service all of `start_seconds`. The test service starts at once.
"""

from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from agent.config.timing import Timing, compute_max_failover_seconds, derive_timing
from deploy.cluster.settings import Settings
from deploy.operations.change.apply_release import ClusterSession
from deploy.operations.drill.drill_report import DrillMove, DrillReport, list_anomalies
from deploy.operations.drill.failover import run_drill
from deploy.prove.node_checks import BALANCER_LAG_LIMIT_SECONDS
from deploy.prove.observers import fetch_responding_node, poll_in_background
from deploy.prove.report import Finding
from deploy.prove.temporary_cluster import TemporaryCluster

DISK_TAKEOVER_SECONDS = 20
"""The time for reserving, checking and mounting the shared disk, and starting the test service."""

FLAPPED_PROBE_SECONDS = 30
"""Azure waits longer before it trusts a probe that has just flapped, but documents no figure."""

CLIENT_DELAY_SECONDS = BALANCER_LAG_LIMIT_SECONDS + FLAPPED_PROBE_SECONDS
"""The clients' outage may last this much longer than the time without an active node."""


class ObservedDrill(NamedTuple):
    """The report of a drill, and how often each node responded through the load balancer."""

    report: DrillReport
    responders: Counter[str]

    @property
    def successor(self) -> str:
        """The node that took over in the first move, or "" if the role did not move once."""
        move = self.report.moves[0]
        return "" if move.anomaly else move.active_nodes[-1][0]


def observe_drill(cluster: TemporaryCluster, *, crash: bool) -> ObservedDrill:
    """Fail over and back, while a client asks the load balancer which node responds."""
    session = ClusterSession(
        cluster.settings.signing_key, as_json=True, state_dir=cluster.state.path
    )
    poll = partial(fetch_responding_node, cluster.endpoints.load_balancer)
    with poll_in_background(poll, interval_seconds=0.2) as responders:
        report = run_drill(session, crash=crash, is_disposable=True)
    return ObservedDrill(report, Counter(responders))


def derive_cluster_timing(settings: Settings) -> Timing:
    """Return the durations of the test cluster's election."""
    return derive_timing(
        settings.period_seconds,
        settings.look_seconds,
        settings.pause_seconds,
        settings.failure_stop_seconds,
    )


def compute_balancer_lag_seconds(move: DrillMove) -> float:
    """Return how much longer the clients' outage was than the time without an active node."""
    return max((move.client_outage_seconds or 0.0) - move.no_active_seconds, 0.0)


def is_faster_than_lease_expiry(move: DrillMove, settings: Settings) -> bool:
    """Return whether the role moved so quickly that the old node must have handed it over.

    The votes for a crashed node stay binding for `promise_seconds` after its last request, which
    was at most one election cycle ago. Half of that time leaves room for a late cycle.
    """
    timing = derive_cluster_timing(settings)
    return move.no_active_seconds < (timing.promise_seconds - timing.look_seconds) / 2


def judge_drill(drill: ObservedDrill, settings: Settings, *, is_probe_steady: bool) -> Finding:
    """Describe a drill's outages, and judge them.

    With `is_probe_steady`, no probe has flapped before the first move, so the load balancer must
    follow that move at once.
    """
    report = drill.report
    election_seconds = compute_max_failover_seconds(derive_cluster_timing(settings))
    node_limit_seconds = election_seconds + DISK_TAKEOVER_SECONDS
    client_limit_seconds = node_limit_seconds + CLIENT_DELAY_SECONDS
    lags = [compute_balancer_lag_seconds(move) for move in report.moves]
    problems = [
        *list_exceeded_limits(report, node_limit_seconds, client_limit_seconds),
        *list_wrong_roles(drill),
    ]
    if is_probe_steady and lags[0] > BALANCER_LAG_LIMIT_SECONDS:
        problems.append(f"the first lag exceeds {BALANCER_LAG_LIMIT_SECONDS} s")
    outages = " and ".join(f"{move.client_outage_seconds or 0.0:.1f}" for move in report.moves)
    parts = [
        f"the outages lasted {outages} s (limit: {client_limit_seconds:.1f} s)",
        f"the load balancer lagged by {' and '.join(f'{lag:.1f}' for lag in lags)} s",
        *problems,
    ]
    raw = report.as_json() | {"behind_load_balancer": drill.responders}
    return Finding("; ".join(parts), report.has_passed and not problems, raw)


def list_exceeded_limits(
    report: DrillReport, node_limit_seconds: float, client_limit_seconds: float
) -> Iterator[str]:
    """Yield a message for each outage that was too long, or that was not measured."""
    for move in report.moves:
        if move.no_active_seconds > node_limit_seconds:
            yield (
                f"no node was active for {move.no_active_seconds:.1f} s"
                f" (limit: {node_limit_seconds:.1f} s)"
            )
        if move.client_outage_seconds is None:
            yield "the outage for clients was not measured"
        elif move.client_outage_seconds > client_limit_seconds:
            yield f"clients were not served for {move.client_outage_seconds:.1f} s"


def list_wrong_roles(drill: ObservedDrill) -> Iterator[str]:
    """Yield a message for each way in which the role, or the clients, went to the wrong node."""
    report = drill.report
    for anomaly in list_anomalies(report):
        yield anomaly.removesuffix(".")
    if drill.successor and not drill.responders[drill.successor]:
        yield f"no client reached {drill.successor} through the load balancer"
    ever_active = {name for move in report.moves for name, _ in move.active_nodes}
    for name in report.served_intervals:
        if drill.responders[name] and name not in ever_active:
            yield f"the load balancer also sent clients to {name}, which was never active"
    if report.dual_active_responses:
        yield "TWO NODES WERE ACTIVE AT THE SAME TIME"
    if not report.is_restored:
        yield "the cluster was not restored to its original state"
