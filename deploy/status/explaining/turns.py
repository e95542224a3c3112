"""Say when a node that does not serve gives up the role, and which node takes no turn."""

import math
from collections.abc import Sequence

from agent.service.systemd import omit_service_check
from deploy.status.explaining.hints import MAKE_ACTIVE
from deploy.status.reading.node_view import NodeView
from deploy.status.reading.reason_codes import collect_reason_codes

ORDINARY_START_SECONDS = 30


def describe_end_of_turn(nodes: Sequence[NodeView]) -> str:
    """Return when the node that does not serve gives up the role, and how to hasten that, or ""."""
    node = next((node for node in nodes if node.step_down_seconds and node.has_fresh_status), None)
    if node is None:
        return ""
    sentences = []
    if "extended_seconds" in node.get_reason_fields("outage").get("cause", {}):
        sentences.append(f"Earlier starts have timed out, so {node.node} gets more time")
    sentences.append(
        f"{node.node} has {node.step_down_seconds:.0f} s left in its turn, but that limit can"
        " change when a unit fails or restarts"
    )
    has_standby = any(_is_sound_standby(peer) for peer in nodes if peer is not node)
    if has_standby and not is_ordinary_start(node):
        sentences.append(
            "Unless the service is recovering or migrating data, you can end it now with"
            f" `active-passive drain {node.node}` `active-passive undrain {node.node}`"
        )
    return ". ".join(sentences)


def is_ordinary_start(node: NodeView) -> bool:
    """Return whether a node is in the first seconds of a start that shows no sign of failure."""
    if not node.is_awaiting_service or node.is_failing_its_turn or not node.step_down_seconds:
        return False
    extended_seconds = node.get_reason_fields("outage").get("cause", {}).get("extended_seconds", "")
    limit_seconds = int(extended_seconds) if extended_seconds.isdecimal() else node.start_seconds
    return (limit_seconds or math.inf) - node.step_down_seconds < ORDINARY_START_SECONDS


def _is_sound_standby(node: NodeView) -> bool:
    """Return whether a passive node would start the service, and knows of no fault of its own."""
    return node.can_take_over and not node.is_held and not _get_forgotten_stop(node)


def _get_forgotten_stop(node: NodeView) -> str:
    """Return the unit whose manual stop keeps a passive node from taking its turn, or ""."""
    cause = node.get_reason_fields("reason").get("cause", {})
    if node.role != "passive" or node.is_held:
        return ""
    # The reason names only the most serious problem, which may be a late start, for example.
    if node.stopped_units and node.can_take_over and node.reason_code == "leaves_role":
        return omit_service_check(node.stopped_units)[0]
    if cause.get("code") != "stopped_by_hand":
        return ""
    unit = str(cause.get("unit", ""))
    return "" if unit in node.stopped_triggers else unit


def find_node_with_forgotten_stop(nodes: Sequence[NodeView]) -> NodeView | None:
    """Return a node that takes no turn because of a manual stop, if a switchover would help."""
    # No switchover moves the role while the service is stopped on the active node.
    is_role_held = any(
        "service_ended" in collect_reason_codes(node.get_reason_fields("reason")) for node in nodes
    )
    if is_role_held:
        return None
    return next(filter(_get_forgotten_stop, nodes), None)


def describe_forgotten_stop(node: NodeView) -> str:
    """Return how to let a node serve that takes no turn because of a manual stop."""
    return (
        f"{node.node} takes no turn, because {_get_forgotten_stop(node)} was stopped there. If your"
        f" work on that node is finished, {MAKE_ACTIVE.format(node=node.node)}"
    )
