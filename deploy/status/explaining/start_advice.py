"""Tell the operator if `start` would not run the published version, and how to choose that one.

Either version may have damaged the data, and only the operator knows which. So `stop`, `status` and
`start` name both, and recommend neither.
"""

from collections.abc import Sequence
from typing import NamedTuple

from agent.config.service_stop import ServiceStop
from agent.protocol.rollout_reason import CANARY_PROBLEM_MESSAGES, CanaryProblem
from agent.service.systemd import DISK_UNIT
from agent.util.node_warning import PUBLISH_COMMAND
from deploy.status.explaining.hints import escape_backticks
from deploy.status.reading.node_view import NodeView

CORRECTION_SECTION = "docs/stop.md#publish-a-correction"
NO_SHARED_DISK = "the data cannot move to another node without a shared disk"


class VersionChoice(NamedTuple):
    """The two versions with which a stop can end."""

    holder: NodeView  # The node that has the data.
    installed: str
    published: str
    obstacle: str  # Why `start` cannot run the published version, or "" if it can.


def find_version_choice(
    holder: NodeView,
    nodes: Sequence[NodeView],
    stop: ServiceStop,
    *,
    installed: str,
    published: str,
) -> VersionChoice | None:
    """Return both versions if `start` would run another one than the published one, or None."""
    if stop.version or not installed or not published or installed == published:
        return None
    if DISK_UNIT not in holder.units:
        return VersionChoice(holder, installed, published, NO_SHARED_DISK)
    canaries = [node for node in nodes if node.node in stop.drained and node.has_fresh_status]
    obstacle = find_canary_obstacle(holder, canaries, published)
    return VersionChoice(holder, installed, published, obstacle)


def find_reported_version_choice(
    nodes: Sequence[NodeView], stop: ServiceStop
) -> VersionChoice | None:
    """Return the choice of versions as far as the nodes' status pages show it, or None."""
    for node in nodes:
        if node.node == stop.node and node.has_fresh_status and node.rollout_message:
            published = node.get_reason_fields("application_due").get("version", "")
            installed = node.application or ""
            return find_version_choice(node, nodes, stop, installed=installed, published=published)
    return None


def find_canary_obstacle(holder: NodeView, canaries: Sequence[NodeView], version: str) -> str:
    """Return why none of the given nodes can run a version during a stop, or "" if one can."""
    if not canaries:
        return "no node that `stop` has drained can be reached to install it"
    needs_installation = all(node.application != version for node in canaries)
    if needs_installation and holder.stop is None:
        return f"{holder.node} does not have the release that records the stop"
    return ""


def describe_published_version(choice: VersionChoice) -> str:
    """Return the sentence that says whether the published version has failed."""
    holder = choice.holder
    reason = holder.get_reason_fields("application_due")
    if not holder.failed_rollout_node or reason.get("version") != choice.published:
        return (
            "The published version has not failed, so its rollout goes on after `start`, unless you"
            f" publish the files of version {escape_backticks(choice.installed)} again."
        )
    failure = holder.rollout_message or ""
    # `stop` drains the canary of a running rollout, which the nodes report as a failure.
    if failure.endswith(CANARY_PROBLEM_MESSAGES[CanaryProblem.DRAINED]):
        return (
            "The published version has not failed, but a drain has cancelled its rollout. It may"
            " already have changed the data."
        )
    return f"The published {escape_backticks(failure).rstrip('.')}."


def describe_version_choice(choice: VersionChoice) -> str:
    """Return the sentences about both versions, in which the nodes' texts offer no command."""
    holder = choice.holder
    installed = escape_backticks(choice.installed)
    published = escape_backticks(choice.published)
    sentences = [
        f"`start` runs version {installed}, which {holder.node} has, and not the published version"
        f" {published}."
    ]
    sentences.append(describe_published_version(choice))
    sentences.append("Either version may be at fault.")
    if choice.obstacle:
        sentences.append(
            f"This cluster cannot start with version {published}, because {choice.obstacle}. See"
            f" {CORRECTION_SECTION}."
        )
    else:
        sentences.append(
            f"Only if you want version {published} instead, publish its files again before `start`,"
            f" with {PUBLISH_COMMAND}"
        )
    return " ".join(sentences)
