"""Checks what the nodes report about their peers, Azure's metadata service and the shared disk."""

import math
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import permutations
from typing import Any

from agent.util.json_codec import to_json
from deploy import CommandError
from deploy.cluster.plan import Probe
from deploy.prove.node_probe import RESULTS_FILE, VALUES_PAGE
from deploy.prove.report import CheckSkippedError, Finding
from deploy.prove.temporary_cluster import TemporaryCluster
from deploy.status.judging.cluster_view import ClusterView, poll_cluster_views
from deploy.status.reading.fetch import (
    PARSE_ERRORS,
    fetch_from_all_nodes,
    fetch_url,
    parse_json_object,
)
from deploy.status.reading.node_view import NodeView

SERVING_LIMIT_SECONDS = 300
# Azure sends a probe once per interval, and waits for up to one interval for the response.
BALANCER_LAG_LIMIT_SECONDS = 2 * Probe.interval_seconds
# A check waits this long for the cluster to recover from the previous check.
RECOVERY_TIMEOUT_SECONDS = 120
SCHEDULED_EVENTS_LIMIT_SECONDS = 360
# With any settings, the nodes' election cycles can be this far out of step without harm.
RUN_DELAY_LIMIT_SECONDS = 0.5
# A new node publishes its pages when it has installed the test service.
PAGE_READY_TIMEOUT_SECONDS = 60
RESERVATION_CONFLICT_ERRNO = "EBADE"
"""The error that Linux returns for a write to a disk that another node has reserved."""


def check_cluster_serves(cluster: TemporaryCluster) -> Finding:
    """Check that the new cluster serves clients in time, and that all its nodes become ready."""
    seconds = math.inf
    is_settled = False
    has_responded = False
    # The last VM may still be installing while the first two serve clients.
    for view in poll_cluster_views(cluster.endpoints, 2 * SERVING_LIMIT_SECONDS):
        has_responded |= view.is_reachable
        if view.verdict == "served":
            seconds = min(seconds, time.monotonic() - cluster.created_at)
            is_settled = has_settled(view)
            if is_settled:
                break
    cluster.has_stayed_silent = not has_responded
    parts = [view.summary]
    if seconds < math.inf:
        parts = [f"{seconds:.0f} s after the VMs were created"]
    unready = [node.node for node in view.nodes if not is_ready(node)]
    if unready:
        parts.append(f"not ready to take over: {', '.join(unready)}")
    elif not is_settled:
        parts.append(f"{view.nodes[0].node} is the preferred node, but does not serve clients")
    return Finding("; ".join(parts), seconds <= SERVING_LIMIT_SECONDS and is_settled, to_json(view))


def is_ready(node: NodeView) -> bool:
    """Return whether a node reports its role, and nothing that keeps it from being active."""
    return node.role != "unknown" and not node.unfit_reason


def require_ready_cluster(
    cluster: TemporaryCluster, *, served: bool = False
) -> tuple[str, ClusterView]:
    """Return the active node and the cluster's status, once all nodes are ready.

    With `served`, clients must also reach the active node. Skip the check if that does not happen.
    """
    for view in poll_cluster_views(cluster.endpoints, RECOVERY_TIMEOUT_SECONDS):
        unready = [node.node for node in view.nodes if not is_ready(node)]
        if view.active is None:
            reason = "the cluster had no single active node"
        elif unready:
            reason = f"these nodes were not ready: {', '.join(unready)}"
        elif served and view.verdict != "served":
            reason = f"clients did not reach {view.active}"
        else:
            return view.active, view
    raise CheckSkippedError(f"before the check, {reason}")


def has_settled(view: ClusterView) -> bool:
    """Return whether all nodes are ready, and clients have had time to reach the preferred one.

    The VMs finish their installation in any order, so a new cluster often begins with a failback.
    """
    if not all(map(is_ready, view.nodes)):
        return False
    preferred = view.nodes[0]
    return (preferred.serving_seconds or 0) > BALANCER_LAG_LIMIT_SECONDS


def fetch_node_pages(
    cluster: TemporaryCluster, page_name: str, is_complete: Callable[[dict[str, Any]], bool] = bool
) -> dict[str, dict[str, Any]]:
    """Fetch a JSON page from every node until all satisfy `is_complete`, and return them by node.

    On timeout, return the pages as they are, or raise `CommandError` if a node does not serve the
    page.
    """
    deadline = time.monotonic() + PAGE_READY_TIMEOUT_SECONDS
    endpoints = cluster.endpoints if page_name == "status.json" else cluster.service_endpoints
    while True:
        responses = fetch_from_all_nodes(endpoints, page_name)
        pages = {
            node: parse_json_object(response.body)
            for node, response in responses.items()
            if response.status_code == 200
        }
        has_timed_out = time.monotonic() > deadline
        if pages.keys() == responses.keys() and (
            has_timed_out or all(map(is_complete, pages.values()))
        ):
            return pages
        if has_timed_out:
            errors = "; ".join(
                f"{node}: {response.description}"
                for node, response in responses.items()
                if node not in pages
            )
            raise CommandError(f"Could not fetch {page_name} from these nodes: {errors}.")
        time.sleep(1)


def check_instance_metadata(cluster: TemporaryCluster) -> Finding:
    """Check that each node's name, private IP and zone match what Azure's API reports."""
    vms = cluster.cloud.list_resources("virtual machine")
    nics = cluster.cloud.list_resources("network interface")
    pages = fetch_node_pages(cluster, "status.json")
    mismatches = []
    for name, page in pages.items():
        ip_config = nics[f"{name}-nic"]["properties"]["ipConfigurations"][0]["properties"]
        expected = {
            "node": name,
            "private_ip": ip_config["privateIPAddress"],
            "zone": ", ".join(vms[name].get("zones") or []),
        }
        mismatches += [f"{key} differs on {name}" for key in expected if page[key] != expected[key]]
    return Finding(", ".join(mismatches) or "all values match", not mismatches, pages)


