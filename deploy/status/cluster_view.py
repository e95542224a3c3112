"""A cluster as seen from outside: asking, and what the answers mean.

Each node is asked for `/probe.html` and `/status.json`, the load balancer for whom it serves.
Unknown counts against: nobody is called active on old or half news.
"""

import csv
import itertools
import re
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from enum import Enum
from typing import Annotated, Any, NamedTuple
from urllib.parse import urlsplit

from agent.config.timing import BASE_TIMING_SETTINGS
from agent.util.json_codec import from_json
from deploy.release.edit import APPLICATION_SETTINGS
from deploy.status.dns import probe_dns_frontend
from deploy.status.fetch import (
    FETCH_TIMEOUT_SECONDS,
    PARSE_ERRORS,
    ClusterEndpoints,
    FetchResult,
    fetch_url,
    parse_json_object,
    sanitize_text,
)
from deploy.status.hints import find_failed_unit, format_hint, format_repair_hint
from deploy.status.latency import format_latency_warning
from deploy.status.node_view import NodeView, build_node_view

AZURE_PROBE_SOURCE_IP = "168.63.129.16"
"""Where Azure's load balancers ask from. The nodes are asked from elsewhere, and can't notice."""
MIN_VERSION_FOR_TIMING, MIN_VERSION_FOR_APPLICATION = (0, 4), (0, 6)
"""The first versions whose nodes take other times from a release, and install updates; and that get
their application by a release."""


class Verdict(str, Enum):
    """The overall state of the cluster, as a client sees it."""

    SERVED = "served"  # Exactly one node is active, and clients reach it.
    UNSERVED = "unserved"  # One node is active, but clients do not reach its service.
    NO_ACTIVE_NODE = "nobody"
    MULTIPLE_ACTIVE = "disagreement"  # More than one node answers its probe with 200.


class DemoWrites(NamedTuple):
    """Whose lines arrive at the collector of the lab's demonstration.

    `since` is the wall clock, in seconds, of the first line of this term; `refused` the newest of
    an older one, in words. `problem` is why it does not say.
    """

    node: Annotated[str, "node"] = ""  # "" for nobody so far
    term: Annotated[int, "term"] = 0
    since: Annotated[float, "since"] = 0.0
    age_seconds: Annotated[float, "age_seconds"] = 0.0  # of the last line
    refused: Annotated[str, "refused"] = ""
    error: Annotated[str, "problem"] = ""


class ClusterView(NamedTuple):
    """The whole cluster at one moment.

    `verdict`: "served" (exactly one node is active and the load balancer serves it), "unserved"
    (one is active, but is not served), "nobody", or "disagreement" (several answer 200).
    """

    verdict: Annotated[str, "verdict"]
    summary: Annotated[str, "sentence"]
    active: Annotated[str | None, "active"]
    nodes_passing_probe: Annotated[tuple[str, ...], "answering_200"]
    served_node: Annotated[str | None, "served"]  # the node that answers behind the load balancer
    load_balancer: Annotated[str, "load_balancer"]
    nodes: Annotated[tuple[NodeView, ...], "nodes"]
    demo_writes: Annotated[DemoWrites | None, "writes"] = (
        None  # None where there is no demonstration
    )

    @property
    def is_reachable(self) -> bool:
        """Whether any node has told anything of itself."""
        return any(node.is_reachable for node in self.nodes)


def parse_demo_writes(answer: FetchResult) -> DemoWrites:
    """What the collector says of who writes."""
    if answer.status_code != 200:
        return DemoWrites(error=answer.description)
    try:
        writes: DemoWrites = from_json(DemoWrites, parse_json_object(answer.body), bounded=False)
    except PARSE_ERRORS:
        return DemoWrites(error="no answer that can be read")
    return writes


def parse_haproxy_stats(stats: FetchResult) -> dict[str, str]:
    """Server name -> "up" or "down (why)", from HAProxy's statistics in CSV.

    Columns: https://docs.haproxy.org/2.6/management.html#9.1
    """
    if stats.status_code != 200:
        return {}
    lines = stats.body.decode("utf-8", "replace").removeprefix("# ").splitlines()
    return {
        row["svname"]: _format_backend_health(row)
        for row in csv.DictReader(lines)
        if row.get("svname")
    }


def _format_backend_health(row: Mapping[str, str | None]) -> str:
    status = row.get("status") or "-"
    if status.startswith("UP"):
        return "up"
    why = row.get("check_code") or row.get("check_status") or status
    return f"down ({sanitize_text(why.removeprefix('* '))})"  # HAProxy's star: a check is under way


