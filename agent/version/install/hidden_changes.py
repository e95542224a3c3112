"""The record of what a setup script has changed in the local copies of shared directories.

The service uses the copies on the shared disk, so such a change has no effect. setup.py writes the
record, and the agent compares it with the disk while the node is active.
"""

import contextlib
import hashlib
import json
import os
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from agent.directories.path_rules import PLACEHOLDER_SUFFIXES
from agent.util.files import open_regular_file, read_optional_text, write_atomic
from agent.util.paths import Paths

HIDDEN_CHANGES_FILE = "setup.hidden"
MAX_HIDDEN_CHANGES = 1000  # The active node checks all of them in every pass.
MAX_HASHED_BYTES = 16 << 20  # Reading a database's files to their end would take too long.
HASHED_TAIL_BYTES = 1 << 20  # An archive such as a jar ends with the checksums of its content.
TAIL_SEPARATOR = ", ending "
FILE_PROPERTIES = ("content", "owner", "mode")

FileState = dict[str, str]
"""The values of `FILE_PROPERTIES`, and the time of the last change. A missing file has none."""


class HiddenChange(NamedTuple):
    """One property of a file that a setup script has changed. A missing file's value is ""."""

    path: str
    file_property: str
    original: str
    wanted: str
    version: str  # The last version of the service whose script has touched the file.


def describe_content(path: Path, status: os.stat_result) -> str:
    """Return a short text by which to compare files: a checksum, a link's target or a file type."""
    if stat.S_ISLNK(status.st_mode):
        return f"link to {path.readlink()}"
    if not stat.S_ISREG(status.st_mode):
        return f"type {stat.filemode(status.st_mode)[0]}"
    with os.fdopen(open_regular_file(path, os.O_RDONLY), "rb") as file:
        text = f"{status.st_size} bytes {hashlib.sha256(file.read(MAX_HASHED_BYTES)).hexdigest()}"
        if status.st_size > MAX_HASHED_BYTES:
            file.seek(status.st_size - HASHED_TAIL_BYTES)
            text += TAIL_SEPARATOR + hashlib.sha256(file.read(HASHED_TAIL_BYTES)).hexdigest()
    return text


def read_file_state(path: Path, *, with_content: bool = True) -> FileState:
    """Return the checksum, owner, mode and ctime of a path, or {} if it cannot be read."""
    try:
        status = path.lstat()
        return {
            "content": describe_content(path, status) if with_content else "",
            "owner": f"{status.st_uid}:{status.st_gid}",
            "mode": f"{stat.S_IMODE(status.st_mode):o}",
            "changed_ns": str(status.st_ctime_ns),
        }
    except OSError:
        return {}


def is_placeholder_deletion(change: HiddenChange) -> bool:
    """Return whether a file such as `.keep` was deleted, as it is once its directory is shared."""
    return not change.wanted and change.path.endswith(PLACEHOLDER_SUFFIXES)


def load_hidden_changes(paths: Paths) -> list[HiddenChange]:
    """Return the recorded changes that matter, or none if the record is missing or damaged."""
    with contextlib.suppress(ValueError, TypeError):
        rows = json.loads(read_optional_text(paths.config_dir / HIDDEN_CHANGES_FILE) or "[]")
        changes = (HiddenChange(*map(str, row)) for row in rows)
        return [change for change in changes if not is_placeholder_deletion(change)]
    return []


def save_hidden_changes(paths: Paths, changes: Iterable[HiddenChange]) -> None:
    """Replace the record. Only root can read it, because a checksum can reveal a password."""
    record = paths.config_dir / HIDDEN_CHANGES_FILE
    if rows := sorted(changes)[:MAX_HIDDEN_CHANGES]:
        write_atomic(record, json.dumps(rows), sync=True, mode=0o600)
    else:
        record.unlink(missing_ok=True)
