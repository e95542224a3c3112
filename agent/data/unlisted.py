"""Describe the places that cluster.toml does not list, and word the lines that would list them."""

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import PurePosixPath
from typing import Annotated, NamedTuple

from agent.data.listed_places import EVERYWHERE, is_inside_any

GUESSED = "guessed"
EVIDENCE_TEXTS = {
    "declared": "a unit names it in StateDirectory= or ReadWritePaths=",
    "packaged": "the package of a server keeps its state there",
    "owned": "it belongs to an account of the service",
    "writable": "the service may write to it",
    "volume": "a container has it as a volume",
    "written": "the service has written to it",
    "open": "the service has had a file in it open for writing",
    GUESSED: "root has written to it, perhaps for the service",
}
ANONYMOUS_VOLUME_PATTERN = re.compile(r"(/.*/volumes)/[0-9a-f]{64}/_data")
"""Matches a volume that an image declares and no option mounts. Each container gets a new one."""


class UnlistedPlace(NamedTuple):
    """A directory on a node's own disk. This is published, so it names no file."""

    path: Annotated[str, "path"]
    evidence: Annotated[str, "evidence"]  # This is a key of `EVIDENCE_TEXTS`.
    can_be_shared: Annotated[bool, "shareable"] = True

    @property
    def volume_store(self) -> str | None:
        """The directory of all volumes if the place is an anonymous volume, or else None."""
        volume = ANONYMOUS_VOLUME_PATTERN.fullmatch(self.path)
        return volume[1] if volume else None

    @property
    def is_certain(self) -> bool:
        """Whether the place may refuse a version or hold up a move. A guess only warns."""
        return self.evidence != GUESSED


class UnlistedData(NamedTuple):
    """The places that a search has found, and the two lists that lack them."""

    places: Annotated[tuple[UnlistedPlace, ...], "places"] = ()
    directories: Annotated[tuple[str, ...], "directories"] = ()
    local_directories: Annotated[tuple[str, ...], "local_directories"] = ()
    has_shared_disk: Annotated[bool, "has_disk"] = True
    # This is False if the search has run out of time, or has found too many places to name.
    is_complete: Annotated[bool, "complete"] = True

    @property
    def paths(self) -> list[str]:
        """The path of each place."""
        return [place.path for place in self.places]

    def compare_with(
        self, directories: Iterable[str], local_directories: Iterable[str]
    ) -> "UnlistedData":
        """Return the result for other lists, without the places that those cover."""
        data = self._replace(
            directories=tuple(directories), local_directories=tuple(local_directories)
        )
        listed = (*data.directories, *data.local_directories)
        places = [
            each for each in self.places if not is_inside_any(PurePosixPath(each.path), listed)
        ]
        return data._replace(places=tuple(places))


def select_outermost_places(places: Iterable[UnlistedPlace]) -> tuple[UnlistedPlace, ...]:
    """Return the places in order, without those that another one would take to the shared disk."""
    by_path = {
        place.path: place._replace(can_be_shared=False) if place.volume_store else place
        for place in places
    }

    def is_covered(place: UnlistedPlace) -> bool:
        parents = (by_path.get(str(name)) for name in PurePosixPath(place.path).parents)
        return any(
            parent and parent.can_be_shared and (parent.is_certain or not place.is_certain)
            for parent in parents
        )

    return tuple(place for _, place in sorted(by_path.items()) if not is_covered(place))


def format_lines_to_paste(data: UnlistedData) -> list[str]:
    """Return the lines of `[service]` that list all places, in `directories` if that can be."""
    shareable = [place.path for place in data.places if place.can_be_shared]
    shared = [
        path for path in shareable if not is_inside_any(PurePosixPath(path).parent, shareable)
    ]
    local = sorted(
        {place.volume_store or place.path for place in data.places if not place.can_be_shared}
    )
    # Nothing may be listed inside a shared directory, or at systemd's link to a dynamic user's.
    replaced = [*shared, *(path.replace("/var/lib/private/", "/var/lib/") for path in shared)]

    def extend(listed: Iterable[str], additions: list[str]) -> str:
        kept = [name for name in listed if not is_inside_any(PurePosixPath(name), replaced)]
        return json.dumps([*kept, *additions])

    return [
        f"directories = {extend(data.directories, shared)}",
        f"local_directories = {extend(data.local_directories, local)}",
    ]


def explain_unlisted_data(data: UnlistedData) -> Iterator[str]:
    """Yield the lines that name each place, and say what to write into cluster.toml."""
    yield "A failover would leave these directories behind:"
    for place in data.places:
        yield f"  {place.path} ({EVIDENCE_TEXTS.get(place.evidence, place.evidence)})"
    yield "Set these lines in the [service] table of cluster.toml:"
    yield from (f"  {line}" for line in format_lines_to_paste(data))
    for place in data.places:
        if place.volume_store:
            yield (
                f"{place.path} is an anonymous volume, which the next container will not get. If"
                " it holds data, save that data before you publish, while the container still runs."
                " Then mount one of `directories` in its place with --volume, and restore the data"
                f" there. Once that version serves, remove {place.volume_store} from"
                " `local_directories` again."
            )
        elif not place.can_be_shared:
            yield (
                f"{place.path} cannot be on the shared disk. If it holds data, make the service"
                " keep that data in one of `directories`."
            )
    if EVERYWHERE in data.paths:
        yield 'With "/" in `local_directories`, the cluster no longer looks for forgotten data.'
    if any(place.can_be_shared for place in data.places):
        yield "If a directory's content may stay behind, move its entry to `local_directories`."
        if not data.has_shared_disk:
            yield "`directories` also needs a shared disk. Set its size above [service]:"
            yield "  disk_gib = 64"
            yield "For a running cluster, see docs/disk.md#add-the-disk-to-an-existing-cluster."
