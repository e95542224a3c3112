"""Refuse a cluster whose agent is older than this command supports.

The release web site shows which agent the nodes were last given, even if none of them answers. Each
node that answers shows which agent it really runs.
"""

from collections.abc import Sequence
from hashlib import sha256

from agent.config.release import MAX_AGENT_BYTES, Release
from deploy import CommandError
from deploy.release.edit import AGENT_FILE_NAME, build_agent
from deploy.release.site_releases import ReleaseSite, get_agent_path, parse_agent_version
from deploy.release.supported_versions import (
    OLDEST_SUPPORTED_VERSION,
    UNCHECKED_NODES_ADVICE,
    UPGRADE_STEP,
)
from deploy.status.explaining.hints import format_name_list
from deploy.status.explaining.old_agents import list_nodes_with_old_agent
from deploy.status.judging.running_cluster import RunningCluster
from deploy.status.reading.node_view import NodeView


def validate_agent_upgrade(cluster: RunningCluster) -> list[str]:
    """Raise `CommandError` if this command's agent would replace an unsupported one.

    Otherwise return a warning about the nodes that could not be checked, if there are any.
    """
    site, release = cluster.site, cluster.release
    if release and release.agent_file.sha256 == sha256(build_agent()).hexdigest():
        return []
    if site:
        validate_published_agent(site, release)
    if not release:
        return []
    validate_running_agents(cluster.nodes)
    checked = {node.node for node in cluster.nodes if node.version}
    unchecked = [name for name in release.nodes if name not in checked]
    if not unchecked:
        return []
    return [
        f"warning: the version of the agent on {format_name_list(unchecked)} could not be checked."
        f" {UNCHECKED_NODES_ADVICE}."
    ]


def validate_published_agent(site: ReleaseSite, release: Release | None) -> None:
    """Raise `CommandError` if the site gives the nodes an unsupported agent."""
    code = read_published_agent(site, release)
    if code is None:
        return
    version = parse_agent_version(code)
    if version < OLDEST_SUPPORTED_VERSION:
        number = f" (version {'.'.join(map(str, version))})" if version else ""
        raise make_refusal(f"the agent on the release web site{number}")


def validate_running_agents(nodes: Sequence[NodeView]) -> None:
    """Raise `CommandError` if a node reports that it runs an unsupported agent."""
    if names := list_nodes_with_old_agent(nodes):
        raise make_refusal(f"the agent on {format_name_list(names)}")


def read_published_agent(site: ReleaseSite, release: Release | None) -> bytes | None:
    """Return the site's agent, or None if it is lost or damaged, which `publish` must repair."""
    if release is None:  # The first versions published an agent without a release.
        file = site.read(f"bootstrap/{AGENT_FILE_NAME}", MAX_AGENT_BYTES)
        return file.data if file else None
    digest = release.agent_file.sha256
    file = site.read(get_agent_path(digest), MAX_AGENT_BYTES)
    return file.data if file and sha256(file.data).hexdigest() == digest else None


def make_refusal(agent: str) -> CommandError:
    """Return the error that names an unsupported agent, and the way to a supported one."""
    return CommandError(f"This command cannot go on, because {agent} is too old. {UPGRADE_STEP}.")
