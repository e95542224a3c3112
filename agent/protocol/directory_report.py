"""The part of a heartbeat in which nodes find out who has data in a new version's directories."""

from collections.abc import Mapping
from typing import Annotated, NamedTuple


class DirectoryReport(NamedTuple):
    """The questions of a node that has an untried version, and any node's answers to such."""

    # The directories that the sender's version lists, and that are not on the shared disk.
    new: Annotated[tuple[str, ...], "new"] = ()
    # The shared directories that the sender's version does not list.
    unlisted: Annotated[tuple[str, ...], "unlisted"] = ()

    # Whether the sender has files in each directory that some node has reported as `new`.
    has_files: Annotated[Mapping[str, bool], "files"] = {}
    # The sender has been passive since before it looked, so its service has added no file since.
    is_final: Annotated[bool, "final"] = False
    # Those `unlisted` directories of other nodes that the last proven version lists.
    in_use: Annotated[tuple[str, ...], "in_use"] = ()
