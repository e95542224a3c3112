"""Search the unit files on disk, to find units that systemd has not loaded."""

import contextlib
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from agent.util.files import read_optional_text
from agent.util.paths import Paths

UNIT_SEARCH_PATH = (
    "etc/systemd/system.control",
    "run/systemd/system.control",
    "run/systemd/transient",
    "run/systemd/generator.early",
    "etc/systemd/system",
    "etc/systemd/system.attached",
    "run/systemd/system",
    "run/systemd/system.attached",
    "run/systemd/generator",
    "usr/local/lib/systemd/system",
    "lib/systemd/system",
    "usr/lib/systemd/system",
    "run/systemd/generator.late",
)
"""systemd's unit directories, highest precedence first, as in `systemd-analyze unit-paths`."""


def list_unit_directories(paths: Paths) -> list[Path]:
    """Return the directories from which systemd loads units, highest precedence first."""
    return [Path(paths.root, directory) for directory in UNIT_SEARCH_PATH]


def list_static_unit_directories() -> list[str]:
    """Return the unit directories that generator.sh may read, highest precedence first.

    Generators run in parallel, so another one may still be writing to the remaining directories.
    """
    return [f"/{directory}" for directory in UNIT_SEARCH_PATH if "generator" not in directory]


def list_installation_directories(paths: Paths) -> list[Path]:
    """Return the unit directories into which packages and administrators install files.

    This leaves out /run, whose files are created anew after each boot, and the directory in which
    the cluster marks the units that the version no longer enables.
    """
    return [
        directory
        for directory in list_unit_directories(paths)
        if not directory.is_relative_to(Path(paths.root, "run"))
        and directory != paths.dropped_units_dir
    ]


def resolve_unit_alias(paths: Paths, name: str) -> str:
    """Return the name of the unit that an alias stands for, or `name` if it is not an alias."""
    for directory in list_unit_directories(paths):
        unit_file = directory / name
        if unit_file.is_symlink():
            with contextlib.suppress(OSError, RuntimeError):  # The links may form a loop.
                target = unit_file.resolve()
                # A link to /dev/null masks the unit, and a link to a template makes an instance.
                if target.suffix == unit_file.suffix and "@." not in target.name:
                    return target.name
        if unit_file.exists():
            break
    return name


def scan_units_part_of(paths: Paths, owners: Iterable[str]) -> Iterator[tuple[str, Path]]:
    """Yield the unit name and path of each installed file that sets `PartOf=` to an owner."""
    owner_names = set(owners)
    for name, path in glob_unit_files(paths, "*.*"):
        if owner_names.intersection(read_unit_setting(path, ["PartOf"])):
            yield resolve_unit_alias(paths, name), path


def glob_unit_files(paths: Paths, pattern: str) -> list[tuple[str, Path]]:
    """Return the unit name and path of each installed file and drop-in that systemd would read."""
    files: dict[tuple[str, ...], Path] = {}
    for directory in list_installation_directories(paths):
        for path in (*directory.glob(pattern), *directory.glob(f"{pattern}.d/*.conf")):
            files.setdefault(path.relative_to(directory).parts, path)
    return [(parts[0].removesuffix(".d"), path) for parts, path in files.items()]


def read_unit_setting(path: Path, keys: Iterable[str]) -> list[str]:
    """Return the words that a unit file or a drop-in has under any of the keys."""
    text = (read_optional_text(path) or "").replace("\\\n", " ")
    return " ".join(re.findall(rf"(?m)^\s*(?:{'|'.join(keys)})\s*=(.*)", text)).split()
