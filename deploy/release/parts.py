"""Cuts a version's large files into parts, and keeps the parts' names out of messages."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from hashlib import sha256

from agent.version.download.parts import PART_BYTES, format_part_name, get_whole_name, is_part
from deploy.util.spooled_files import SpooledFiles


def cut_into_parts(
    files: SpooledFiles, landmarks: Mapping[str, Mapping[int, str]] = {}
) -> dict[str, list[str]]:
    """Replace each file that is too large for one download with its parts, and return their names.

    Nothing is compressed, because a version must have the same bytes on every computer. `landmarks`
    has the entries of archives, by the archive's name and the entry's offset.
    """
    part_names: dict[str, list[str]] = {}
    for name in [name for name in files if files.extents[name].size_bytes > PART_BYTES]:
        whole = files.extents.pop(name)
        part_names[name] = []
        parts = whole.split(choose_cuts(whole.size_bytes, landmarks.get(name, {})))
        for number, part in enumerate(parts, start=1):
            part_name = format_part_name(name, number)
            files.extents[part_name] = part
            part_names[name].append(part_name)
    return part_names


def choose_cuts(size_bytes: int, landmarks: Mapping[int, str]) -> Iterator[int]:
    """Yield the offsets at which a file's parts end, except for the last part.

    With equal parts, one more byte in an archive would change all parts behind it. So a part ends
    at the landmark in its second half whose name has the lowest hash, which rarely changes.
    """
    offsets = sorted(landmarks)
    cut = 0
    while size_bytes - cut > PART_BYTES:
        first, last = (bisect_right(offsets, cut + size) for size in (PART_BYTES // 2, PART_BYTES))
        cut = min(
            offsets[first:last],
            key=lambda offset: sha256(landmarks[offset].encode()).digest(),
            default=cut + PART_BYTES,
        )
        yield cut


def merge_digests_of_parts(digests: Mapping[str, str]) -> dict[str, str]:
    """Return for each whole file a text that changes whenever the digest of one part does."""
    merged: dict[str, str] = {}
    for name, digest in digests.items():
        whole_name = get_whole_name(name)
        merged[whole_name] = merged.get(whole_name, "") + digest
    return merged


def describe_site_paths(paths: Iterable[str]) -> tuple[str, ...]:
    """Return paths on the release site, with the name of the whole file in place of its parts."""
    descriptions = []
    for path in paths:
        name = path.rpartition("/")[2]
        descriptions.append(get_whole_name(name) if is_part(name) else path)
    return tuple(dict.fromkeys(descriptions))
