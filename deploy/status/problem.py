"""Define the record in which `status` collects each problem of a cluster."""

from enum import IntEnum
from typing import NamedTuple

NODE_NAMES_PLACEHOLDER = "\0"  # No text from a node contains a control character.
"""Stands for the affected nodes in a message, so that equal reports of several nodes can merge."""


class Priority(IntEnum):
    """The order in which problems are shown, which puts a cause before its consequences."""

    CLUSTER_FAULT = 0  # No failover helps.
    LOST_CONTACT = 1  # A node does not report, or cannot reach another.
    POSSIBLE_CAUSE = 2  # This warning may explain a node's fault.
    NODE_FAULT = 3  # A node does not serve, or avoids the active role.
    WARNING = 4
    NOTE = 5  # The operator has asked for this, or it ends by itself.


class Problem(NamedTuple):
    """Something that the operator should know. The texts have no final period."""

    priority: Priority
    message: str
    remedy: str = ""  # Commands stand in backticks.
    nodes: tuple[str, ...] = ()

    @property
    def can_cause_outage(self) -> bool:
        """Whether this is more serious than a warning."""
        return self.priority < Priority.WARNING


def build_node_problem(priority: Priority, node_name: str, message: str, remedy: str) -> Problem:
    """Return a problem whose message begins with "on node1", once the names are filled in."""
    return Problem(priority, f"on {NODE_NAMES_PLACEHOLDER}, {message}", remedy, (node_name,))
