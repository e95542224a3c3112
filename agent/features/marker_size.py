"""Warns if this node's markers (heartbeats) are too small for what they should tell the peers."""

from collections.abc import Iterator

from agent.features.periodic_check import PeriodicCheck
from agent.protocol.marker import SHORTENED_MARKER_KEY, read_page
from agent.util.node_warning import NodeWarning


class MarkerSizeFeature(PeriodicCheck):
    """Looks for the key that `format_marker` adds to a marker that it had to shorten."""

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning if one of this node's markers is shortened."""
        folder = self.paths.document_root
        pages = [read_page(folder / f"{name}.html") for name in self.node.context.peers]
        if not any(f'"{SHORTENED_MARKER_KEY}": true' in page for page in pages):
            return
        remedy = "reduce the number of units and timers in the service"
        if len(self.node.context.keys) > 1:
            remedy = "start all nodes, so that they can retire the old cluster keys"
        yield NodeWarning(
            "heartbeat_shortened",
            "the node's heartbeat is too small to list all units and timers, so other nodes may"
            " overlook a missing unit or a missed job",
            remedy,
        )
