"""Checks what clients and nodes observe during failovers, and when VMs are changed or restarted."""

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

BALANCER_REQUEST_COUNT = 100
MIN_ACTIVE_RESPONSES = 95
ORDER_LIMIT_SECONDS = 100
HANDOVER_LIMIT_SECONDS = 120
VM_DELETION_LIMIT_SECONDS = 360
VM_RESTART_TIMEOUT_SECONDS = 960  # Azure waits 15 minutes for a VM to acknowledge a restart.
EXTRA_TAG = "proved=yes"


def check_balancer_routing(cluster: TemporaryCluster) -> Finding:
    """Check that the load balancer sends new connections to the active node and to no other."""
    active = fetch_cluster_view(cluster.endpoints).active or "nobody"
    responders = Counter(
        fetch_responding_node(cluster.endpoints.load_balancer)
        for _ in range(BALANCER_REQUEST_COUNT)
    )
    counts = ", ".join(f"{name}: {count} times" for name, count in responders.most_common())
    passive_nodes = {node.name for node in cluster.endpoints.nodes} - {active}
    is_expected = (
        passive_nodes.isdisjoint(responders) and responders[active] >= MIN_ACTIVE_RESPONSES
    )
    return Finding(f"{counts}; {active} is active", is_expected, dict(responders))


def invoke_json_command(
    command: click.Command, cluster: TemporaryCluster, *args: str
) -> tuple[int, Any]:
    """Run a subcommand on the test cluster with `--json`, and return its exit code and output."""
    cluster_args = ["--cluster", str(cluster.state.path), "--key", cluster.settings.signing_key]
    with redirect_stdout(io.StringIO()) as stdout:
        exit_code = command.main([*args, *cluster_args, "--json"], standalone_mode=False)
    return exit_code or 0, json.loads(stdout.getvalue())


def check_order_change(cluster: TemporaryCluster) -> Finding:
    """Swap the two least preferred nodes, and check that all nodes get the new order in time."""
    first, *others = [node.name for node in cluster.endpoints.nodes]
    started_at = time.monotonic()
    exit_code, output = invoke_json_command(order_command, cluster, first, *reversed(others))
    seconds = time.monotonic() - started_at
    lagging_nodes = [
        name for name, node in output["nodes"].items() if not node["reached"] or node["why_not"]
    ]
    observed = (
        f"not applied on {', '.join(lagging_nodes)}"
        if lagging_nodes
        else f"applied on all nodes after {seconds:.0f} s"
    )
    is_expected = exit_code == 0 and not lagging_nodes and seconds <= ORDER_LIMIT_SECONDS
    return Finding(observed, is_expected, output)


def parse_node_only_report(drill_json: dict[str, Any]) -> DrillReport:
    """Parse `drill --json` output without client downtime, so that only the nodes are judged."""
    moves = [
        DrillMove(**keys_to_attributes(DrillMove, move | {"clients_seconds": None}))
        for move in drill_json["moves"]
    ]
    extra_keys = ("is_passed", "behind_load_balancer")
    fields = {name: value for name, value in drill_json.items() if name not in extra_keys}
    return DrillReport(**keys_to_attributes(DrillReport, fields | {"moves": moves}))


def compute_balancer_lags(drill_json: dict[str, Any]) -> list[float]:
    """Return how many seconds the load balancer lagged behind each failover of a drill."""
    lags = []
    for move in drill_json["moves"]:
        client_downtime = move["clients_seconds"] or 0.0
        lags.append(max(client_downtime - move["nodes_seconds"], 0.0))
    return lags


