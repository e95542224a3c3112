"""Remember the places that searches have found, because a node may have the only copy."""

import os
import stat
from collections.abc import Collection
from pathlib import Path, PurePosixPath
from typing import Annotated, NamedTuple

from agent.data.listed_places import is_inside_any, list_places_without_entry
from agent.data.local_disk import LocalDisk
from agent.data.profile import GENERIC_USER_IDS, read_installed_description, read_installed_files
from agent.data.root_files import OPERATOR_TREES
from agent.data.scope import describe_lists, list_node_directories, read_start_of_use
from agent.data.search import MAX_UNLISTED_PLACES
from agent.data.unlisted import GUESSED, UnlistedData, UnlistedPlace, select_outermost_places
from agent.directories.conf import read_directories_conf
from agent.util.files import read_optional_text

DATA_SEARCH_SECONDS = 10
PLACE_SEARCH_SECONDS = 40
EVIDENCE_OF_FILES = ("written", "writable", "open", GUESSED)
"""This evidence ends with the files. All other evidence also holds for an empty directory."""
EVIDENCE_OF_OWNER = ("written", "writable")
"""This evidence is certain only while one of the files is not root's."""


class RememberedPlace(NamedTuple):
    """A place that a search has found. Only its files that are newer than `since` are data."""

    place: Annotated[UnlistedPlace, "place"]
    since: Annotated[float, "since"] = 0.0
    # While this file is there, nothing else needs to be read to know that the place has data.
    sample: Annotated[str, "sample"] = ""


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


def find_sample(root: Path, remembered: RememberedPlace) -> str | None:
    """Return one of the files for which a place was reported, None if none is left, or else ""."""
    disk = LocalDisk(root, list_node_directories(root), PLACE_SEARCH_SECONDS)
    ignored_owners = GENERIC_USER_IDS if remembered.place.evidence in EVIDENCE_OF_OWNER else ()
    samples: list[str] = []

    def is_data(status: os.stat_result | None) -> bool:
        if not status or not stat.S_ISREG(status.st_mode):
            return False
        return status.st_mtime > remembered.since and status.st_uid not in ignored_owners

    def visit(name: str, entry: os.DirEntry[str]) -> bool:
        if name not in installed_files and is_data(entry.stat(follow_symlinks=False)):
            samples.append(name)
            disk.end_walk()
        return True

    if remembered.sample and is_data(disk.read_status(remembered.sample)):
        return remembered.sample
    installed_files = read_installed_files(root)
    disk.walk(visit, remembered.place.path)
    if samples:
        return samples[0] if samples[0].isprintable() else ""
    return "" if disk.is_overdue else None


def needs_no_entry(root: Path, place: UnlistedPlace) -> bool:
    """Return whether a remembered place is none that a search would report today."""
    if place.evidence == GUESSED and f"{place.path}/".startswith(OPERATOR_TREES):
        return True
    if place.evidence in ("open", "volume"):  # These count in /var/log and /var/mail too.
        return False
    units = (read_optional_text(root / "etc/bootstrap/service") or "").split()
    units += read_installed_description(root).get("units", ())
    return is_inside_any(PurePosixPath(place.path), list_places_without_entry(units, ()))


def confirm_place(
    root: Path, remembered: RememberedPlace, *, may_be_empty: bool
) -> RememberedPlace | None:
    """Return a remembered place with the evidence that is left of it, or None if none is."""
    place = remembered.place
    stale_copies = map(str, read_directories_conf(root).stale_local_copies)
    if is_inside_any(PurePosixPath(place.path), stale_copies) or needs_no_entry(root, place):
        return None
    if (sample := find_sample(root, remembered)) is not None:
        return remembered._replace(sample=sample)
    if place.evidence in EVIDENCE_OF_OWNER:
        guess = remembered._replace(place=place._replace(evidence=GUESSED))
        return confirm_place(root, guess, may_be_empty=False)
    if place.evidence in EVIDENCE_OF_FILES or not may_be_empty:
        return None
    return remembered._replace(sample="") if (root / place.path[1:]).exists() else None


def confirm_places(
    root: Path, record: DataRecord, may_be_empty: Collection[str]
) -> tuple[RememberedPlace, ...]:
    """Return the remembered places that still have data, or that exist and may be empty."""
    confirmed = (
        confirm_place(root, each, may_be_empty=each.place.path in may_be_empty)
        for each in record.places
    )
    return tuple(each for each in confirmed if each)


def update_places(
    root: Path, record: DataRecord, found: UnlistedData
) -> tuple[RememberedPlace, ...]:
    """Return the places that a search has found, and the earlier ones that still have data."""
    places = {each.place.path: each for each in confirm_places(root, record, found.paths)}
    for place in found.places:
        since = read_start_of_use(root) if place.evidence in EVIDENCE_OF_FILES else 0.0
        earlier = places.get(place.path, RememberedPlace(place, since))
        if place.is_certain or not earlier.place.is_certain:
            places[place.path] = RememberedPlace(place, min(since, earlier.since), earlier.sample)
    return tuple(places.values())


def select_unlisted(
    root: Path, places: tuple[RememberedPlace, ...], lists: UnlistedData
) -> UnlistedData:
    """Return those remembered places that the lists lack. A later version may lack more."""
    data = lists._replace(places=select_outermost_places(each.place for each in places))
    data = data.compare_with(lists.directories, lists.local_directories)
    shared = list_node_directories(root)
    unlisted = [each for each in data.places if not is_inside_any(PurePosixPath(each.path), shared)]
    unlisted.sort(key=lambda place: not place.is_certain)
    return data._replace(places=tuple(sorted(unlisted[:MAX_UNLISTED_PLACES])))
