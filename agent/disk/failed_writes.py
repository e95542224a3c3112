"""Recognize a write that has failed because cluster.toml does not list its place.

agent/installer/confinement.py makes such writes fail. `check` and `logs` explain them.
"""

import re
from collections.abc import Collection, Iterable
from pathlib import PurePosixPath

from agent.disk.listed_places import (
    CROSS_DEVICE_ERROR,
    PLACES_WITHOUT_ENTRY,
    READ_ONLY_ERROR,
    is_inside_any,
)

FAILED_WRITE_PATTERN = re.compile(f"{READ_ONLY_ERROR}|readonly database", re.IGNORECASE)
"""Matches the C library's text for EROFS, which most languages print, and that of SQLite."""
FAILED_RENAME_PATTERN = re.compile(CROSS_DEVICE_ERROR, re.IGNORECASE)
PATH_AFTER_ERROR_PATTERN = re.compile(r"""(?:,\ \w+|\ ?:)\ b?['"]([^'"]+)|\ @\ \w+\ -\ (\S+)""")
"""Matches what Node.js, Python, .NET and Ruby add to that text."""
PATH_BEFORE_ERROR_PATTERN = re.compile(
    r"(?<![\w.:/])/[\w.][\w./@+=%~-]*(?![\w./@+=%~-]|: (line )?\d)"
)
"""Matches an absolute path, except that of the script with which a shell begins its message."""
MAX_MESSAGE_CHARS = 2000
MAX_NAMED_PATHS = 3
KERNEL_TREES = ("/dev", "/proc", "/sys")


def find_unwritable_path(message: str) -> str | None:
    """Return the path of a failed write, "" if the message names none, or None for other news."""
    error = FAILED_WRITE_PATTERN.search(message, 0, MAX_MESSAGE_CHARS)
    if not error:
        return None
    if after := PATH_AFTER_ERROR_PATTERN.match(message, error.end(), MAX_MESSAGE_CHARS):
        return after[1] or after[2]
    before = [match[0] for match in PATH_BEFORE_ERROR_PATTERN.finditer(message, 0, error.start())]
    return before[-1] if before else ""


def explain_failed_writes(
    messages: Iterable[tuple[str, str]], listed: Collection[str] = ()
) -> list[str]:
    """Return advice for each unit that has logged failed writes, given pairs of unit and message.

    No entry would help for a path in one of the `listed` directories.
    """
    ignored = (*KERNEL_TREES, *PLACES_WITHOUT_ENTRY, *listed)
    paths_by_unit: dict[str, dict[PurePosixPath, str]] = {}
    renaming_units = set()
    for unit, message in messages:
        if FAILED_RENAME_PATTERN.search(message, 0, MAX_MESSAGE_CHARS):
            renaming_units.add(unit)
        path = find_unwritable_path(message)
        if path is not None and not is_inside_any(PurePosixPath(path), ignored):
            paths = paths_by_unit.setdefault(unit, {})
            if path:
                paths.setdefault(PurePosixPath(path).parent, path)  # One for each directory.
    advice = []
    for unit, paths in paths_by_unit.items():
        names = ", ".join(map(repr, list(paths.values())[:MAX_NAMED_PATHS]))
        advice.append(
            f"{unit} could not write to {names or 'a file that its log does not name'}. Your own"
            " units and jobs may write only to listed places. Data belongs in one of `directories`"
            " in [service]: give it a directory of its own, without code and outside /root, and"
            " list that directory by its absolute path. List a directory in `local_directories`"
            " only if a move may lose its content. Then run `active-passive publish`"
        )
    advice.extend(
        f"{unit} could not move or link a file from one listed place to another, because each is a"
        " mount point. Let it create its temporary files in the place where they end up. If a move"
        " may lose the content of both places, you can instead list their common parent in"
        " `local_directories`. Then run `active-passive publish`"
        for unit in sorted(renaming_units)
    )
    return advice
