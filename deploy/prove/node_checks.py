"""What the nodes say: of each other, of what Azure tells them, and of the disk that they share."""

import math
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from agent.util.json_codec import to_json
from deploy import CommandError
from deploy.prove.node_probe import RESULTS_FILE
from deploy.prove.report import Finding
from deploy.prove.temporary_cluster import TemporaryCluster
from deploy.status.cluster_view import fetch_cluster_view, poll_cluster_views
from deploy.status.fetch import fetch_from_all_nodes, parse_json_object

SERVING_LIMIT_SECONDS = 300
SCHEDULED_EVENTS_LIMIT_SECONDS = 360
RUN_DELAY_LIMIT_SECONDS = 0.5  # whatever the settings, looks may be so far apart at no cost
PAGE_READY_TIMEOUT_SECONDS = 30  # a new node has its pages a little later than it takes part
RESERVATION_CONFLICT_ERRNO = "EBADE"
"""What Linux says of a write to a disk that another node has reserved."""


def check_cluster_serves(cluster: TemporaryCluster) -> Finding:
    """Wait until clients get an answer, and then for the last node."""
    seconds = math.inf
    for view in poll_cluster_views(cluster.endpoints, SERVING_LIMIT_SECONDS):
        if view.verdict == "served":
            seconds = min(seconds, time.monotonic() - cluster.created_at)
            if all(node.is_reachable for node in view.nodes):
                break
    silent = [node.node for node in view.nodes if not node.is_reachable]
    came = f"{seconds:.0f} s after the machines were made" if seconds < math.inf else view.summary
    came += f"; no answer of {', '.join(silent)}" if silent else ""
    return Finding(came, seconds <= SERVING_LIMIT_SECONDS and not silent, to_json(view))


def fetch_node_pages(
    cluster: TemporaryCluster, name: str, is_ready: Callable[[dict[str, Any]], bool] = bool
) -> dict[str, dict[str, Any]]:
    """That page of each node, once all are ready, or when the time is up. Raises `Refusal`."""
    deadline = time.monotonic() + PAGE_READY_TIMEOUT_SECONDS
    while True:
        answers = fetch_from_all_nodes(cluster.endpoints, name)
        found = {
            node: parse_json_object(one.body)
            for node, one in answers.items()
            if one.status_code == 200
        }
        is_late = time.monotonic() > deadline
        if found.keys() == answers.keys() and (is_late or all(map(is_ready, found.values()))):
            return found
        if is_late:
            missing = {node: one.description for node, one in answers.items() if node not in found}
            raise CommandError(f"{name}: {missing}")
        time.sleep(1)


def check_instance_metadata(cluster: TemporaryCluster) -> Finding:
    """Compare what a node learns of itself with what the resource manager says of it."""
    machines = cluster.cloud.list_resources("virtual machine")
    cards = cluster.cloud.list_resources("network interface")
    found, differing = fetch_node_pages(cluster, "status.json"), []
    for name, page in found.items():
        inside = cards[f"{name}-nic"]["properties"]["ipConfigurations"][0]["properties"]
        known = {"node": name, "private_ip": inside["privateIPAddress"]}
        known["zone"] = ", ".join(machines[name].get("zones") or [])
        differing += [f"{name}: {key}" for key in known if page[key] != known[key]]
    return Finding(", ".join(differing) or "the same", not differing, found)


def check_peer_connectivity(cluster: TemporaryCluster) -> Finding:
    """Count who reaches whom."""
    ways = {
        f"{name} to {peer}": said
        for name, page in fetch_node_pages(cluster, "status.json").items()
        for peer, said in page["peers"].items()
    }
    lost = [way for way, said in ways.items() if not said["sees"]]
    came = f"not {', '.join(lost)}" if lost else f"all {len(ways)}"
    return Finding(came, not lost, ways)


def check_scheduled_events(cluster: TemporaryCluster) -> Finding:
    """Look when each machine was first told of scheduled events."""
    found = fetch_node_pages(cluster, RESULTS_FILE.name)
    seconds = {name: page.get("events_seconds") for name, page in found.items()}
    late = [
        name
        for name, each in seconds.items()
        if each is None or each > SCHEDULED_EVENTS_LIMIT_SECONDS
    ]
    came = ", ".join(f"{name}: {each or 'not yet'}" for name, each in seconds.items())
    return Finding(f"{came} (seconds)", not late, found)


def check_run_delays(cluster: TemporaryCluster) -> Finding:
    """Look how late the agent's runs began, by their ticks."""
    found = {
        name: page.get("late_seconds", {})
        for name, page in fetch_node_pages(cluster, RESULTS_FILE.name).items()
    }
    late = sorted(seconds for own in found.values() for seconds in own.values()) or [math.inf]
    most = late[19 * len(late) // 20]
    return Finding(
        f"{most:.2f} s; the latest {late[-1]:.2f} s", most <= RUN_DELAY_LIMIT_SECONDS, found
    )


def check_disk_fencing(cluster: TemporaryCluster) -> Finding:
    """Compare who has the disk with who is active, and look for writes of others."""
    view = fetch_cluster_view(cluster.endpoints)
    term = next((node.term for node in view.nodes if node.node == view.active), None)
    found = fetch_node_pages(cluster, RESULTS_FILE.name, lambda page: page.get("reserved") == term)
    writes = sum((Counter(page.get("late_writes", {})) for page in found.values()), Counter[str]())
    others = {
        name: page.get("reserved", page.get("disk", "not asked"))
        for name, page in found.items()
        if page.get("reserved") != term
    }
    came = ", ".join(f"{name}: {what}" for name, what in others.items()) or "the active node's"
    came += f"; writes of others: {dict(writes) or 'none'}"
    return Finding(came, not others and {*writes} == {RESERVATION_CONFLICT_ERRNO}, found)
