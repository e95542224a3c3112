"""Remember the places that searches have found, because a node may have the only copy."""

import os
from pathlib import Path, PurePosixPath
from typing import Annotated, NamedTuple

from agent.data.local_disk import LocalDisk
from agent.data.profile import read_installed_description
from agent.data.search import (
    MAX_UNLISTED_PLACES,
    describe_lists,
    list_node_directories,
    read_start_of_use,
)
from agent.data.unlisted import UnlistedData, UnlistedPlace, select_outermost_places
from agent.disk.directories_conf import read_directories_conf
from agent.disk.listed_places import is_inside_any

DATA_SEARCH_SECONDS = 10


class RememberedPlace(NamedTuple):
    """A place that a search has found. It is gone once no file in it is newer than `since`."""

    place: Annotated[UnlistedPlace, "place"]
    since: Annotated[float, "since"] = 0.0


class DataRecord(NamedTuple):
    """What a node remembers across a reboot."""

    places: Annotated[tuple[RememberedPlace, ...], "places"] = ()
    # The service has run since the last search.
    is_search_owed: Annotated[bool, "owed"] = False


def read_node_lists(root: Path) -> UnlistedData:
    """Return the installed version's lists, or the shared directories if it has no `[service]`."""
    description = read_installed_description(root)
    directories = description.get("directories", sorted(list_node_directories(root)))
    return describe_lists(root, directories, description.get("local_directories", ()))


def has_remaining_data(root: Path, remembered: RememberedPlace) -> bool:
    """Return whether the node's own disk still has the files for which a place was reported."""
    path = remembered.place.path
    if is_inside_any(PurePosixPath(path), map(str, read_directories_conf(root).stale_local_copies)):
        return False
    files: list[str] = []

    def visit(name: str, entry: os.DirEntry[str]) -> bool:
        is_file = not files and entry.is_file(follow_symlinks=False)
        if is_file and entry.stat(follow_symlinks=False).st_mtime > remembered.since:
            files.append(name)
        return not files

    disk = LocalDisk(root, list_node_directories(root), DATA_SEARCH_SECONDS)
    disk.walk(visit, path)
    return bool(files) or disk.is_overdue


def update_places(
    root: Path, record: DataRecord, found: UnlistedData
) -> tuple[RememberedPlace, ...]:
    """Return the places that a search has found, and the earlier ones that still have data."""
    places = {
        each.place.path: each
        for each in record.places
        if each.place.path in found.paths or has_remaining_data(root, each)
    }
    for place in found.places:
        since = read_start_of_use(root) if place.evidence == "written" else 0.0
        earlier = places.get(place.path, RememberedPlace(place, since))
        places[place.path] = RememberedPlace(place, min(since, earlier.since))
    return tuple(places.values())


def select_unlisted(
    root: Path, places: tuple[RememberedPlace, ...], lists: UnlistedData
) -> UnlistedData:
    """Return those remembered places that the lists lack. A later version may lack more."""
    data = lists._replace(places=select_outermost_places(each.place for each in places))
    data = data.compare_with(lists.directories, lists.local_directories)
    shared = list_node_directories(root)
    unlisted = [each for each in data.places if not is_inside_any(PurePosixPath(each.path), shared)]
    return data._replace(places=tuple(unlisted[:MAX_UNLISTED_PLACES]))
