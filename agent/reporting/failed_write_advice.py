"""Find the writes of confined units that have failed on this node, and word their warnings."""

import contextlib
import json
import os
import re
from pathlib import Path, PurePosixPath

from agent.data.failed_writes import (
    FAILED_RENAME_PATTERN,
    FAILED_WRITE_PATTERN,
    FailedWrite,
    find_failed_writes,
    select_distinct_writes,
)
from agent.data.listed_places import list_home_caches
from agent.data.local_disk import LocalDisk
from agent.directories.conf import read_directories_conf
from agent.reporting.closed_directories import (
    advise_separate_directory,
    find_confined_unit,
    format_directories_line,
    is_free_for_data,
    list_confined_units,
    list_homes,
)
from agent.util.node_warning import PUBLISH_COMMAND, NodeWarning
from agent.util.paths import Paths
from agent.util.programs import ProgramError, run_program

MAX_FAILED_WRITES = 200
FAILED_WRITES_TIMEOUT_SECONDS = 15
PUBLISHABLE_PATH_PATTERN = re.compile(r"[\w ./@+=%~,:-]{1,200}")


def read_failure_messages(confined: set[str], since: float) -> list[tuple[str, str]]:
    """Return the unit and message of the last failed writes after a Unix time, oldest first.

    Raises `OSError`, `TypeError` or `ValueError`.
    """
    try:
        output = run_program(
            "journalctl",
            "--quiet",
            "--reverse",
            "--all",
            f"--since=@{int(since)}",
            f"--lines={MAX_FAILED_WRITES}",
            f"--grep={FAILED_WRITE_PATTERN.pattern}|{FAILED_RENAME_PATTERN.pattern}",
            "--case-sensitive=no",
            "--output=json",
            "--output-fields=MESSAGE,_SYSTEMD_UNIT",
            timeout_seconds=FAILED_WRITES_TIMEOUT_SECONDS,
            capture_stdout=True,
            capture_stderr=True,
        )
    except ProgramError as error:
        if error.exit_code == 1 and not error.stderr:  # No entry matches.
            return []
        raise
    messages = []
    for entry in map(json.loads, filter(None, output.split("\n"))):
        message = entry.get("MESSAGE")
        if isinstance(message, list):  # It has colors, or is not valid UTF-8.
            message = bytes(message).decode(errors="replace")
        if unit := find_confined_unit(str(entry.get("_SYSTEMD_UNIT")), confined):
            messages.append((unit, str(message)))
    return messages[::-1]


def limit_to_publishable_path(root: Path, path: str) -> str:
    """Return a logged path up to its first missing part, or "" if it does not look like a path.

    What looks like a path in a log may also be the address of a request, with a token in it.
    """
    if not PUBLISHABLE_PATH_PATTERN.fullmatch(path):
        return ""
    if not path.startswith("/"):  # The program's working directory is not known.
        first_part = os.path.normpath(path).partition("/")[0]
        return "" if " " in first_part else first_part
    disk = LocalDisk(root, ())
    shown = PurePosixPath("/")
    for part in PurePosixPath(os.path.normpath(path)).parts[1:]:
        child = shown / part
        # A network share may hang, so nothing is read inside an excluded directory.
        is_known = str(child) in disk.excluded or (
            not disk.is_excluded(str(child)) and disk.read_status(str(child))
        )
        if not is_known:
            return str(shown if " " in part else child)
        shown = child
    return str(shown)


def read_failed_writes(root: Path, since: float) -> list[FailedWrite]:
    """Return the distinct failed writes after a Unix time, with no other text of the journal.

    Raises `OSError`, `TypeError` or `ValueError`.
    """
    confined = list_confined_units(root)
    messages = read_failure_messages(confined, since) if confined else []
    if not messages:
        return []
    shared = map(str, read_directories_conf(root).directories)
    return select_distinct_writes(
        write._replace(path=limit_to_publishable_path(root, write.path))
        for write in find_failed_writes(messages, [*shared, *list_home_caches(list_homes(root))])
    )


def choose_write_remedy(root: Path, write: FailedWrite) -> str:
    """Return the remedy that fits the directory of a failed write."""
    if not write.path.startswith("/"):
        return write.remedy
    directory = str(PurePosixPath(write.path).parent)
    if is_free_for_data(root, directory):
        advice = f"set {format_directories_line(root, [directory])} in [service]"
    elif not PurePosixPath(write.path).suffix and is_free_for_data(root, write.path):
        advice = (
            f"if {write.path} is a directory, set {format_directories_line(root, [write.path])} in"
            f" [service]. If it is a file with data, {advise_separate_directory(root, write.unit)}"
        )
    else:
        advice = (
            f"{directory} may hold code or files of the system, so do not share it. If the unit"
            f" writes data, {advise_separate_directory(root, write.unit)}"
        )
    return f"{advice}. List a directory in `local_directories` only if a move may lose its content"


def describe_failed_write(root: Path, write: FailedWrite) -> NodeWarning:
    """Return the warning about a failed write."""
    remedy = f"{choose_write_remedy(root, write)}. Then run {PUBLISH_COMMAND}"
    return NodeWarning("write_failed", write.message, remedy, unit=write.unit)


def read_version_time(paths: Paths) -> float | None:
    """Return when the node got its version of a `[service]`, or None if it has none installed."""
    times = []
    with contextlib.suppress(FileNotFoundError):
        if (paths.config_dir / "setup/service.json").exists():
            # A deploy in place changes only the second file, which a first boot does not write.
            for name in ("setup.done", "setup.version"):
                times.append((paths.config_dir / name).stat().st_mtime)
    return max(times, default=None)


def describe_failed_writes(paths: Paths) -> list[str]:
    """Return the warnings about the installed version as text, for `check`."""
    root = Path(paths.root)
    with contextlib.suppress(OSError, TypeError, ValueError):
        installed_at = read_version_time(paths)
        writes = read_failed_writes(root, installed_at) if installed_at else []
        return [str(describe_failed_write(root, write)) for write in writes]
    return []
