"""Collect where the confined units of a version cannot write, for `publish` and `lab up`."""

from collections.abc import Iterable, Iterator

from deploy.status.reading.node_view import NodeView


def list_write_problems(nodes: Iterable[NodeView], version: str | None) -> Iterator[str]:
    """Yield what the nodes report about a version, which they may not have served with yet."""
    for node in nodes:
        if not version or not node.confinement:
            continue
        version_hash = node.confinement.version_hash
        if version.endswith(version_hash) and (version_hash or node.application in (None, version)):
            yield from node.confinement.notes
            yield from (str(each) for each in node.warnings if each.code == "write_failed")