def describe_drill(drill_json: dict[str, Any], passive_responders: set[str]) -> str:
    """Summarize a failover drill in one line: the clients' downtime, then anything unexpected."""
    moves = drill_json["moves"]
    waits = " and ".join(f"{move['clients_seconds'] or 0.0:.1f}" for move in moves)
    lags = " and ".join(f"{seconds:.1f}" for seconds in compute_balancer_lags(drill_json))
    parts = [f"the outages lasted {waits} s", f"the load balancer lagged by {lags} s"]
    anomalies = list_anomalies(parse_node_only_report(drill_json))
    parts.extend(anomaly.removesuffix(".") for anomaly in anomalies)
    longest_gap = max(move["nodes_seconds"] for move in moves)
    if longest_gap > drill_json["nodes_limit_seconds"]:
        parts.append(f"no node was active for {longest_gap:.1f} s")
    if passive_responders:
        parts.append(
            f"the load balancer also sent clients to {', '.join(passive_responders)}, which"
            " was never active"
        )
    if drill_json["answers_of_two"]:
        parts.append("TWO NODES WERE ACTIVE AT THE SAME TIME")
    if not drill_json["is_as_before"]:
        parts.append("the cluster was not restored to its original state")
    return "; ".join(parts)


def run_drill(cluster: TemporaryCluster, *drill_args: str) -> Finding:
    """Run a failover drill, and check that it passes and that no client reaches a passive node.

    Azure deliberately reacts more slowly to a probe that has flapped recently. The load balancer's
    lag is therefore judged only on the first failover of the first drill, which has no arguments.
    """
    poll = partial(fetch_responding_node, cluster.endpoints.load_balancer)
    with (
        tempfile.TemporaryDirectory() as directory,
        poll_in_background(poll, interval_seconds=0.2) as responders,
    ):
        page = Path(directory) / "drill.html"
        _, drill_json = invoke_json_command(
            drill_command, cluster, "--page", str(page), *drill_args
        )
    ever_active = {name for move in drill_json["moves"] for name, _ in move["holders"]}
    never_active = {node.name for node in cluster.endpoints.nodes} - ever_active
    passive_responders = never_active.intersection(responders)
    is_lag_acceptable = True
    if not drill_args:
        lag_seconds = compute_balancer_lags(drill_json)[0]
        is_lag_acceptable = lag_seconds <= node_checks.BALANCER_LAG_LIMIT_SECONDS
    has_passed = parse_node_only_report(drill_json).has_passed
    is_expected = has_passed and is_lag_acceptable and not passive_responders
    raw = drill_json | {"behind_load_balancer": Counter(responders)}
    return Finding(describe_drill(drill_json, passive_responders), is_expected, raw)


def check_switchover(cluster: TemporaryCluster) -> Finding:
    """Check a switchover and the switch back, recording who answers on one open connection."""
    with poll_on_persistent_connection(cluster.endpoints.load_balancer) as responders:
        cluster.persistent_responders = responders
        return run_drill(cluster)


def check_persistent_connection(cluster: TemporaryCluster) -> Finding:
    """Check that the connection held open during the switchover stayed with the original node."""
    responders = Counter(cluster.persistent_responders)
    observed = ", ".join(f"{name}: {count} times" for name, count in responders.items())
    # The drill ends by making the original node active again.
    active = fetch_cluster_view(cluster.endpoints).active
    return Finding(observed or "no node responded", list(responders) == [active], dict(responders))


def check_crash_failover(cluster: TemporaryCluster) -> Finding:
    """Power off the active VM, and check that another node takes over in time."""
    active = fetch_cluster_view(cluster.endpoints).active
    values = node_checks.fetch_disk_values(cluster, active) if active else {}
    cluster.flushed_value = values.get("flushed", "")
    finding = run_drill(cluster, "--crash")
    successor = parse_node_only_report(finding.raw).moves[0].active_node
    cluster.crash_successor = "" if successor in (active, "nobody") else successor
    return finding


