"""Read the tags of a resource group that version 0.1.0 has created."""

from collections.abc import Mapping

from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.settings import Settings


def add_missing_group_tags(tags: Mapping[str, str]) -> dict[str, str]:
    """Return the tags with the settings that such a cluster has without recording them."""
    return {
        "look-seconds": str(tags.get("period-seconds")),  # There is one election cycle per period.
        "pause-seconds": str(Settings.pause_seconds),
        "cluster-port": str(HTTP_PORT),
        **tags,
    }
