"""Cuts a version's large files into parts, and keeps the parts' names out of messages."""

from collections.abc import Iterable, Mapping

from agent.version.download.parts import PART_BYTES, format_part_name, get_whole_name, is_part
from deploy.util.spooled_files import SpooledFiles


def cut_into_parts(files: SpooledFiles) -> dict[str, list[str]]:
    """Replace each file that is too large for one download with its parts, and return their names.

    Nothing is compressed, because a version must have the same bytes on every computer.
    """
    part_names: dict[str, list[str]] = {}
    for name in [name for name in files if files.extents[name].size_bytes > PART_BYTES]:
        part_names[name] = []
        for number, part in enumerate(files.extents.pop(name).split(PART_BYTES), start=1):
            part_name = format_part_name(name, number)
            files.extents[part_name] = part
            part_names[name].append(part_name)
    return part_names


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