def check_tag_change(cluster: TemporaryCluster) -> Finding:
    """Add a tag with `azure up`, and check that no node goes down and no failover happens."""
    before = fetch_cluster_view(cluster.endpoints)
    cluster.settings = replace(cluster.settings, tags=(*cluster.settings.tags, EXTRA_TAG))
    cluster.reconcile()
    after = fetch_cluster_view(cluster.endpoints)
    is_same_node = after.active is not None and before.active == after.active
    is_same_term = node_checks.get_active_term(before) == node_checks.get_active_term(after)
    unreachable = [node.node for node in after.nodes if not node.is_reachable]
    is_expected = is_same_node and is_same_term and not unreachable
    if is_expected:
        observed = "the VMs kept running, without a failover"
    elif unreachable:
        observed = f"no response from {', '.join(unreachable)}. {after.summary}"
    else:
        observed = f"the active node did not stay active. {after.summary}"
    return Finding(observed, is_expected, to_json(after))


def check_restart_handover(cluster: TemporaryCluster) -> Finding:
    """Restart the active VM, and check that another node takes over before it stops."""
    view = fetch_cluster_view(cluster.endpoints)
    old_active = view.active
    if old_active is None:
        return Finding(
            "no node was active before the restart", is_expected=False, raw=to_json(view)
        )
    restart = cluster.begin_vm_restart(old_active)
    started_at = time.monotonic()
    missed_polls = 0
    for view in poll_cluster_views(cluster.endpoints, HANDOVER_LIMIT_SECONDS):
        if view.active not in (None, old_active):
            break
        if not get_node_view(view, old_active).is_reachable:
            missed_polls += 1
    seconds = time.monotonic() - started_at
    has_moved = view.active not in (None, old_active)
    has_stopped_early = missed_polls > 1
    restart.wait(VM_RESTART_TIMEOUT_SECONDS)
    is_back = get_node_view(wait_until_served(cluster, old_active), old_active).is_reachable
    observed = (
        f"{view.active} took over after {seconds:.0f} s"
        if has_moved
        else f"no node took over within {seconds:.0f} s"
    )
    if has_stopped_early:
        observed += f"; {old_active} stopped before the handover"
    return Finding(observed, has_moved and not has_stopped_early and is_back, to_json(view))


def check_vm_replacement(cluster: TemporaryCluster) -> Finding:
    """Delete a passive VM, and check that `azure up` soon recreates it with the same addresses."""
    nodes_before = cluster.endpoints.nodes
    active = fetch_cluster_view(cluster.endpoints).active
    name = next(node.name for node in reversed(nodes_before) if node.name != active)
    started_at = time.monotonic()
    cluster.delete_vm(name)
    deleted_at = time.monotonic()
    cluster.reconcile()
    view = wait_until_served(cluster, name)
    recovery_seconds = time.monotonic() - deleted_at
    deletion_seconds = deleted_at - started_at
    has_same_addresses = cluster.endpoints.nodes == nodes_before
    is_back = get_node_view(view, name).is_reachable
    observed = f"deleted after {deletion_seconds:.0f} s, "
    observed += (
        f"running again {recovery_seconds:.0f} s later"
        if is_back
        else "but the new VM never responded"
    )
    if not has_same_addresses:
        observed += ", with a different address"
    is_in_time = (
        deletion_seconds <= VM_DELETION_LIMIT_SECONDS
        and recovery_seconds <= node_checks.SERVING_LIMIT_SECONDS
    )
    return Finding(observed, is_in_time and has_same_addresses and is_back, to_json(view))


def wait_until_served(cluster: TemporaryCluster, name: str) -> ClusterView:
    """Wait until clients are served and the named node is reachable, and return the cluster status.

    On timeout, return the last status that was fetched.
    """
    for view in poll_cluster_views(cluster.endpoints, node_checks.SERVING_LIMIT_SECONDS):
        if view.verdict == "served" and get_node_view(view, name).is_reachable:
            break
    return view


def get_node_view(view: ClusterView, name: str) -> NodeView:
    """Return the named node's status from the status of the whole cluster."""
    return next(node for node in view.nodes if node.node == name)
