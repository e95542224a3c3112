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
    PROGRESS = 5  # This ends by itself.
    NOTE = 6  # The operator has asked for this.
    PAST = 7  # The event is over.


class Problem(NamedTuple):
    """Something that the operator should know. The texts have no final period.

    The message is capitalized already, because it may begin with a name.
    """

    priority: Priority
    message: str
    remedy: str = ""  # Commands stand in backticks.
    nodes: tuple[str, ...] = ()
    is_verbatim: bool = False  # The texts say themselves on which node to type their commands.
    brief: str = ""  # This one line replaces both texts, except with `--verbose`.
    is_disruptive: bool = False  # The remedy takes a node out of service, or may break it.
    repair_node: str = ""  # If this is set, the commands are for this one of the nodes only.
    details: tuple[str, ...] = ()  # These lines precede the remedy. An indented one is not wrapped.

    @property
    def can_cause_outage(self) -> bool:
        """Whether this is more serious than a warning."""
        return self.priority < Priority.WARNING
