"""What clients and nodes notice when the role moves, and when machines change."""

import io
import json
import tempfile
import time
from collections import Counter
from contextlib import redirect_stdout
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from agent.util.json_codec import keys_to_attributes, to_json
from deploy.cli.drill import drill_command
from deploy.cli.roles import order_command
from deploy.cluster.plan import Probe
from deploy.operations.drill_report import DrillMove, DrillReport, list_anomalies
from deploy.prove import node_checks
from deploy.prove.client import (
    fetch_responding_node,
    poll_in_background,
    poll_on_persistent_connection,
)
from deploy.prove.report import Finding
from deploy.prove.temporary_cluster import TemporaryCluster
from deploy.status.cluster_view import ClusterView, fetch_cluster_view, poll_cluster_views
from deploy.status.node_view import NodeView

BALANCER_LAG_LIMIT_SECONDS = 2 * Probe.interval_seconds
BALANCER_REQUEST_COUNT, MIN_ACTIVE_RESPONSES = 100, 95
ORDER_LIMIT_SECONDS = 100
HANDOVER_LIMIT_SECONDS = 120
VM_DELETION_LIMIT_SECONDS = 360
EXTRA_TAG = "proved=yes"


def check_balancer_routing(cluster: TemporaryCluster) -> Finding:
    """Ask the load balancer again and again."""
    active = fetch_cluster_view(cluster.endpoints).active or "nobody"
    found = Counter(
        fetch_responding_node(cluster.endpoints.load_balancer)
        for _ in range(BALANCER_REQUEST_COUNT)
    )
    came = ", ".join(f"{name}: {count} times" for name, count in found.most_common())
    others = {node.name for node in cluster.endpoints.nodes} & found.keys() - {active}
    is_expected = not others and found[active] >= MIN_ACTIVE_RESPONSES
    return Finding(f"{came}; {active} is active", is_expected, dict(found))


def invoke_json_command(
    command: click.Command, cluster: TemporaryCluster, *words: str
) -> tuple[int, Any]:
    """Run one of our own commands as an operator would: its exit code, and its JSON."""
    where = ["--cluster", str(cluster.state.path), "--key", cluster.settings.signing_key]
    with redirect_stdout(io.StringIO()) as text:
        code = command.main([*words, *where, "--json"], standalone_mode=False)
    return code or 0, json.loads(text.getvalue())


def check_order_change(cluster: TemporaryCluster) -> Finding:
    """Change the order of the two passive nodes."""
    first, *others = [node.name for node in cluster.endpoints.nodes]
    began = time.monotonic()
    code, answer = invoke_json_command(order_command, cluster, first, *reversed(others))
    seconds = time.monotonic() - began
    late = [
        name for name, node in answer["nodes"].items() if not node["reached"] or node["why_not"]
    ]
    came = f"not on {', '.join(late)}" if late else f"on all after {seconds:.0f} s"
    return Finding(came, not (code or late) and seconds <= ORDER_LIMIT_SECONDS, answer)


def parse_node_only_report(answer: dict[str, Any]) -> DrillReport:
    """What a drill found, however long the load balancer let clients wait."""
    moves = [
        DrillMove(**keys_to_attributes(DrillMove, move | {"clients_seconds": None}))
        for move in answer["moves"]
    ]
    fields = {name: value for name, value in answer.items() if name != "is_passed"}
    return DrillReport(**keys_to_attributes(DrillReport, fields | {"moves": moves}))


def compute_balancer_lags(answer: dict[str, Any]) -> list[float]:
    """For how long clients waited in each move though a node was active."""
    moves = answer["moves"]
    return [max((m["clients_seconds"] or 0.0) - m["nodes_seconds"], 0.0) for m in moves]


def describe_drill(answer: dict[str, Any], strangers: set[str]) -> str:
    """What came of a drill, and each reason why that is not as expected."""
    waits = " and ".join(f"{move['clients_seconds'] or 0.0:.1f}" for move in answer["moves"])
    late = " and ".join(f"{seconds:.1f}" for seconds in compute_balancer_lags(answer))
    came = f"clients waited {waits} s; the load balancer followed {late} s late"
    came += "".join(
        f"; {why.removesuffix('.')}" for why in list_anomalies(parse_node_only_report(answer))
    )
    without = max(move["nodes_seconds"] for move in answer["moves"])
    if without > answer["nodes_limit_seconds"]:
        came += f"; no node was active for {without:.1f} s"
    if strangers:
        came += f"; it also led to {', '.join(strangers)}, which was never active"
    if answer["answers_of_two"]:
        came += "; TWO NODES ANSWERED AT ONCE"
    if not answer["is_as_before"]:
        came += "; afterwards it was not as before"
    return came