def build_cluster_view(
    cluster: ClusterEndpoints, nodes: tuple[NodeView, ...], balancer: FetchResult
) -> ClusterView:
    """The nodes and the load balancer taken together, with the one sentence that matters."""
    served = None
    if balancer.status_code == 200:
        with suppress(*PARSE_ERRORS):
            served = parse_json_object(balancer.body).get("node")
    active = [view.node for view in nodes if view.role == "active"]
    view = ClusterView(
        verdict="nobody",
        summary="",
        active=active[0] if len(active) == 1 else None,
        nodes_passing_probe=tuple(view.node for view in nodes if view.probe_code == 200),
        served_node=served if served in [view.node for view in nodes] else None,
        load_balancer=cluster.load_balancer,
        nodes=nodes,
    )
    verdict, sentence = _compute_verdict(view, balancer, cluster)
    if verdict == "unserved" and cluster.is_internal:  # its address may be another machine's here
        sentence += " An internal one answers in its network alone: ask from there."
    if not view.is_reachable and all(n.public_ip == n.private_ip for n in cluster.nodes):
        sentence += " The nodes have private addresses alone: ask from inside their network."
    is_azures = not (cluster.load_balancer_stats or cluster.is_dns_frontend)
    if verdict == "unserved" and not view.served_node and is_azures:
        sentence += f" First check that no firewall on {view.active} drops the load balancer's"
        sentence += f" probes, which come from {AZURE_PROBE_SOURCE_IP}."
    return view._replace(verdict=verdict, summary=sentence + format_latency_warning(nodes))


def _compute_verdict(
    view: ClusterView, balancer: FetchResult, cluster: ClusterEndpoints
) -> tuple[str, str]:
    answering = view.nodes_passing_probe
    if len(answering) > 1:
        count = {2: "TWO", 3: "THREE"}.get(len(answering), str(len(answering)))
        return "disagreement", f"{count} NODES ANSWER 200: {', '.join(answering)}."
    if view.active is None:
        return "nobody", f"{_explain_no_active_node(view)}."
    active = next(node for node in view.nodes if node.node == view.active)
    if active.outage:
        return "unserved", f"{active.outage}{format_hint(active.get_reason_fields('outage'))}."
    if cluster.is_dns_frontend or not view.load_balancer.startswith("http:"):
        verdict_of = _compute_dns_verdict if cluster.is_dns_frontend else _compute_port_verdict
        return verdict_of(view, balancer)
    if view.served_node == view.active:
        return "served", f"{view.active} is active and the load balancer serves it."
    instead = (
        f"serves {view.served_node}"
        if view.served_node
        else f"serves nobody ({balancer.description})"
    )
    return "unserved", f"{view.active} is active, but the load balancer {instead}."


def _compute_dns_verdict(view: ClusterView, found: FetchResult) -> tuple[str, str]:
    """Whether clients that ask for the name get to the active node."""
    name = urlsplit(view.load_balancer).hostname
    if view.served_node == view.active:
        return "served", f"{view.active} is active, and {name} leads clients there."
    leads = f"leads to {view.served_node}" if view.served_node else found.description
    return "unserved", f"{view.active} is active, but {name} {leads}."


def _compute_port_verdict(view: ClusterView, balancer: FetchResult) -> tuple[str, str]:
    """What an open port and the load balancer's checks tell, if an application answers there."""
    parts = urlsplit(view.load_balancer)
    active = next(node for node in view.nodes if node.node == view.active)
    health = active.health_check or "up"
    why = balancer.error or (f"its check says {health}" if health != "up" else "")
    if why:
        return "unserved", f"{view.active} is active, but port {parts.port}: {why}."
    if parts.scheme == "udp":
        return "served", f"{view.active} is active; whom UDP is forwarded to, nobody can ask."
    what = f"port {parts.port} accepts connections: answers are not measured"
    return "served", f"{view.active} is active, and {what}."


def _explain_no_active_node(view: ClusterView) -> str:
    """Why nobody is active, from the node that tries to be, if there is one."""
    known = [node for node in view.nodes if node.role != "unknown"]
    why = _explain_missing_quorum(view, known) or _explain_service_failures(known)
    if not why and (trying := _explain_stalled_promotion(known)):
        return trying
    return f"Nobody is active: {why or _explain_pending_election(view, known)}"


def _explain_missing_quorum(view: ClusterView, known: list[NodeView]) -> str:
    """Which nodes don't say who they are, or don't see each other; "" if enough do."""
    for node in view.nodes:
        if node.probe_code == 200:
            return f"{node.node}: {node.reason.rstrip('.')}"
    needed = len(view.nodes) // 2 + 1
    blind = [
        f"{node.node} can't see {' and '.join(node.unreachable_peers)}"
        for node in known
        if node.unreachable_peers
    ]
    if len(known) < needed:
        count = f"{len(known)} of {len(view.nodes)} nodes report their role, {needed} are needed"
        return "; ".join([count, *blind])
    if blind and all(
        node.get_reason_fields("reason").get("code") == "no_majority" for node in known
    ):
        return f"no majority sees each other: {'; '.join(blind)}"
    return ""


