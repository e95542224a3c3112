"""Refuse a project whose unit files declare a data directory that cluster.toml does not list.

The installer refuses those too, but only after a release has been published. `ReadWritePaths=` is
left to the installer, because only a node knows which places are network shares.
"""

import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import PurePosixPath

from agent.data.listed_places import PLACES_WITHOUT_ENTRY, is_inside_any
from agent.data.scope import COMMON_PARENTS
from agent.data.unlisted import (
    UnlistedData,
    UnlistedPlace,
    explain_unlisted_data,
    select_outermost_places,
)
from agent.directories.layout import find_path_problem
from agent.directories.path_rules import PLACEHOLDER_SUFFIXES
from agent.version.install.units import UNIT_DIR
from deploy import CommandError
from deploy.release.service_files import ServiceFiles
from deploy.review.project.migration_wiring import UNIT_FILE_PATTERN, read_small_files
from deploy.review.project.unit_syntax import list_setting_values


def refuse_declared_places(shipped: ServiceFiles, *, has_disk: bool) -> None:
    """Raise `CommandError` with the lines to paste, if a unit needs an unlisted place."""
    service = shipped.service
    destinations = (path for source in shipped.sources for path in source.files)
    files = dict(read_small_files(shipped, filter(UNIT_FILE_PATTERN.fullmatch, destinations)))
    paths = {path for unit in service.units for path in list_declared_paths(unit, files)}
    # The installer judges a mount point, because it knows whether that is a network share.
    mounts = (text for name, text in files.items() if name.endswith(".mount"))
    mount_points = [word for text in mounts for word in read_words([text], "Where")]
    places = select_outermost_places(
        UnlistedPlace(str(path), "declared", can_be_shared(path, shipped))
        for path in paths
        if not is_inside_any(path, (*PLACES_WITHOUT_ENTRY, *mount_points))
    )
    data = UnlistedData(places, has_shared_disk=has_disk)
    data = data.compare_with(service.directories, service.local_directories)
    if data.places:
        problem = f"{service.config.path} does not list all places where the service keeps files."
        raise CommandError("\n".join([problem, *explain_unlisted_data(data)]))


def can_be_shared(path: PurePosixPath, shipped: ServiceFiles) -> bool:
    """Return whether a place may be proposed for `directories`, as a node's search decides it."""
    has_code = any(
        f"{name}/".startswith(f"{path}/") and not name.endswith(PLACEHOLDER_SUFFIXES)
        for source in shipped.sources
        for name in source.files
    )
    return not (has_code or str(path) in COMMON_PARENTS or find_path_problem(path))


def list_declared_paths(unit: str, files: Mapping[str, bytes]) -> Iterator[PurePosixPath]:
    """Yield the state directories of a listed unit, or of the job that it starts."""
    texts = list_service_texts(unit, files)
    instance = unit.rpartition(".")[0].partition("@")[2]
    is_dynamic = read_words(texts, "DynamicUser")[-1:] in (["yes"], ["true"], ["on"], ["1"])
    state_parent = "/var/lib/private" if is_dynamic else "/var/lib"
    words = [f"{state_parent}/{word.split(':')[0]}" for word in read_words(texts, "StateDirectory")]
    for word in words:
        path = PurePosixPath(word.replace("%i", instance))
        # Only a node can resolve other specifiers.
        if "%" not in str(path):
            yield path


def list_service_texts(unit: str, files: Mapping[str, bytes]) -> list[bytes]:
    """Return the shipped file and drop-ins of a unit's service, in the order that systemd reads."""
    stem = unit.rpartition(".")[0]
    names = [f"{stem.partition('@')[0]}@.service"] if "@" in stem else []
    paths = [f"{UNIT_DIR}/{name}" for name in (*names, f"{stem}.service")]
    unit_files = [files[path] for path in paths if path in files]
    drop_ins = {
        PurePosixPath(name).name: content
        for path in paths
        for name, content in files.items()
        if PurePosixPath(name).match(f"{path}.d/*.conf")
    }
    return [*unit_files[-1:], *(drop_ins[name] for name in sorted(drop_ins))]


def read_words(texts: list[bytes], setting: str) -> list[str]:
    """Return the words of a setting that adds to a list. An empty value clears the list."""
    words: list[str] = []
    for value in (value for text in texts for value in list_setting_values(text, setting)):
        with suppress(ValueError):  # systemd ignores a line with an unclosed quote too.
            words = [*words, *shlex.split(value)] if value.strip() else []
    return words
