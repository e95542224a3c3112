"""Recognize a write that has failed because cluster.toml does not list its place.

agent/version/install/confinement.py makes such writes fail. `status`, `check` and `logs` explain
them.
"""

import re
from collections.abc import Collection, Iterable
from pathlib import PurePosixPath
from typing import NamedTuple

from agent.data.listed_places import (
    CROSS_DEVICE_ERROR,
    MAIL_PLACES,
    READ_ONLY_ERROR,
    is_inside_any,
    list_places_without_entry,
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
TEMPORARY_TREES = ("/tmp", "/var/tmp")  # noqa: S108
HOMES_OF_ALL_NODES = ("/", "/root")  # An account without a home has "/".
UNEXPANDED_HOME = "/~"  # Gunicorn tries to create this if it cannot look up its user's home.

WRITE_REMEDY = (
    "your own units may write only to listed places. Data belongs in one of `directories` in"
    " [service]: give it a directory of its own, without code and outside /root, and list that"
    " directory by its absolute path. List a directory in `local_directories` only if a move may"
    " lose its content"
)
PERMISSION_REMEDY = (
    "If the file is an SQLite database in a listed place, give it and its directory to the unit's"
    " user"
)
UPLOAD_REMEDY = (
    "let the program create its temporary files in the place where they end up. For most programs,"
    " add `Environment=TMPDIR=DIRECTORY` to the unit, with a directory inside that place"
)
RENAME_REMEDY = (
    "let the program create its temporary files in the place where they end up, or list a common"
    " parent without code instead of both places. The parent belongs in `directories`, unless a"
    " move may lose all of its content. In that case it belongs in `local_directories`"
)


class FailedWrite(NamedTuple):
    """A write that a unit has logged as failed."""

    unit: str
    path: str = ""  # This is empty for a rename, and if the log names no path.
    rename_remedy: str = ""  # This is empty unless the write is a rename.

    @property
    def message(self) -> str:
        """What has happened."""
        if self.rename_remedy:
            source = "one listed place"
            if self.rename_remedy == UPLOAD_REMEDY:
                source = "a temporary directory"
            return (
                f"{self.unit} could not move or link a file from {source} to another place, because"
                " each is a mount point"
            )
        name = repr(self.path) if self.path else "a file that its log does not name"
        return f"{self.unit} could not write to {name}"

    @property
    def remedy(self) -> str:
        """What to do, as far as that is known without a look at the node."""
        if self.rename_remedy:
            return self.rename_remedy
        return WRITE_REMEDY if self.path else f"{WRITE_REMEDY}. {PERMISSION_REMEDY}"


def find_unwritable_path(message: str) -> str | None:
    """Return the path of a failed write, "" if the message names none, or None for other news."""
    error = FAILED_WRITE_PATTERN.search(message, 0, MAX_MESSAGE_CHARS)
    if not error:
        return None
    if after := PATH_AFTER_ERROR_PATTERN.match(message, error.end(), MAX_MESSAGE_CHARS):
        return after[1] or after[2]
    before = [match[0] for match in PATH_BEFORE_ERROR_PATTERN.finditer(message, 0, error.start())]
    return before[-1] if before else ""


def choose_rename_remedy(message: str) -> str:
    """Return the remedy for a failed rename, which depends on where the file comes from."""
    paths = PATH_BEFORE_ERROR_PATTERN.finditer(message, 0, MAX_MESSAGE_CHARS)
    is_upload = any(is_inside_any(PurePosixPath(path[0]), TEMPORARY_TREES) for path in paths)
    return UPLOAD_REMEDY if is_upload else RENAME_REMEDY


def select_distinct_writes(writes: Iterable[FailedWrite]) -> list[FailedWrite]:
    """Return the first failure in each directory, and only a few for each unit."""
    by_unit: dict[str, dict[object, FailedWrite]] = {}
    for write in writes:
        distinct = by_unit.setdefault(write.unit, {})
        if len(distinct) < MAX_NAMED_PATHS:
            directory = write.path and PurePosixPath(write.path).parent
            distinct.setdefault((directory, write.rename_remedy), write)
    return [write for distinct in by_unit.values() for write in distinct.values()]


def find_failed_writes(
    messages: Iterable[tuple[str, str]], listed: Collection[str] = ()
) -> list[FailedWrite]:
    """Return the distinct failures among pairs of unit and message.

    No entry would help for a path in one of the `listed` directories.
    """
    # The mail queues stay out of this list, because they may be the service's data.
    without_entry = set(list_places_without_entry((), HOMES_OF_ALL_NODES)).difference(MAIL_PLACES)
    ignored = (*KERNEL_TREES, *without_entry, *listed)
    writes = []
    for unit, message in messages:
        if FAILED_RENAME_PATTERN.search(message, 0, MAX_MESSAGE_CHARS):
            writes.append(FailedWrite(unit, rename_remedy=choose_rename_remedy(message)))
        path = find_unwritable_path(message)
        if path is None or path.endswith(UNEXPANDED_HOME):
            continue
        if not is_inside_any(PurePosixPath(path), ignored):
            writes.append(FailedWrite(unit, path))
    return select_distinct_writes(writes)


def explain_failed_writes(
    messages: Iterable[tuple[str, str]], listed: Collection[str] = ()
) -> list[str]:
    """Return advice for the failures that `find_failed_writes` finds."""
    return [
        f"{write.message}; {write.remedy}. Then run `active-passive publish`"
        for write in find_failed_writes(messages, listed)
    ]
