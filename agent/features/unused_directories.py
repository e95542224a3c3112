"""Warns if the service keeps its data on the node's own disk, and none on the shared disk.

This is what a wrong path in `directories` leads to. Local data alone is no reason for a warning,
because it may be a cache.
"""

import os
from pathlib import Path

from agent.disk.directories_conf import list_shared_directories
from agent.features.periodic_check import PeriodicCheck
from agent.reporting.local_data import prepare_local_data_search
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths

UNUSED_DIRECTORIES_SEARCH_SECONDS = 0.5  # The search begins with the likeliest places.


def is_empty_directory(directory: Path) -> bool:
    """Return whether a directory can be read, and has no entries."""
    try:
        with os.scandir(directory) as entries:
            return not any(entries)
    except OSError:
        return False


def find_unused_directories(paths: Paths) -> list[NodeWarning]:
    """Return a warning if a failover would leave all of the service's data behind."""
    directories = list_shared_directories(paths.root) if paths.probe.exists() else []
    if not directories or not all(map(is_empty_directory, directories)):
        return []
    search = prepare_local_data_search(paths, UNUSED_DIRECTORIES_SEARCH_SECONDS)
    # A demotion during the check unmounts the directories.
    if not search or not search.run() or not paths.probe.exists():
        return []
    names = ", ".join(f"/{directory.relative_to(paths.root)}" for directory in directories)
    warning = NodeWarning(
        "data_not_shared",
        f"the service has data on this node's own disk and none in {names}, so a failover"
        " would leave the data behind",
        "set `directories` as `active-passive check` advises",
    )
    return [warning]


class UnusedDirectoriesFeature(PeriodicCheck):
    """Searches the active node for the service's data while all shared directories are empty."""

    def find_warnings(self) -> list[NodeWarning]:
        """Return the warning of `find_unused_directories`."""
        return find_unused_directories(self.paths)
