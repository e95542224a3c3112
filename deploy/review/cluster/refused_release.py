"""Keep a release that the nodes have refused from reaching them below a trusted signature.

After the web site is restored from a backup, a computer that has missed a `keys remove` still
trusts the removed key. Its next release would carry that key, and whatever the key has signed.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from agent.config.release import CONFLICTING_RELEASE_MESSAGE, UNTRUSTED_RELEASE_MESSAGE
from deploy import CommandError
from deploy.cluster.service_warnings import get_balancer_address
from deploy.release.site_releases import SignedRelease
from deploy.state_dir import StateDir
from deploy.status.judging.running_cluster import RunningCluster
from deploy.status.reading.node_view import NodeView
from deploy.util.quoting import quote_argument


class Refusal(NamedTuple):
    """A node's report that the web site's release does not follow from the one that it has."""

    node: NodeView
    refused_generation: int
    held_generation: int
    message: str


def find_refusal(nodes: Sequence[NodeView]) -> Refusal | None:
    """Return the refusal of a release by one of the nodes that are most up to date, or None.

    A node that lags behind may merely have missed a new signing key.
    """
    reports = [(node, node.release) for node in nodes if node.release and node.has_fresh_status]
    newest = max((report.current_generation for _, report in reports), default=0)
    for node, report in reports:
        generation = str(node.get_reason_fields("refused").get("generation", ""))
        # All kinds of refusal have the same code, so only the message tells them apart.
        message = report.refused.partition(": ")[2]
        is_foreign = message.startswith((UNTRUSTED_RELEASE_MESSAGE, CONFLICTING_RELEASE_MESSAGE))
        if is_foreign and generation.isdecimal() and 0 < newest == report.current_generation:
            return Refusal(node, int(generation), newest, message)
    return None


def validate_release_not_refused(cluster: RunningCluster, latest: SignedRelease | None) -> None:
    """Raise `CommandError` if the nodes say that the next release must not build on `latest`."""
    if latest is None or latest.is_displaced:
        return
    refusal = find_refusal(cluster.nodes)
    if refusal is None:
        return
    generation = latest.release.generation
    if latest.etag is None:  # The site has lost its release, and `latest` is this computer's copy.
        is_refused = generation != refusal.held_generation
    else:
        is_refused = generation == refusal.refused_generation
    if is_refused:
        raise CommandError(
            f"Nothing was changed, because {refusal.node.node} has refused release"
            f" {refusal.refused_generation}: {refusal.message}. A release on top of it could bring"
            " back a removed signing key. To go on from the release that the nodes have, run"
            f" `{format_recover_command(refusal.node, StateDir(cluster.folder or Path()))}`. Then"
            " find out who has changed the release web site."
        )


def format_recover_command(node: NodeView, state: StateDir) -> str:
    """Return the `recover` command that reads a cluster from one of its nodes."""
    words = ["active-passive", "recover", node.public_ip]
    if not state.is_on_azure and (address := get_balancer_address(state.read_endpoints_or_empty())):
        words += ["--load-balancer", address]
    return " ".join(map(quote_argument, words))