def run_drill(cluster: TemporaryCluster, *words: str) -> Finding:
    """Run a drill, which has its own limits; and see whether clients get to a passive node.

    Azure waits longer, on purpose, if a probe has gone up and down lately. So only the first move
    of the first drill shows how soon its load balancer follows.
    """
    ask = partial(fetch_responding_node, cluster.endpoints.load_balancer)
    with (
        tempfile.TemporaryDirectory() as folder,
        poll_in_background(ask, interval_seconds=0.2) as answers,
    ):
        page = Path(folder) / "drill.html"
        _, answer = invoke_json_command(drill_command, cluster, "--page", str(page), *words)
    active = {name for move in answer["moves"] for name, _ in move["holders"]}
    strangers = {node.name for node in cluster.endpoints.nodes} & {*answers} - active
    follows = bool(words) or compute_balancer_lags(answer)[0] <= BALANCER_LAG_LIMIT_SECONDS
    is_expected = parse_node_only_report(answer).has_passed and follows and not strangers
    raw = answer | {"behind_load_balancer": Counter(answers)}
    return Finding(describe_drill(answer, strangers), is_expected, raw)


def check_switchover(cluster: TemporaryCluster) -> Finding:
    """Move the role and back, while a client keeps its connection."""
    with poll_on_persistent_connection(
        cluster.endpoints.load_balancer
    ) as cluster.persistent_responders:
        return run_drill(cluster)


def check_persistent_connection(cluster: TemporaryCluster) -> Finding:
    """Look who answered that client."""
    answers = Counter(cluster.persistent_responders)
    came = ", ".join(f"{name}: {count} times" for name, count in answers.items()) or "nobody"
    return Finding(
        came, [*answers] == [fetch_cluster_view(cluster.endpoints).active], dict(answers)
    )


def check_crash_failover(cluster: TemporaryCluster) -> Finding:
    """Cut the active node's power."""
    return run_drill(cluster, "--crash")


def check_tag_change(cluster: TemporaryCluster) -> Finding:
    """Give everything one more tag."""
    before = fetch_cluster_view(cluster.endpoints)
    cluster.settings = replace(cluster.settings, tags=(*cluster.settings.tags, EXTRA_TAG))
    cluster.reconcile()
    after = fetch_cluster_view(cluster.endpoints)
    terms = [next((n.term for n in v.nodes if n.node == v.active), None) for v in (before, after)]
    is_same = before.active == after.active is not None and terms[0] == terms[1]
    silent = [node.node for node in after.nodes if not node.is_reachable]
    came = "they run on" if is_same and not silent else f"silent: {silent}; {after.summary}"
    return Finding(came, is_same and not silent, to_json(after))


def check_restart_handover(cluster: TemporaryCluster) -> Finding:
    """Restart the active machine, and see whether another node is active before it stops."""
    view = fetch_cluster_view(cluster.endpoints)
    name = view.active
    if name is None:
        return Finding("nobody was active before", is_expected=False, raw=to_json(view))
    restart = cluster.begin_vm_restart(name)
    began, lost = time.monotonic(), 0
    for view in poll_cluster_views(cluster.endpoints, HANDOVER_LIMIT_SECONDS):
        if view.active not in (None, name):
            break
        lost += not get_node_view(view, name).is_reachable
    seconds, is_moved = time.monotonic() - began, view.active not in (None, name)
    restart.wait(960)  # Azure restarts a machine that says nothing after 15 minutes
    back = wait_until_served(cluster, name)
    came = f"{view.active} after {seconds:.0f} s" if is_moved else f"nobody within {seconds:.0f} s"
    came += f"; {name} had stopped before" if lost > 1 else ""
    return Finding(
        came, is_moved and lost <= 1 and get_node_view(back, name).is_reachable, to_json(view)
    )


def check_vm_replacement(cluster: TemporaryCluster) -> Finding:
    """Delete a passive machine, and have `azure up` make it again."""
    before = cluster.endpoints.nodes
    active = fetch_cluster_view(cluster.endpoints).active
    name = next(node.name for node in reversed(before) if node.name != active)
    began = time.monotonic()
    cluster.delete_vm(name)
    gone = time.monotonic()
    cluster.reconcile()
    view = wait_until_served(cluster, name)
    back, is_same = time.monotonic(), cluster.endpoints.nodes == before
    came = f"gone after {gone - began:.0f} s, "
    came += (
        f"back {back - gone:.0f} s later"
        if get_node_view(view, name).is_reachable
        else "never back"
    )
    came += "" if is_same else ", with another address"
    in_time = (
        gone - began <= VM_DELETION_LIMIT_SECONDS
        and back - gone <= node_checks.SERVING_LIMIT_SECONDS
    )
    is_expected = in_time and is_same and get_node_view(view, name).is_reachable
    return Finding(came, is_expected, to_json(view))


def wait_until_served(cluster: TemporaryCluster, name: str) -> ClusterView:
    """The cluster once that node takes part and clients are served, or when time is up."""
    for view in poll_cluster_views(cluster.endpoints, node_checks.SERVING_LIMIT_SECONDS):
        if view.verdict == "served" and get_node_view(view, name).is_reachable:
            break
    return view


def get_node_view(view: ClusterView, name: str) -> NodeView:
    """One node of a view."""
    return next(node for node in view.nodes if node.node == name)
