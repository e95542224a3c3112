"""Refuse to publish an application that agents up to 0.8.0 would install wrongly."""

from hashlib import sha256

from deploy import CommandError
from deploy.cluster.service import SERVICE_TABLE
from deploy.cluster.settings import Settings
from deploy.release.edit import build_agent
from deploy.status.agent_versions import find_nodes_with_older_agent
from deploy.status.cluster_view import ClusterView
from deploy.util.environment import get_program_command

MIN_AGENT_VERSION = (0, 9)
"""Older agents would run the setup without its secrets, and cannot share a package's directory."""


def validate_agents_support_application(view: ClusterView, settings: Settings) -> None:
    """Raise `CommandError` if a reachable node's agent is too old for secrets or `[service]`."""
    if not settings.secrets and not settings.service:
        return
    older_nodes = find_nodes_with_older_agent(view, MIN_AGENT_VERSION)
    # This checkout's own agent is new enough, whatever its version number is.
    own_build = sha256(build_agent()).hexdigest()[:12]
    names = [
        node.node for node in view.nodes if node.node in older_nodes and node.build != own_build
    ]
    if not names:
        return
    problem = f"the agent on {', '.join(names)} is too old to install"
    remedy = (
        f"Update the agent with `{get_program_command()} publish --cluster {settings.name}`, and"
        " then run this command again."
    )
    if settings.service:
        raise settings.service.config.make_error(f"{problem} [service]. {remedy}", SERVICE_TABLE)
    raise CommandError(f"Nothing was published, because {problem} secrets. {remedy}")
