"""Tell from the nodes' status which directories are on the shared disk."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from agent.directories.shared_directory import MountedDirectory
from deploy.status.reading.node_view import NodeView


class SharedData(NamedTuple):
    """The directories on the shared disk, each with its details if a node has reported them."""

    directories: Mapping[str, MountedDirectory | None]
    is_certain: bool  # The list comes from the node that has the disk.

    def may_have_files(self, directory: str) -> bool:
        """Return whether a directory is shared, and is not known to be empty."""
        mounted = self.directories.get(directory)
        return mounted.has_files if mounted else directory in self.directories

    def has_other_path(self, directory: str, paths: Iterable[str]) -> bool:
        """Return whether one of the paths shows the same files as a directory."""
        mounted = self.directories.get(directory)
        others = filter(None, map(self.directories.get, paths))
        return mounted is not None and mounted.inode in (other.inode for other in others)


def find_shared_data(nodes: Sequence[NodeView], assumed: Iterable[str] = ()) -> SharedData:
    """Return what is on the shared disk. The `assumed` directories count unless a node knows."""
    directories: dict[str, MountedDirectory | None] = dict.fromkeys(assumed)
    for node in nodes:
        if node.has_fresh_status and node.shared_directories is not None:
            reported = {name: entry.mounted for name, entry in node.shared_directories.items()}
            if node.has_mounted_disk:
                return SharedData(reported, is_certain=True)
            directories |= dict.fromkeys(reported)
    return SharedData(directories, is_certain=False)


def describe_unlisted_directory(directory: str) -> str:
    """Return the notice that a directory keeps its files, although the version does not list it."""
    return (
        f"{directory} stays on the shared disk with its files, and the active node keeps mounting"
        " it. To get rid of it, see docs/disk.md#take-a-directory-off-the-disk."
    )


def describe_directories_of_failed_version(nodes: Sequence[NodeView]) -> list[str]:
    """Return a notice for each shared directory that only nodes without a proven version list."""
    if not any(node.application for node in nodes):
        return []
    of_failed: set[str] = set()
    of_proven: set[str] = set()
    for node in nodes:
        for name, directory in (node.shared_directories or {}).items():
            if directory.is_listed:
                (of_proven if node.application else of_failed).add(name)
    return [describe_unlisted_directory(name) for name in sorted(of_failed - of_proven)]
