"""Find the problems that no node reports itself: silent nodes, broken links and wrong clocks."""

import math
import statistics
from collections.abc import Iterator, Sequence

from agent.util.node_warning import PUBLISH_COMMAND
from deploy.cluster.ports import HTTP_PORT
from deploy.status.explaining.hints import READ_LOGS, WATCH, capitalize, format_name_list
from deploy.status.explaining.latency import describe_high_latency
from deploy.status.explaining.problem import NODE_NAMES_PLACEHOLDER, Priority, Problem
from deploy.status.reading.fetch import CLOCK_SKEW_WARNING_SECONDS, ClusterEndpoints
from deploy.status.reading.node_view import PEER_RESPONDS, NodeView

SYSTEM_DISK_CODES = {"system_disk_full", "system_disk_nearly_full"}
INSTALLATION_NOTE = "a new node takes about three minutes to install"


def find_contact_problems(
    cluster: ClusterEndpoints, nodes: Sequence[NodeView]
) -> Iterator[Problem]:
    """Yield the problems that show in whether, when and how the nodes respond."""
    yield from _find_probe_conflict(nodes)
    if silent_cluster := _explain_silent_cluster(cluster, nodes):
        yield silent_cluster
    else:
        yield from _find_nodes_with_unknown_role(cluster, nodes)
    yield from _find_broken_links(cluster, nodes)
    yield from _find_wrong_clocks(nodes)
    if latency := describe_high_latency(nodes):
        message, remedy = latency
        yield Problem(
            Priority.WARNING, capitalize(message), f"{remedy}. Then run {PUBLISH_COMMAND}"
        )


