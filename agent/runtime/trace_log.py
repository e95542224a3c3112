"""Log the state of each peer and the result of a run."""

import logging

from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.rules.observation import CycleView
from agent.runtime.executor import EffectExecutor


def list_reachable_nodes(outcome: CycleResult) -> list[str]:
    """The node itself and those that it sees both ways, in order of preference."""
    seen = {outcome.context.node_name, *outcome.view.markers}
    return [name for name in outcome.context.order if name in seen]


def log_peer_connectivity(
    machine: EffectExecutor, seen: CycleView, name: str, address: str
) -> None:
    """Log what a peer answered in this look."""
    me, page = machine.context.node_name, machine.paths.document_root / f"{name}.html"
    node = f"Node Name: {name} with public IP: {address}"
    logging.info("%s is remote, perform connectivity test", node)
    if name not in seen.responding_peers:
        why = machine.peer_client.last_errors.get(name, "not asked in this look")
        logging.warning("HTTP Connectivity failed to %s: %s", address, why)
        logging.info("Not able to reach %s, making sure %s does not exist", name, page)
        return
    logging.info("HTTP Connectivity is successful to %s", address)
    known = f"creating {page} to let remote know connection from local to remote works"
    logging.info("Able to reach %s, %s", name, known)
    logging.info("Now check if remote can see local by lookup %s.html on %s", name, me)
    if name in seen.markers:
        logging.info("Confirmed %s can see %s", address, me)
        added = "can see each other, add remote public IP to reachable list"
        logging.info("Both %s and %s %s", me, name, added)
    else:
        why = seen.marker_errors.get(name) or "it has heard nothing new of this node yet"
        logging.warning("Not confirmed that %s can see %s: %s", address, me, why)


def format_role_verdict(me: str, outcome: CycleResult) -> str:
    """The outcome in the log's original words."""
    if outcome.state.role == RolePhase.SERVING:
        return f"Node {me} reachability reach quorum and is preferred, set as active"
    reach = "reach quorum but not preferred" if outcome.view.had_quorum else "does not reach quorum"
    return f"Node {me} reachability {reach}, set as passive"


def log_cycle_trace(machine: EffectExecutor, outcome: CycleResult) -> None:
    """Log a look, in the lines that operators know from the original design."""
    members, addresses, needed = machine.context, machine.addresses, machine.context.majority
    for name, address in addresses.items():
        if name == members.node_name:
            logging.info("Node Name: %s with public IP: %s is local, skip", name, address)
        else:
            log_peer_connectivity(machine, outcome.view, name, address)
    reachable = list_reachable_nodes(outcome)
    reached = [addresses[name] for name in reachable]
    logging.info("All reachable nodes (including local node): %s", reached)
    count = len(reachable)
    enough = "more than or equal to" if count >= needed else "less than"
    logging.info("Total reachable nodes %d is %s majority nodes %d", count, enough, needed)
    ordered = [(name, dict(machine.nodes[name])) for name in reachable]
    logging.info("Filtered reachable ordered nodes %s", ordered)
    logging.info("%s", format_role_verdict(members.node_name, outcome))
    logging.info("%s", outcome.reason)
    if not outcome.state.has_role and not machine.paths.probe.exists():
        logging.info("probe.html already does not exist")