def _explain_service_failures(known: list[NodeView]) -> str:
    """Which service fails on every node that could be active, and what to do; "" if one is well."""
    units: dict[str, list[str]] = {}
    for node in known:
        if unit := find_failed_unit(node.get_reason_fields("unfit")) or find_failed_unit(
            node.get_reason_fields("reason")
        ):
            units.setdefault(unit, []).append(node.node)
        elif not (node.unfit or node.drained):
            return ""
    failures = (f"{unit} fails on {format_name_list(names)}" for unit, names in units.items())
    unit = next(iter(units), "")
    return unit and f"{'; '.join(failures)}{format_repair_hint(unit)}"


def _explain_stalled_promotion(known: list[NodeView]) -> str:
    """What keeps the node from being active that has the votes, or ""."""
    outages = [(node, node.get_reason_fields("outage")) for node in known]
    trying = [
        (why["node"] != node.node, f"{node.outage}{format_hint(why)}")  # a node's own words first
        for node, why in outages
        if why.get("code") == "nobody_active" and "node" in why
    ]
    return min(trying, default=(True, ""))[1]


def _explain_pending_election(view: ClusterView, known: list[NodeView]) -> str:
    """What the node says that waits for votes, or that the others wait for a lost one."""
    reasons = {node.node: node.get_reason_fields("reason") for node in known}
    waits = (node for node in known if reasons[node.node].get("code") == "waits_for_votes")
    first = next(waits, known[0])
    why = reasons[first.node]
    active = why.get("node") if why.get("code") in ("passive", "leaves_role") else None
    if any(node.role == "unknown" and node.node == active for node in view.nodes):
        return f"{active} was, and is lost; the others wait for its lease to end"
    return f"{first.node} says: {first.reason.rstrip('.')}"


def find_check_failing_on_passives(view: ClusterView) -> str:
    """The health check that fails on all passive nodes, while the active one is well, or ""."""
    unfit = {node.node: node.get_reason_fields("unfit") for node in view.nodes}
    if not view.active or unfit.pop(view.active):
        return ""
    checks = {why.get("check", "") for why in unfit.values()}
    return checks.pop() if len(checks) == 1 else ""


def format_name_list(names: list[str]) -> str:
    """A, B and C."""
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


def fetch_cluster_view(cluster: ClusterEndpoints) -> ClusterView:
    """Ask everybody at the same time; takes a little over TIMEOUT_SECONDS at the most."""
    nodes, sites = cluster.nodes, cluster.node_urls.values()
    with ThreadPoolExecutor(max_workers=2 * len(nodes) + 3) as pool:
        probes = pool.map(fetch_url, [f"{site}/probe.html" for site in sites])
        statuses = pool.map(fetch_url, [f"{site}/status.json" for site in sites])
        balancer = f"{cluster.load_balancer.rstrip('/')}/status.json"
        served = pool.submit(
            *((probe_dns_frontend, cluster) if cluster.is_dns_frontend else (fetch_url, balancer))
        )
        writes = pool.submit(fetch_url, cluster.collector) if cluster.collector else None
        stats = (
            fetch_url(cluster.load_balancer_stats) if cluster.load_balancer_stats else FetchResult()
        )
    health = parse_haproxy_stats(stats)
    views = tuple(
        build_node_view(node, probe, status)._replace(health_check=health.get(node.name))
        for node, probe, status in zip(nodes, probes, statuses, strict=True)
    )
    view = build_cluster_view(cluster, views, served.result())
    return view._replace(
        nodes=tuple(
            node._replace(reason=node.reason + describe_peer_reports(node, views)) for node in views
        ),
        demo_writes=parse_demo_writes(writes.result()) if writes else None,
    )


def describe_peer_reports(silent: NodeView, nodes: Iterable[NodeView]) -> str:
    """What the other nodes hear from a node that does not answer us, or ""."""
    words: dict[str, list[str]] = {}
    for node in nodes if not silent.is_reachable else ():
        if silent.node in node.peer_responses:
            words.setdefault(node.peer_responses[silent.node], []).append(node.node)
    return "".join(f"; to {' and '.join(names)}: {word}" for word, names in words.items())


