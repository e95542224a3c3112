"""Search the unit files on disk, to find units that systemd has not loaded."""

import contextlib
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from agent.util.files import read_optional_text
from agent.util.paths import Paths

UNIT_DIRECTORIES = ("etc/systemd/system", "usr/local/lib/systemd/system", "lib/systemd/system")
"""The directories in which unit files are installed, in the order in which systemd reads them."""


def resolve_unit_alias(paths: Paths, name: str) -> str:
    """Return the name of the unit that an alias stands for, or `name` if it is not an alias."""
    for directory in UNIT_DIRECTORIES:
        unit_file = Path(paths.root, directory, name)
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
    """Yield the unit's name and the path of each unit file or drop-in with `PartOf=` an owner."""
    owner_names = set(owners)
    for relative_directory in UNIT_DIRECTORIES:
        directory = Path(paths.root, relative_directory)
        for path in (*directory.glob("*.*"), *directory.glob("*.d/*.conf")):
            values = re.findall(r"^\s*PartOf\s*=(.*)", read_optional_text(path) or "", re.MULTILINE)
            if owner_names.intersection(" ".join(values).split()):
                name = path.relative_to(directory).parts[0].removesuffix(".d")
                yield resolve_unit_alias(paths, name), path
