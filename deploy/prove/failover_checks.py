"""Checks what clients and nodes observe during failovers, and when VMs are changed or restarted."""

import io
import json
import time
from collections import Counter
from contextlib import redirect_stdout, suppress
from dataclasses import replace
from typing import Any

import click

from agent.util.json_codec import to_json
from deploy.cli.roles import order_command
from deploy.prove import node_checks
from deploy.prove.drills import is_faster_than_lease_expiry, judge_drill, observe_drill
from deploy.prove.node_checks import fetch_boot_ids, get_active_term, require_ready_cluster
from deploy.prove.observers import fetch_responding_node, poll_on_persistent_connection
from deploy.prove.report import CheckSkippedError, Finding
from deploy.prove.temporary_cluster import TemporaryCluster
from deploy.status.judging.cluster_view import ClusterView, fetch_cluster_view, poll_cluster_views
from deploy.status.reading.node_view import NodeView
from deploy.status.reading.reason_codes import collect_reason_codes

BALANCER_REQUEST_COUNT = 100
MIN_ACTIVE_RESPONSES = 95
ORDER_LIMIT_SECONDS = 100
HANDOVER_LIMIT_SECONDS = 120
VM_DELETION_LIMIT_SECONDS = 360
EXTRA_TAG = "proved=yes"


def check_balancer_routing(cluster: TemporaryCluster) -> Finding:
    """Check that the load balancer sends new connections to the active node and to no other."""
    active, _ = require_ready_cluster(cluster)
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


def invoke_json_command(command: click.Command, cluster: TemporaryCluster, *args: str) -> Any:
    """Run a subcommand on the test cluster with `--json`, and return its output."""
    cluster_args = ["--cluster", str(cluster.state.path), "--key", cluster.settings.signing_key]
    # `command.main` would turn Ctrl-C into an ordinary exception.
    with (
        redirect_stdout(io.StringIO()) as stdout,
        suppress(click.exceptions.Exit),
        command.make_context(command.name, [*args, *cluster_args, "--json"]) as context,
    ):
        command.invoke(context)
    return json.loads(stdout.getvalue())


def check_order_change(cluster: TemporaryCluster) -> Finding:
    """Swap the two least preferred nodes, and check that all nodes get the new order in time."""
    first, *others = [node.name for node in cluster.endpoints.nodes]
    started_at = time.monotonic()
    output = invoke_json_command(order_command, cluster, first, *reversed(others))
    seconds = time.monotonic() - started_at
    if not output["changes"]:
        raise CheckSkippedError("the nodes already had this order")
    lagging_nodes = [
        name for name, node in output["nodes"].items() if not node["reached"] or node["why_not"]
    ]
    observed = (
        f"not applied on {', '.join(lagging_nodes)}"
        if lagging_nodes
        else f"applied on all nodes after {seconds:.0f} s"
    )
    is_expected = output["done"] and not lagging_nodes and seconds <= ORDER_LIMIT_SECONDS
    return Finding(observed, is_expected, output)


def check_switchover(cluster: TemporaryCluster) -> Finding:
    """Check a switchover and the switch back, recording who answers on one open connection."""
    cluster.switchover_origin = ""
    active, _ = require_ready_cluster(cluster, served=True)
    with poll_on_persistent_connection(cluster.endpoints.load_balancer) as responders:
        drill = observe_drill(cluster, crash=False)
    cluster.persistent_responders = responders
    if drill.responders[drill.successor]:
        cluster.switchover_origin = active
    return judge_drill(drill, cluster.settings, is_probe_steady=True)


def check_persistent_connection(cluster: TemporaryCluster) -> Finding:
    """Check that the connection held open during the switchover stayed with the original node."""
    if not cluster.switchover_origin:
        raise CheckSkippedError("no switchover moved new connections to another node")
    responders = Counter(cluster.persistent_responders)
    observed = ", ".join(f"{name}: {count} times" for name, count in responders.items())
    is_expected = list(responders) == [cluster.switchover_origin]
    return Finding(observed or "no node responded", is_expected, dict(responders))


def check_crash_failover(cluster: TemporaryCluster) -> Finding:
    """Power off the active VM, and check that clients reach another node in time."""
    cluster.crash_successor = ""
    active, _ = require_ready_cluster(cluster, served=True)
    cluster.flushed_value = node_checks.fetch_disk_values(cluster, active).get("flushed", "")
    drill = observe_drill(cluster, crash=True)
    finding = judge_drill(drill, cluster.settings, is_probe_steady=False)
    if not is_faster_than_lease_expiry(drill.report.moves[0], cluster.settings):
        cluster.crash_successor = drill.successor
    elif finding.is_expected:
        raise CheckSkippedError(f"{active} had time to hand over, so it did not just lose power")
    return finding