def check_peer_connectivity(cluster: TemporaryCluster) -> Finding:
    """Check that every node reports that it can reach each of its peers."""
    require_ready_cluster(cluster)  # An outdated status would not describe the present.
    pages = fetch_node_pages(cluster, "status.json")
    links = {
        f"{name} to {peer}": pages[name]["peers"].get(peer, {"sees": False})
        for name, peer in permutations(pages, 2)
    }
    broken_links = [link for link, peer_status in links.items() if not peer_status["sees"]]
    observed = (
        f"no connection from {', '.join(broken_links)}"
        if broken_links
        else f"all {len(links)} connections work"
    )
    return Finding(observed, not broken_links, links)


def check_scheduled_events(cluster: TemporaryCluster) -> Finding:
    """Check that Azure's Scheduled Events service answered each new VM soon after its boot."""
    pages = fetch_node_pages(cluster, RESULTS_FILE.name)
    delays = {name: page.get("events_seconds") for name, page in pages.items()}
    late_nodes = [
        name
        for name, seconds in delays.items()
        if seconds is None or seconds > SCHEDULED_EVENTS_LIMIT_SECONDS
    ]
    observed = ", ".join(
        f"{name}: no response yet" if seconds is None else f"{name}: after {seconds} s"
        for name, seconds in delays.items()
    )
    return Finding(observed, not late_nodes, pages)


def check_run_delays(cluster: TemporaryCluster) -> Finding:
    """Check that 95% of the agent's timer-driven runs started on time."""
    pages = fetch_node_pages(cluster, RESULTS_FILE.name, lambda page: "late_seconds" in page)
    delays_by_node = {name: page.get("late_seconds", {}) for name, page in pages.items()}
    if silent_nodes := [name for name, delays in delays_by_node.items() if not delays]:
        raise CheckSkippedError(f"no start was measured on {', '.join(silent_nodes)}")
    delays = sorted(
        delay for node_delays in delays_by_node.values() for delay in node_delays.values()
    )
    percentile_95 = delays[95 * len(delays) // 100]
    observed = f"95 % within {percentile_95:.2f} s; the longest delay was {delays[-1]:.2f} s"
    return Finding(observed, percentile_95 <= RUN_DELAY_LIMIT_SECONDS, delays_by_node)


def check_disk_fencing(cluster: TemporaryCluster) -> Finding:
    """Check that the active node reserved the shared disk and that other nodes' writes failed."""
    active, view = require_ready_cluster(cluster)
    # The active node uses its election term as the reservation key.
    term = get_active_term(view)
    pages = fetch_node_pages(cluster, RESULTS_FILE.name, lambda page: page.get("reserved") == term)
    write_results: Counter[str] = Counter()
    mismatches = []
    for name, page in pages.items():
        write_results += Counter(page.get("late_writes", {}))
        if page.get("reserved") != term:
            disk_state = page.get("reserved", page.get("disk", "not checked"))
            mismatches.append(f"unexpected disk reservation on {name}: {disk_state}")
    observed = ", ".join(mismatches) or "the active node has reserved the disk"
    observed += f"; results of the other nodes' writes: {dict(write_results) or 'none'}"
    is_expected = not mismatches and set(write_results) <= {RESERVATION_CONFLICT_ERRNO}
    untested = [name for name in pages if name != active and not pages[name].get("late_writes")]
    if is_expected and untested:
        raise CheckSkippedError(f"no write was tried on {', '.join(untested)}")
    return Finding(observed, is_expected, pages)


def fetch_boot_ids(cluster: TemporaryCluster, outdated_id: str = "") -> dict[str, str]:
    """Return a text for each node that changes at every boot. Wait for `outdated_id` to change."""
    pages = fetch_node_pages(
        cluster, RESULTS_FILE.name, lambda page: page.get("boot", outdated_id) != outdated_id
    )
    if silent_nodes := [name for name, page in pages.items() if "boot" not in page]:
        raise CheckSkippedError(f"no boot was reported by {', '.join(silent_nodes)}")
    return {name: page["boot"] for name, page in pages.items()}


def fetch_disk_values(cluster: TemporaryCluster, name: str) -> dict[str, Any]:
    """Return what a node found on the shared disk and flushed to it when it last became active.

    The result is empty if the node does not tell.
    """
    url = f"{cluster.service_endpoints.node_urls[name]}/{VALUES_PAGE.name}"
    deadline = time.monotonic() + PAGE_READY_TIMEOUT_SECONDS
    while True:
        with suppress(*PARSE_ERRORS):
            return parse_json_object(fetch_url(url).body)
        if time.monotonic() > deadline:
            return {}
        time.sleep(1)


def check_flushed_value(cluster: TemporaryCluster) -> Finding:
    """Check that the node which took over after the power-off read its predecessor's value."""
    successor = cluster.crash_successor
    if not successor:
        raise CheckSkippedError("no node took over after a loss of power")
    if not cluster.flushed_value:
        raise CheckSkippedError("the active node reported no value before it lost power")
    page = fetch_disk_values(cluster, successor)
    raw = {"flushed": cluster.flushed_value, "found": page.get("found")}
    if not page:
        return Finding(f"{successor} did not report what it read", is_expected=False, raw=raw)
    is_found = cluster.flushed_value in page["found"]
    observed = f"{successor} read the value" if is_found else f"the value is MISSING on {successor}"
    return Finding(observed, is_found, raw)


def get_active_term(view: ClusterView) -> int | None:
    """Return the election term of the active node, or None if no node is active."""
    return next((node.term for node in view.nodes if node.node == view.active), None)
