"""Make up for agents up to 0.15.0, which report their hold but not the record of a stop."""

from collections.abc import Sequence

from agent.config.service_stop import ServiceStop
from deploy.status.node_view import NodeView


def infer_stop(reporting: Sequence[NodeView], held: Sequence[str]) -> ServiceStop:
    """Return the record that the nodes' holds and drains suggest."""
    if not held:
        return ServiceStop()
    undrained = [node.node for node in reporting if not node.drained]
    drained = tuple(name for name in held if name not in undrained)
    # `start` undrains the other nodes as its last step.
    node = undrained[0] if len(undrained) == 1 else ""
    return ServiceStop(node, drained, tuple(held))


def is_advice_on_stopped_units(finding: str) -> bool:
    """Return whether a finding of `loader.py check` takes a hold for a manual stop."""
    return finding.removeprefix("Warning: ").startswith("an operator stopped ")
