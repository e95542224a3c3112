"""Combine the status of all nodes and of the load balancer into one view of the cluster.

Each node is asked for `/probe.html` and `/status.json`, and the load balancer for the node behind
it. A node counts as active only if its status is fresh and its probe agrees.
"""

import csv
import itertools
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import replace
from enum import StrEnum
from http import HTTPStatus
from typing import Annotated, NamedTuple
from urllib.parse import urlsplit

from agent.config.settings import MAX_STOP_SECONDS
from agent.util.json_codec import OMIT_IF_DEFAULT, from_json
from deploy.status.explaining.hints import format_hint, format_name_list, restore_backticks
from deploy.status.explaining.lab_memory import MEMORY_MESSAGE, is_lab_full
from deploy.status.explaining.outage_cause import explain_outage
from deploy.status.explaining.unfinished_stop import NO_FAILOVER_VERDICT, is_failover_held
from deploy.status.reading.dns_probe import probe_dns_frontend
from deploy.status.reading.fetch import (
    FETCH_TIMEOUT_SECONDS,
    PARSE_ERRORS,
    ClusterEndpoints,
    FetchResult,
    fetch_url,
    parse_json_object,
    sanitize_text,
)
from deploy.status.reading.node_view import PEER_RESPONDS, NodeView, build_node_view
from deploy.status.reading.port_probe import PortProbe, is_service_port_tested

MIN_SETTLING_SECONDS = 10.0
SETTLING_CYCLES = 3


class Verdict(StrEnum):
    """The overall state of the cluster, as a client sees it."""

    SERVED = "served"  # Exactly one node is active, and clients reach it.
    UNSERVED = "unserved"  # One node is active, but clients do not reach its service.
    NO_ACTIVE_NODE = "nobody"
    MULTIPLE_ACTIVE = "disagreement"  # More than one node answers its probe with 200.


class DemoWrites(NamedTuple):
    """The state of the lab's demo, in which the active node keeps writing lines to a collector."""

    node: Annotated[str, "node"] = ""  # The current writer, or "" if no node has written yet.
    term: Annotated[int, "term"] = 0
    since: Annotated[float, "since"] = 0.0  # The Unix time of the first write in this term.
    age_seconds: Annotated[float, "age_seconds"] = 0.0  # The time since the last write.
    refused: Annotated[str, "refused"] = ""  # Describes the last rejected write of an older term.
    error: Annotated[str, "problem"] = ""  # Why the collector could not be queried.


class ClusterView(NamedTuple):
    """A snapshot of the whole cluster, as `status` shows it."""

    verdict: Annotated[Verdict, "verdict"]
    summary: Annotated[str, "sentence"]  # Explains the verdict to the operator.
    active: Annotated[str | None, "active"]  # None unless exactly one node is active.
    nodes_passing_probe: Annotated[tuple[str, ...], "answering_200"]
    served_node: Annotated[str | None, "served"]  # The node that answers behind the load balancer.
    load_balancer: Annotated[str, "load_balancer"]
    nodes: Annotated[tuple[NodeView, ...], "nodes"]
    demo_writes: Annotated[DemoWrites | None, "writes"] = None  # None without the lab's demo.
    # Why clients do not reach an active node that reports no outage itself.
    frontend_error: Annotated[str, "frontend_error", OMIT_IF_DEFAULT] = ""

    @property
    def is_reachable(self) -> bool:
        """Whether at least one node returned its status."""
        return any(node.is_reachable for node in self.nodes)

    @property
    def active_node(self) -> NodeView | None:
        """The status of the active node, or None unless exactly one node is active."""
        return next((node for node in self.nodes if node.node == self.active), None)

    @property
    def max_move_seconds(self) -> float:
        """The longest time that the service may take to stop and to start, or 0 without one."""
        start_seconds = max((node.start_seconds or 0 for node in self.nodes), default=0)
        return MAX_STOP_SECONDS + start_seconds if start_seconds else 0

    def omit_nodes(self, names: Collection[str]) -> ClusterView:
        """Return the view without the named nodes."""
        return self._replace(nodes=tuple(node for node in self.nodes if node.node not in names))


