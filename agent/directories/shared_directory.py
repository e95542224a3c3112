"""Define what a node's status says about a directory on the shared disk."""

from typing import Annotated, NamedTuple


class Ownership(NamedTuple):
    """Who may use a directory."""

    owner: Annotated[str, "owner"]
    uid: Annotated[int, "uid"]
    group: Annotated[str, "group"]
    mode: Annotated[int, "mode"]


class MountedDirectory(NamedTuple):
    """The facts about a shared directory that only the node with the disk can see."""

    has_files: Annotated[bool, "has_files"]
    inode: Annotated[int, "inode"]  # After `disk.py adopt`, two directories may have the same.
    # That of the directory. If it is root's, also those of the first subdirectories that are not.
    ownerships: Annotated[tuple[Ownership, ...], "ownerships"]


class SharedDirectory(NamedTuple):
    """A directory whose data is on the shared disk."""

    is_listed: Annotated[bool, "listed"]  # The node's version has it in `directories`.
    mounted: Annotated[MountedDirectory | None, "mounted"] = None