def check_tag_change(cluster: TemporaryCluster) -> Finding:
    """Add a tag with `azure up`, and check that no node goes down and no failover happens."""
    active, before = require_ready_cluster(cluster)
    boots_before = fetch_boot_ids(cluster)
    tags_before = fetch_network_tags(cluster)
    cluster.settings = replace(cluster.settings, tags=(*cluster.settings.tags, EXTRA_TAG))
    cluster.reconcile()
    after = fetch_cluster_view(cluster.endpoints)
    raw = to_json(after)
    if silent := [node.node for node in after.nodes if not node.has_fresh_status]:
        observed = f"no current status from {', '.join(silent)}. {after.summary}"
        return Finding(observed, is_expected=False, raw=raw)
    if after.active != active or get_active_term(after) != get_active_term(before):
        observed = f"the active node did not stay active. {after.summary}"
        return Finding(observed, is_expected=False, raw=raw)
    boots = fetch_boot_ids(cluster)
    if restarted := [name for name in boots if boots[name] != boots_before[name]]:
        return Finding(f"{', '.join(restarted)} restarted", is_expected=False, raw=raw)
    tags = fetch_network_tags(cluster)
    if unchanged := [name for name in tags if tags[name] == tags_before.get(name)]:
        raise CheckSkippedError(f"the tags of {', '.join(unchanged)} did not change")
    return Finding("the VMs kept running, without a failover", is_expected=True, raw=raw)


def fetch_network_tags(cluster: TemporaryCluster) -> dict[str, Any]:
    """Return the tags of the VMs' network interfaces and of the load balancer, by name.

    `azure up` leaves the tags of an existing VM alone.
    """
    cloud = cluster.cloud
    with cloud.translate_errors("Azure"):
        bodies = cloud.list_resources("network interface") | cloud.list_resources("load balancer")
    return {name: body.get("tags") for name, body in bodies.items()}


def check_restart_handover(cluster: TemporaryCluster) -> Finding:
    """Restart the active VM, and check that Azure's announcement lets it hand over in time."""
    old_active, _ = require_ready_cluster(cluster)
    old_boot = fetch_boot_ids(cluster)[old_active]
    restart = cluster.begin_vm_restart(old_active)
    finding = observe_handover(cluster, old_active)
    cluster.wait_for_vm_restart(old_active, restart)
    if not get_node_view(wait_until_served(cluster, old_active), old_active).has_fresh_status:
        observed = f"{finding.observed}; {old_active} did not come back"
        return Finding(observed, is_expected=False, raw=finding.raw)
    if finding.is_expected and fetch_boot_ids(cluster, old_boot)[old_active] == old_boot:
        raise CheckSkippedError(f"{finding.observed}, but {old_active} was not restarted")
    return finding


def observe_handover(cluster: TemporaryCluster, old_active: str) -> Finding:
    """Check that the active node learns of a scheduled event, and runs until another is active."""
    started_at = time.monotonic()
    missed_polls = 0
    is_announced = False
    for view in poll_cluster_views(cluster.endpoints, HANDOVER_LIMIT_SECONDS):
        node = get_node_view(view, old_active)
        is_announced |= "azure_event" in collect_reason_codes(node.get_reason_fields("reason"))
        if not node.has_fresh_status:
            missed_polls += 1
        has_moved = view.active not in (None, old_active)
        has_stopped_early = missed_polls > 1  # A single request may get lost.
        if has_moved and (node.role == "passive" or has_stopped_early):
            break
    seconds = time.monotonic() - started_at
    observed = (
        f"{view.active} took over after {seconds:.0f} s"
        if has_moved
        else f"no node took over within {seconds:.0f} s"
    )
    if not is_announced:
        observed += f"; {old_active} reported no announcement by Azure"
    if has_stopped_early:
        observed += f"; {old_active} stopped before the handover"
    return Finding(observed, has_moved and is_announced and not has_stopped_early, to_json(view))


def check_vm_replacement(cluster: TemporaryCluster) -> Finding:
    """Delete a passive VM, and check that `azure up` soon recreates it with the same addresses."""
    nodes_before = cluster.endpoints.nodes
    active, _ = require_ready_cluster(cluster)
    name = next(node.name for node in reversed(nodes_before) if node.name != active)
    old_boot = fetch_boot_ids(cluster)[name]
    started_at = time.monotonic()
    cluster.delete_vm(name)
    deleted_at = time.monotonic()
    cluster.reconcile()
    view = wait_until_served(cluster, name)
    recovery_seconds = time.monotonic() - deleted_at
    deletion_seconds = deleted_at - started_at
    has_same_addresses = cluster.endpoints.nodes == nodes_before
    is_back = get_node_view(view, name).has_fresh_status
    if is_back:
        wait_until_installed(cluster, name)
        if fetch_boot_ids(cluster, old_boot)[name] == old_boot:
            raise CheckSkippedError(f"{name} kept running, so it was not replaced")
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
    """Wait until clients are served and the named node's agent runs, and return the cluster status.

    On timeout, return the last status that was fetched.
    """
    for view in poll_cluster_views(cluster.endpoints, node_checks.SERVING_LIMIT_SECONDS):
        if view.verdict == "served" and get_node_view(view, name).has_fresh_status:
            break
    return view


def wait_until_installed(cluster: TemporaryCluster, name: str) -> None:
    """Give a new node, whose agent already runs, time to install the test service."""
    for view in poll_cluster_views(cluster.endpoints, node_checks.SERVING_LIMIT_SECONDS):
        if node_checks.is_ready(get_node_view(view, name)):
            return


def get_node_view(view: ClusterView, name: str) -> NodeView:
    """Return the named node's status from the status of the whole cluster."""
    return next(node for node in view.nodes if node.node == name)