def fetch_cluster_view(
    cluster: ClusterEndpoints, port_probe: PortProbe | None = None
) -> ClusterView:
    """Query all nodes and the load balancer in parallel, and return the state of the cluster.

    This takes little more than `FETCH_TIMEOUT_SECONDS`, even if nothing responds. A caller that
    polls must pass the same `port_probe` each time, to spare the service.
    """
    node_urls = cluster.node_urls.values()
    with ThreadPoolExecutor(max_workers=2 * len(cluster.nodes) + 3) as pool:
        probes = pool.map(fetch_url, [f"{url}/probe.html" for url in node_urls])
        statuses = pool.map(fetch_url, [f"{url}/status.json" for url in node_urls])
        frontend = None
        if cluster.is_dns_frontend:
            frontend = pool.submit(probe_dns_frontend, cluster, port_probe)
        elif cluster.load_balancer.startswith("http:"):
            frontend = pool.submit(fetch_url, f"{cluster.load_balancer.rstrip('/')}/status.json")
        collector = pool.submit(fetch_url, cluster.collector) if cluster.collector else None
        backend_health = {}
        if cluster.load_balancer_stats:
            backend_health = parse_haproxy_stats(fetch_url(cluster.load_balancer_stats))
    nodes = tuple(
        replace(build_node_view(node, probe, status), health_check=backend_health.get(node.name))
        for node, probe, status in zip(cluster.nodes, probes, statuses, strict=True)
    )
    if frontend:
        balancer = frontend.result()
    else:
        balancer = check_service_port(port_probe or PortProbe(cluster.load_balancer), nodes)
    view = build_cluster_view(cluster, nodes, balancer)
    return view._replace(
        nodes=tuple(
            replace(node, reason=node.reason + describe_peer_reports(node, nodes)) for node in nodes
        ),
        demo_writes=parse_demo_writes(collector.result()) if collector else None,
    )


def check_service_port(port_probe: PortProbe, nodes: Iterable[NodeView]) -> FetchResult:
    """Return whether the service's port accepts connections, if one node is active."""
    active_nodes = [node for node in nodes if node.role == "active"]
    if len(active_nodes) != 1:
        return FetchResult()
    active = active_nodes[0]
    return port_probe.check((active.node, active.term, active.reports_outage))


def poll_cluster_views(cluster: ClusterEndpoints, seconds: float | None) -> Iterator[ClusterView]:
    """Yield a snapshot of the cluster every second, for `seconds` or forever if that is None.

    Fetches overlap, so that an unresponsive node does not lower the rate.
    """
    started_at = time.monotonic()
    port_probe = PortProbe(cluster.load_balancer)
    pending: deque[Future[ClusterView]] = deque()
    with ThreadPoolExecutor(max_workers=int(FETCH_TIMEOUT_SECONDS) + 2) as pool:
        for poll_count in itertools.count(1):
            pending.append(pool.submit(fetch_cluster_view, cluster, port_probe))
            next_poll_at = started_at + poll_count
            while pending and wait([pending[0]], timeout=_seconds_until(next_poll_at)).done:
                yield pending.popleft().result()
            time.sleep(_seconds_until(next_poll_at))
            if seconds is not None and poll_count >= seconds:
                break
    for future in pending:
        yield future.result()


def compute_settling_seconds(view: ClusterView) -> float:
    """Return how long a bad report must last to be more than one lost request or a late cycle."""
    look_seconds = max((node.look_seconds or 0 for node in view.nodes), default=0)
    return max(MIN_SETTLING_SECONDS, SETTLING_CYCLES * look_seconds)


def _seconds_until(deadline: float) -> float:
    return max(0.0, deadline - time.monotonic())


def parse_demo_writes(response: FetchResult) -> DemoWrites:
    """Parse the response of the lab's demo collector. On failure, only `error` is set."""
    if response.status_code != HTTPStatus.OK:
        return DemoWrites(error=response.description)
    try:
        writes: DemoWrites = from_json(DemoWrites, parse_json_object(response.body), bounded=False)
    except PARSE_ERRORS:
        return DemoWrites(error="the response cannot be parsed")
    return writes


