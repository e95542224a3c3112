"""Find out which requests the agents up to 0.5.0 in a cluster would reject or ignore."""

from collections.abc import Iterator

from agent.config.timing import BASE_TIMING_SETTINGS
from deploy.release.edit import APPLICATION_SETTINGS
from deploy.status.agent_versions import find_nodes_with_older_agent
from deploy.status.cluster_view import ClusterView

MIN_VERSION_FOR_TIMING = (0, 4)
MIN_VERSION_FOR_PATCHING = (0, 4)
MIN_VERSION_FOR_APPLICATION = (0, 6)


def list_unsupported_settings(view: ClusterView) -> tuple[str, ...]:
    """Return the names of the settings that the oldest running agent would reject or ignore."""
    names: list[str] = []
    if find_nodes_with_older_agent(view, MIN_VERSION_FOR_TIMING):
        names.extend(BASE_TIMING_SETTINGS)
    if find_nodes_with_older_agent(view, MIN_VERSION_FOR_APPLICATION):
        names.extend(APPLICATION_SETTINGS)
    return tuple(names)


def describe_nodes_without_patching(view: ClusterView) -> Iterator[str]:
    """Yield a message for each node whose agent ignores a request for system updates."""
    for name in find_nodes_with_older_agent(view, MIN_VERSION_FOR_PATCHING):
        yield (
            f"{name} will not install updates because its agent is too old. Run `publish` to update"
            " the agent."
        )
