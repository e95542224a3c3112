"""Log an election cycle in detail, in the wording that operators know from the original design."""

import logging

from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.rules.observation import CycleView
from agent.runtime.executor import EffectExecutor


def list_reachable_nodes(result: CycleResult) -> list[str]:
    """Return this node and the peers that it has two-way contact with, in order of preference."""
    reachable = {result.context.node_name, *result.view.markers}
    return [name for name in result.context.order if name in reachable]


def log_peer_connectivity(
    executor: EffectExecutor, view: CycleView, name: str, address: str
) -> None:
    """Log whether this node reached a peer in the last cycle, and whether the peer reached it.

    A node shows that it reaches a peer by publishing a marker, the heartbeat page `<peer>.html`.
    This function only logs; the pages were written during the election cycle.
    """
    local_name = executor.context.node_name
    marker_path = executor.paths.document_root / f"{name}.html"
    logging.info(
        "Node Name: %s with public IP: %s is remote, perform connectivity test", name, address
    )
    if name not in view.responding_peers:
        error = executor.peer_client.last_errors.get(
            name, "no request was sent in this election cycle"
        )
        logging.warning("HTTP Connectivity failed to %s: %s", address, error)
        logging.info("Not able to reach %s, making sure %s does not exist", name, marker_path)
        return
    logging.info("HTTP Connectivity is successful to %s", address)
    logging.info(
        "Able to reach %s, creating %s to let remote know connection from local to remote works",
        name,
        marker_path,
    )
    logging.info("Now check if remote can see local by lookup %s.html on %s", name, local_name)
    if name in view.markers:
        logging.info("Confirmed %s can see %s", address, local_name)
        logging.info(
            "Both %s and %s can see each other, add remote public IP to reachable list",
            local_name,
            name,
        )
    else:
        error = view.marker_errors.get(name) or "the peer has not acknowledged a recent heartbeat"
        logging.warning(
            "Could not confirm that the peer %s can reach %s: %s", address, local_name, error
        )


def format_role_verdict(local_name: str, result: CycleResult) -> str:
    """Return the log line that says whether this node has a quorum, and whether it is active.

    The wording is that of the original design, which operators know from their logs.
    """
    if result.state.role == RolePhase.SERVING:
        return f"Node {local_name} reachability reach quorum and is preferred, set as active"
    verdict = (
        "reach quorum but not preferred" if result.view.had_quorum else "does not reach quorum"
    )
    return f"Node {local_name} reachability {verdict}, set as passive"


def log_cycle_trace(executor: EffectExecutor, result: CycleResult) -> None:
    """Log each peer's connectivity, the quorum and the resulting role for one election cycle."""
    context = executor.context
    addresses = executor.node.addresses
    majority = context.majority
    for name, address in addresses.items():
        if name == context.node_name:
            logging.info("Node Name: %s with public IP: %s is local, skip", name, address)
        else:
            log_peer_connectivity(executor, result.view, name, address)
    reachable = list_reachable_nodes(result)
    reachable_addresses = [addresses[name] for name in reachable]
    logging.info("All reachable nodes (including local node): %s", reachable_addresses)
    count = len(reachable)
    comparison = "more than or equal to" if count >= majority else "less than"
    logging.info("Total reachable nodes %d is %s majority nodes %d", count, comparison, majority)
    reachable_entries = [(name, dict(executor.node.nodes[name])) for name in reachable]
    logging.info("Filtered reachable ordered nodes %s", reachable_entries)
    logging.info("%s", format_role_verdict(context.node_name, result))
    logging.info("%s", result.reason)
    if not result.state.has_role and not executor.paths.probe.exists():
        logging.info("probe.html already does not exist")