def poll_cluster_views(cluster: ClusterEndpoints, seconds: float | None) -> Iterator[ClusterView]:
    """A view every second, in order; waiting for a silent node holds up none of them."""
    started = time.monotonic()
    pending: deque[Any] = deque()
    with ThreadPoolExecutor(max_workers=int(FETCH_TIMEOUT_SECONDS) + 2) as pool:
        for tick in itertools.count(1):
            pending.append(pool.submit(fetch_cluster_view, cluster))
            while pending and not wait([pending[0]], _seconds_until(started + tick)).not_done:
                yield pending.popleft().result()
            time.sleep(_seconds_until(started + tick))
            if seconds is not None and tick >= seconds:
                break
    yield from (late.result() for late in pending)


def _seconds_until(moment: float) -> float:
    return max(0.0, moment - time.monotonic())


def find_lagging_nodes(view: ClusterView, generation: int) -> dict[str, str]:
    """The nodes that answer, but have not applied a release yet, each with the reason."""
    whys = {
        node.node: _explain_release_lag(node, generation)
        for node in view.nodes
        if node.is_reachable
    }
    return {name: why for name, why in whys.items() if why}


def _explain_release_lag(node: NodeView, generation: int) -> str:
    """Why a node has not applied a release yet, or ""."""
    release = node.release
    if release is None:
        return "its agent knows of no releases yet"
    if release.effective_generation >= generation:
        return ""
    if release.current_generation >= generation:
        others = ", ".join(release.awaited_nodes) or "its next look"
        return f"it holds release {release.current_generation}, and waits for {others}"
    if not release.current_generation:
        return "it holds no release"
    return format_release_refusal(node) or f"it holds release {release.current_generation}"


def format_release_refusal(node: NodeView) -> str:
    """Why a node refuses a release, "" if it does not."""
    return (
        node.release.refused + format_hint(node.get_reason_fields("refused"))
        if node.release
        else ""
    )


def find_nodes_with_older_agent(
    view: ClusterView, min_version: tuple[int, int] = MIN_VERSION_FOR_TIMING
) -> list[str]:
    """The nodes that are reached, and whose agent is older than a version."""
    return [
        n.node for n in view.nodes if n.is_reachable and is_version_older(n.version, min_version)
    ]


def list_unsupported_settings(view: ClusterView) -> tuple[str, ...]:
    """The settings that the agent of a node would refuse or ignore."""
    times = BASE_TIMING_SETTINGS if find_nodes_with_older_agent(view) else ()
    return (
        (*times, *APPLICATION_SETTINGS)
        if find_nodes_with_older_agent(view, MIN_VERSION_FOR_APPLICATION)
        else times
    )


def is_version_older(version: str | None, than: tuple[int, int]) -> bool:
    """Whether an agent is older than a version. The first ones told none."""
    known = re.fullmatch(r"(\d+)\.(\d+)\.\d+", version or "")
    return known is None or (int(known[1]), int(known[2])) < than


def describe_view_changes(before: ClusterView | None, after: ClusterView) -> list[str]:
    """One line for each change of a node or of who writes, and the sentence if that is new."""
    old = {node.node: node for node in before.nodes} if before else {}
    lines = [
        line for node in after.nodes for line in _describe_node_changes(old.get(node.node), node)
    ]
    if before:
        lines += _describe_writer_changes(
            before.demo_writes or DemoWrites(), after.demo_writes or DemoWrites()
        )

    # Reasons count seconds; only another verdict is news.
    def news(view: ClusterView | None) -> object:
        return view and (view.verdict, view.active, view.served_node, view.nodes_passing_probe)

    return lines if news(before) == news(after) else [*lines, after.summary]


def _describe_node_changes(was: NodeView | None, now: NodeView) -> Iterator[str]:
    """A line when its role, its release or its application is another one, or it refuses one."""
    if was is None or now.role != was.role:
        yield f"{now.node}: {f'{was.role} -> ' if was else ''}{now.role}: {now.reason}"
    if was and now.application and now.application != was.application:
        yield f"{now.node}: has version {now.application} of the application"
    if was and now.release:
        before = was.release
        if not before or now.release.effective_generation != before.effective_generation:
            yield f"{now.node}: applied release {now.release.effective_generation}{now.release.directive_suffix}"
        if now.release.refused and (not before or now.release.refused != before.refused):
            yield f"{now.node}: refuses {now.release.refused}"


def _describe_writer_changes(was: DemoWrites, now: DemoWrites) -> Iterator[str]:
    """A line when another node's writes arrive, or others are refused."""
    if now.node and (now.node, now.term) != (was.node, was.term):
        yield f"{now.node}: its writes arrive, term {now.term}"
    if now.refused and not was.refused:
        yield f"writes are refused: {now.refused}"