def parse_haproxy_stats(stats: FetchResult) -> dict[str, str]:
    """Return "up" or "down (reason)" for each server in HAProxy's CSV statistics.

    The columns are described at https://docs.haproxy.org/2.6/management.html#9.1.
    """
    if stats.status_code != HTTPStatus.OK:
        return {}
    lines = stats.body.decode("utf-8", "replace").removeprefix("# ").splitlines()
    return {
        row["svname"]: _format_backend_health(row)
        for row in csv.DictReader(lines)
        if row.get("svname")
    }


def _format_backend_health(row: Mapping[str, str | None]) -> str:
    """Return "up" or "down (reason)" for one row of HAProxy's statistics."""
    status = row.get("status") or "-"
    if status.startswith("UP"):
        return "up"
    reason = row.get("check_code") or row.get("check_status") or status
    # HAProxy prefixes the result with a star while another check is in progress.
    return f"down ({sanitize_text(reason.removeprefix('* '))})"


def describe_peer_reports(target: NodeView, nodes: Iterable[NodeView]) -> str:
    """Return a message suffix that says whether other nodes can reach a node that we cannot.

    Return "" if `target` is reachable from this computer.
    """
    if target.is_reachable:
        return ""
    peers_by_response: dict[str, list[str]] = {}
    for peer in nodes:
        if target.node in peer.peer_responses:
            peers_by_response.setdefault(peer.peer_responses[target.node], []).append(peer.node)
    suffix = ""
    for response, names in peers_by_response.items():
        peer_names = format_name_list(names)
        if response == PEER_RESPONDS:
            suffix += f"; {peer_names} can reach {target.node}"
        else:
            suffix += f"; {peer_names} cannot reach {target.node} either ({response})"
    return suffix


def build_cluster_view(
    cluster: ClusterEndpoints, nodes: tuple[NodeView, ...], balancer: FetchResult
) -> ClusterView:
    """Combine the nodes' status and the load balancer's response into a view with a verdict."""
    served_node = None
    if balancer.status_code == HTTPStatus.OK:
        with suppress(*PARSE_ERRORS):
            served_node = parse_json_object(balancer.body).get("node")
    if served_node not in [node.node for node in nodes]:
        served_node = None
    passing = tuple(node.node for node in nodes if node.passes_probe)
    active_nodes = [node for node in nodes if node.role == "active"]
    active = active_nodes[0] if len(active_nodes) == 1 else None
    frontend_error = ""
    if len(passing) > 1:
        verdict = Verdict.MULTIPLE_ACTIVE
    elif active is None:
        verdict = Verdict.NO_ACTIVE_NODE
    else:
        frontend_error = _find_frontend_error(cluster, active, served_node, balancer)
        verdict = Verdict.UNSERVED if frontend_error or active.reports_outage else Verdict.SERVED
    if active and verdict == Verdict.SERVED:
        address = urlsplit(cluster.load_balancer).netloc
        if not is_service_port_tested(cluster):
            address += " (service port not tested)"
        summary = f"Clients are served by {active.node} at {address}."
        if cluster.is_lab and is_lab_full():
            summary = f"Clients reach {active.node} at {address}. {MEMORY_MESSAGE}."
        elif any(warning.code == "disk_full" for warning in active.warnings):
            summary = (
                f"Clients reach {active.node} at {address}, but the shared disk is full, so writes"
                " may fail."
            )
        if is_failover_held(nodes):
            summary = f"{NO_FAILOVER_VERDICT} {summary}"
    else:
        summary = restore_backticks(explain_outage(cluster, nodes, frontend_error).summary)
    return ClusterView(
        verdict=verdict,
        summary=summary,
        active=active.node if active else None,
        nodes_passing_probe=passing,
        served_node=served_node,
        load_balancer=cluster.load_balancer,
        nodes=nodes,
        frontend_error="" if active and active.reports_outage else frontend_error,
    )