def _find_probe_conflict(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield a problem if the load balancer would send clients to more than one node."""
    passing = tuple(node.node for node in nodes if node.passes_probe)
    if len(passing) > 1:
        message = f"MORE THAN ONE NODE PASSES THE HEALTH PROBE: {', '.join(passing)}"
        remedy = (
            "make sure that neither your service nor a cache serves /probe.html, and run"
            " `active-passive check`"
        )
        yield Problem(Priority.CLUSTER_FAULT, message, remedy, passing)


def _explain_silent_cluster(cluster: ClusterEndpoints, nodes: Sequence[NodeView]) -> Problem | None:
    """Return one problem for the whole cluster if no node shows any sign of life, or else None."""
    if any(node.responds_to_probe for node in nodes):
        return None
    has_only_private_addresses = all(node.public_ip == node.private_ip for node in nodes)
    if has_only_private_addresses and not cluster.is_lab:
        message = "No node responds, and the nodes can be reached only from inside their network"
        remedy = "run this command there. If you do, check that the VMs and their Apache run"
        return Problem(Priority.LOST_CONTACT, message, remedy)
    # Only a running machine refuses a connection. At a private address, it may be a stranger's.
    if any(node.is_refusing_connections for node in nodes):
        return None
    message = "All nodes are down, or this computer cannot reach any of them"
    remedy = (
        "if the Azure portal shows the VMs as stopped, start them. Otherwise, add this computer's"
        " address to `ssh_from` or `http_from` in cluster.toml, and run `active-passive azure up`"
    )
    if cluster.is_lab:
        remedy = _describe_how_to_start(cluster, [node.node for node in nodes])
    return Problem(Priority.LOST_CONTACT, message, remedy)


def _find_nodes_with_unknown_role(
    cluster: ClusterEndpoints, nodes: Sequence[NodeView]
) -> Iterator[Problem]:
    """Yield a problem for each node without a valid status, and one for all that are down."""
    down = []
    for node in nodes:
        if node.role != "unknown":
            continue
        if node.is_refusing_connections and cluster.is_node_off(node.node):
            # A container that has shut down leaves its network behind, which refuses connections.
            message = f"{node.node} is powered off. In the lab, a reboot also leaves a node off"
            remedy = f"to start it, run `active-passive lab on {node.node}`"
            yield Problem(Priority.LOST_CONTACT, message, remedy, (node.node,))
        elif node.responds_to_probe or node.is_refusing_connections:
            message, remedy = _explain_missing_status(cluster, node)
            yield Problem(Priority.LOST_CONTACT, message, remedy, (node.node,))
        elif any(peer.peer_responses.get(node.node) == PEER_RESPONDS for peer in nodes):
            # The peers may have written their status before the node crashed.
            message = (
                f"This computer gets no response from {NODE_NAMES_PLACEHOLDER}, which the other"
                " nodes reached a moment ago"
            )
            remedy = (
                "either that node has just failed, or the network or a firewall blocks only this"
                f" computer. To see which, {WATCH}"
            )
            yield Problem(Priority.LOST_CONTACT, message, remedy, (node.node,))
        else:
            down.append(node.node)
    if down:
        verb = "is" if len(down) == 1 else "are"
        message = f"{NODE_NAMES_PLACEHOLDER} {verb} down or cut off from the network"
        remedy = _describe_how_to_start(cluster, down)
        yield Problem(Priority.LOST_CONTACT, message, remedy, tuple(down))


def _describe_how_to_start(cluster: ClusterEndpoints, node_names: list[str]) -> str:
    """Return the remedy for nodes that may be powered off."""
    if cluster.is_lab:
        commands = " ".join(f"`active-passive lab on {name}`" for name in node_names)
        return f"if the power is off, run {commands}"
    return f"start or restart {format_name_list(node_names)}, for example in the Azure portal"


def _explain_missing_status(cluster: ClusterEndpoints, node: NodeView) -> tuple[str, str]:
    """Return a message and a remedy for a node that is up, but has no valid and current status."""
    read_logs = READ_LOGS.format(node=node.node)
    run_check = f"run `active-passive check {node.node}`"
    if node.is_refusing_connections:
        unit = "apache2" if cluster.cluster_port == HTTP_PORT else "apache2@bootstrap"
        return (
            f"Connections to {NODE_NAMES_PLACEHOLDER} are refused, so the cluster's Apache is"
            " not running there, or is blocked",
            f"{INSTALLATION_NOTE}. To wait for that or for a reboot, {WATCH}. If Apache was stopped"
            f" instead, run `systemctl start {unit}`. If neither helps, {run_check}",
        )
    if not node.is_stale:
        # The status is unreadable, or contradicts the probe, which changes first when a role moves.
        return (
            f"On {NODE_NAMES_PLACEHOLDER}, {node.reason}",
            f"this is normal for a few seconds after a boot or a move, and {INSTALLATION_NOTE}."
            f" If it lasts, {run_check}",
        )
    # Apache still serves an old status, so the agent has stopped. That status may say why.
    agent = f"The agent on {NODE_NAMES_PLACEHOLDER}"
    for warning in node.warnings:
        if warning.code in SYSTEM_DISK_CODES:
            return f"{agent} has stopped, and last reported that {warning.message}", warning.remedy
    if node.get_reason_fields("unfit").get("code") == "run_failed":
        return f"{agent} cannot run: {node.unfit_reason}", read_logs
    return (
        f"{agent} has stopped or hangs",
        f"if it was stopped, run `systemctl start loader.timer`. Otherwise, {read_logs}",
    )


def _find_broken_links(cluster: ClusterEndpoints, nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield one problem for all pairs of running nodes in which one cannot reach the other."""
    # The peers of a node that has just booted may not have tried to reach it yet.
    running = {
        node.node: node for node in nodes if node.has_fresh_status and not node.vote_holdoff_seconds
    }
    links = {
        tuple(sorted((name, peer)))
        for name, node in running.items()
        for peer in running.keys() & node.unreachable_peers
    }
    if not links:
        return
    pairs = ", and between ".join(" and ".join(link) for link in sorted(links))
    if len(links) == math.comb(len(cluster.nodes), 2):
        pairs = "all nodes"
    remedy = "check the firewalls and routes. To see the errors, run `active-passive check`"
    if cluster.is_lab:
        remedy = "check the firewalls, or restore the lab's network with `active-passive lab heal`"
    yield Problem(Priority.LOST_CONTACT, f"The network is down between {pairs}", remedy)


def _find_wrong_clocks(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield a problem for each node whose clock is far from the median of all nodes."""
    clocks = {node.node: node.clock_seconds for node in nodes if node.clock_seconds}
    for name, clock in clocks.items():
        skew_seconds = clock - statistics.median_low(clocks.values())
        if abs(skew_seconds) > CLOCK_SKEW_WARNING_SECONDS:
            direction = "ahead of" if skew_seconds > 0 else "behind"
            message = (
                f"The clock of {name} is {abs(skew_seconds):.0f} s {direction} the other nodes"
            )
            remedy = "to check its time synchronization, run `timedatectl status`"
            yield Problem(Priority.WARNING, message, remedy, (name,))
