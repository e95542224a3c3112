"""Notice lost nodes and failed installations while `start` waits, and print them at once.

Each wait decides for itself how long it tolerates them.
"""

import time
from collections.abc import Callable, Collection, Iterable

from deploy.operations.change.rollout_progress import ProgressLog
from deploy.status.reading.node_view import NodeView

LOSS_SECONDS = 5
"""A busy node may miss a request, so a node counts as lost only after this long."""
LOST_DATA_ADVICE = (
    "Clients are not served until the node is back. To give another node the data instead, press"
    " Ctrl-C, and run `active-passive stop` and then `active-passive start`."
)


def describe_loss(node: NodeView) -> str:
    """Return the rest of a sentence whose subject is a node without a fresh status."""
    return f"is down or does not report ({node.reason.rstrip('.')})"


class NodeWatch:
    """Follows the nodes through all waits of one `start`, and prints each problem once."""

    def __init__(self, echo: Callable[[str], None], lost_nodes: Collection[str]) -> None:
        self.progress = ProgressLog(echo)
        self.lost_nodes = set(lost_nodes)
        self.missing_since: dict[str, float] = {}
        self.known_failures: set[tuple[str, str | None]] = set()

    def observe(self, nodes: Iterable[NodeView], data_node: str = "") -> None:
        """Print which nodes have been lost, are back, or have failed to install the service."""
        for node in nodes:
            if node.has_fresh_status:
                self.observe_reporting_node(node)
            else:
                self.observe_missing_node(node, has_data=node.node == data_node)

    def observe_reporting_node(self, node: NodeView) -> None:
        """Print that a lost node is back, and that a node's installation has failed."""
        name = node.node
        if name in self.lost_nodes and name in self.missing_since:
            self.progress.report(name, "the node reports again")
        self.lost_nodes.discard(name)
        self.missing_since.pop(name, None)
        problem = node.installation_problem
        if node.has_setup_failed and (name, problem) not in self.known_failures:
            self.known_failures.add((name, problem))
            self.progress.report(name, f"the node's last installation has failed: {problem}")

    def observe_missing_node(self, node: NodeView, *, has_data: bool) -> None:
        """Print that a node is lost, once it has not reported for some seconds."""
        name = node.node
        missing_since = self.missing_since.setdefault(name, time.monotonic())
        if name in self.lost_nodes or time.monotonic() - missing_since < LOSS_SECONDS:
            return
        self.lost_nodes.add(name)
        message = f"the node {describe_loss(node)}"
        if has_data:
            message = f"{message}. {LOST_DATA_ADVICE}"
        self.progress.report(name, message)