def _find_frontend_error(
    cluster: ClusterEndpoints, active: NodeView, responding_node: str | None, response: FetchResult
) -> str:
    """Return why clients do not reach the active node, or "" if they do.

    `response` is the result of a request to the address that clients use. If that address leads to
    the nodes' own status page, `responding_node` is the node that the page names.
    """
    url = urlsplit(cluster.load_balancer)
    leads_to_status_page = cluster.is_dns_frontend or url.scheme == "http"
    if leads_to_status_page:
        frontend = (
            f"the DNS name {url.hostname}" if cluster.is_dns_frontend else "the load balancer"
        )
        if responding_node is None:
            return f"no node responds through {frontend}: {response.description}"
        if responding_node != active.node:
            return f"{frontend} sends clients to {responding_node}"
        return ""
    # The address leads to the service, whose responses do not name a node.
    if response.error:
        return f"connecting to port {url.port} of the load balancer failed: {response.error}"
    if active.health_check and active.health_check != "up":
        return f"the load balancer's health probe reports the node as {active.health_check}"
    return ""


def find_lagging_nodes(view: ClusterView, generation: int) -> dict[str, str]:
    """Map each reachable node that has not applied release number `generation` to the reason."""
    reasons = {}
    for node in view.nodes:
        if node.is_reachable and (reason := _explain_release_lag(node, generation)):
            reasons[node.node] = reason
    return reasons


def _explain_release_lag(node: NodeView, generation: int) -> str | None:
    """Return why a node has not applied release number `generation`, or None if it has."""
    release = node.release
    if release is None:
        return "the node does not report its release"
    if release.effective_generation >= generation:
        return None
    if release.current_generation >= generation:
        if not release.awaited_nodes:
            return (
                f"the node applies release {release.current_generation} in its next election cycle"
            )
        awaited_nodes = format_name_list(release.awaited_nodes)
        return (
            f"the node is waiting for {awaited_nodes} to get release {release.current_generation}"
        )
    if not release.current_generation:
        return "the node has not downloaded any release yet"
    refusal = release.refused + format_hint(node.get_reason_fields("refused"), node.node)
    return refusal or f"the node still has release {release.current_generation}"


def describe_view_changes(before: ClusterView | None, after: ClusterView) -> list[str]:
    """Return one line for each change between two snapshots of the cluster.

    If `before` is None, the lines describe the initial state.
    """
    old_nodes = {node.node: node for node in before.nodes} if before else {}
    lines: list[str] = []
    for node in after.nodes:
        lines += _describe_node_changes(old_nodes.get(node.node), node)
    if before:
        lines += _describe_writer_changes(
            before.demo_writes or DemoWrites(), after.demo_writes or DemoWrites()
        )
    if before is None or _has_outcome_changed(before, after):
        lines.append(after.summary)
    return lines


def _has_outcome_changed(before: ClusterView, after: ClusterView) -> bool:
    """Return whether the verdict, or the nodes that are active or serving, have changed.

    Comparing the summaries would not work, because they can contain a countdown.
    """
    return (
        before.verdict != after.verdict
        or before.active != after.active
        or before.served_node != after.served_node
        or before.nodes_passing_probe != after.nodes_passing_probe
    )


def _describe_node_changes(old: NodeView | None, new: NodeView) -> Iterator[str]:
    """Yield a line for each change in a node's role, version or release."""
    if old is None:
        yield f"{new.node}: {new.role}: {new.reason}"
        return
    if new.role != old.role:
        yield f"{new.node}: {old.role} -> {new.role}: {new.reason}"
    if new.application and new.application != old.application:
        yield f"{new.node}: now has version {new.application}"
    if new.release is None:
        return
    generation = new.release.effective_generation
    if old.release is None or generation != old.release.effective_generation:
        yield f"{new.node}: applied release {generation}{new.release.directive_suffix}"
    if new.release.refused and (old.release is None or new.release.refused != old.release.refused):
        yield f"{new.node}: rejected a release: {new.release.refused}"


def _describe_writer_changes(old: DemoWrites, new: DemoWrites) -> Iterator[str]:
    """Yield a line if the lab's demo has a new writer, or has begun to reject stale writes."""
    if new.node and (new.node, new.term) != (old.node, old.term):
        yield f"{new.node}: the demo service is writing, in term {new.term}"
    if new.refused and not old.refused:
        yield f"The demo collector rejected a write from a former active node: {new.refused}"
