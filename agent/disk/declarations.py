"""Record on this node which directories the service must have from the shared disk.

The record is a drop-in for active-disk.service. Older agents know nothing of these directories,
and replace disk.py. They leave the drop-in alone, and it runs a copy of this program. So the
service keeps its directories after the cluster has gone back to an older agent.
"""

import contextlib
import fcntl
import os
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.disk.filesystem import run_disk_command
from agent.disk.path_rules import find_broken_path_rule

STORE_NAME = "cluster-directories"  # This directory of the disk holds all the bound directories.
PROGRAM_PATH = Path("/etc/bootstrap/disk.py")
DISK_COMMAND = f"python3 {PROGRAM_PATH}"
DROP_IN_PATH = Path("/etc/systemd/system/active-disk.service.d/directories.conf")
PROGRAM_COPY_PATH = Path("/etc/bootstrap/disk-directories.py")
DECLARATION_KEY = "X-Directory="  # systemd ignores settings that begin with X-.
STORED_KEY = "X-Stored="
DEPENDENCY_KEY = "Before="
RELOAD_TIMEOUT_SECONDS = 90
LOCK_POLLS_PER_SECOND = 10

MAX_NAME_BYTES = 200  # A file name has at most 255 bytes, and this leaves room for a prefix.

DROP_IN_TEMPLATE = """\
# Written by `disk.py bind` (docs/disk.md). Do not edit or delete this file: without it, an older
# agent would start the service with this node's stale directories.
[Unit]
{declarations}
[Service]
ExecStartPre=/usr/bin/python3 -B {program} mount-directories
ExecStopPost=
ExecStopPost=/usr/bin/python3 -B {program} leave
"""


class RefusalError(Exception):
    """Raised when a request is wrong or could lose data. The message names the next step."""


class Declarations(NamedTuple):
    """What this node has recorded about the directories on the shared disk."""

    directories: frozenset[Path]
    """The service does not start unless these directories are mounted from the disk."""
    stored: frozenset[Path]
    """The directories that this node has seen on the disk. Their local copies are out of use."""
    dependencies: frozenset[str]
    """The units that the service depends on. They start only after the directories are mounted."""


def encode_directory_name(directory: Path) -> str:
    """Return a directory's name on the shared disk, such as `var-lib-mysql` for /var/lib/mysql."""
    return str(directory)[1:].replace("-", "%2d").replace("/", "-")


def decode_directory_name(name: str) -> Path:
    """Return the path for a name on the shared disk, such as /var/lib/mysql for `var-lib-mysql`."""
    return Path("/" + name.replace("-", "/").replace("%2d", "-"))


def find_path_problem(directory: Path) -> str | None:
    """Return a message if a directory with this path cannot be on the shared disk, or else None."""
    if problem := find_broken_path_rule(directory):
        return problem
    name = encode_directory_name(directory)
    if name.startswith("."):
        return f"{directory} cannot be on the shared disk, because the path begins with `/.`"
    if len(name) > MAX_NAME_BYTES:
        return f"{directory} cannot be on the shared disk, because the path is too long"
    return None


def validate_directory(directory: Path, others: Iterable[Path]) -> None:
    """Raise `RefusalError` unless the directory can be on the shared disk along with `others`."""
    if problem := find_path_problem(directory):
        raise RefusalError(problem)
    real_path = directory.resolve()
    if real_path != directory:
        raise RefusalError(
            f"{directory} cannot be on the shared disk, because the path contains a symbolic link."
            f" Specify {real_path} instead"
        )
    for other in set(others) - {directory}:
        if other.is_relative_to(directory) or directory.is_relative_to(other):
            raise RefusalError(
                f"{directory} overlaps with {other}. Directories that are mounted from the shared"
                " disk must not contain each other"
            )


def read_declarations() -> Declarations:
    """Return this node's record of the directories on the shared disk."""
    try:
        lines = DROP_IN_PATH.read_text(encoding="utf-8").splitlines()
    except FileNotFoundError:
        lines = []

    def list_values(key: str) -> list[str]:
        return [line.removeprefix(key) for line in lines if line.startswith(key)]

    return Declarations(
        directories=frozenset(map(Path, list_values(DECLARATION_KEY))),
        stored=frozenset(map(Path, list_values(STORED_KEY))),
        dependencies=frozenset(list_values(DEPENDENCY_KEY)),
    )


def render_drop_in(declarations: Declarations) -> str:
    """Return a drop-in for the shared disk's unit that lists the directories to mount from it."""
    text = ""
    for directory in sorted(declarations.directories):
        # systemd names a mount unit after its path, escaped as by `systemd-escape --path`.
        mount_unit = encode_directory_name(directory).replace("%2d", r"\x2d").replace("+", r"\x2b")
        # Without this order, a shutdown would unmount the directory while the service still runs.
        text += f"{DECLARATION_KEY}{directory}\nAfter={mount_unit}.mount\n"
    text += "".join(f"{STORED_KEY}{directory}\n" for directory in sorted(declarations.stored))
    text += "".join(f"{DEPENDENCY_KEY}{unit}\n" for unit in sorted(declarations.dependencies))
    return DROP_IN_TEMPLATE.format(declarations=text, program=PROGRAM_COPY_PATH)


def sync_directory(directory: Path) -> None:
    """Make the names in a directory survive a power cut."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def replace_file(path: Path, content: bytes, mode: int = 0o644) -> None:
    """Replace a file atomically, so that a power cut leaves the old or the new content."""
    staged_path = path.with_name(f".{path.name}.new")
    with staged_path.open("wb") as file:
        file.write(content)
        file.flush()
        os.fchmod(file.fileno(), mode)
        os.fsync(file.fileno())
    staged_path.replace(path)
    sync_directory(path.parent)


@contextlib.contextmanager
def lock_directory(directory: Path, timeout_seconds: int = 5) -> Iterator[None]:
    """Hold an exclusive lock on a directory. Raise `RefusalError` if it stays locked."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        for _ in range(timeout_seconds * LOCK_POLLS_PER_SECOND):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            time.sleep(1 / LOCK_POLLS_PER_SECOND)
        else:
            raise RefusalError(
                f"Another disk.py process has locked {directory}. Try again when that process has"
                " finished"
            )
        yield
    finally:
        os.close(fd)


def reload_systemd() -> None:
    """Make systemd read the unit files again."""
    run_disk_command("systemctl", "daemon-reload", timeout_seconds=RELOAD_TIMEOUT_SECONDS)


def update_declarations(
    *,
    added: Iterable[Path] = (),
    stored: Iterable[Path] = (),
    removed: Iterable[Path] = (),
    dependencies: frozenset[str] | None = None,
) -> None:
    """Add to or remove from the list of directories that this node mounts from the shared disk.

    A directory on that list is called declared. The list is stored in a systemd drop-in, which runs
    a copy of this program to mount the directories. The copy keeps working if a downgrade of the
    agent replaces the original. An empty list needs neither the drop-in nor the copy.

    The `stored` directories are added too, and are recorded as being on the disk.
    """
    with lock_directory(PROGRAM_PATH.parent):
        before = read_declarations()
        all_stored = before.stored.difference(removed).union(stored)
        after = Declarations(
            directories=before.directories.difference(removed).union(added, all_stored),
            stored=all_stored,
            dependencies=before.dependencies if dependencies is None else dependencies,
        )
        program = Path(sys.argv[0]).read_bytes()
        is_copy_current = PROGRAM_COPY_PATH.exists() and PROGRAM_COPY_PATH.read_bytes() == program
        if after.directories and not is_copy_current:
            replace_file(PROGRAM_COPY_PATH, program)
        if after == before or not (before.directories or after.directories):
            return
        if after.directories:
            DROP_IN_PATH.parent.mkdir(exist_ok=True)
            sync_directory(DROP_IN_PATH.parent.parent)
            replace_file(DROP_IN_PATH, render_drop_in(after).encode())
        else:
            DROP_IN_PATH.unlink()
            sync_directory(DROP_IN_PATH.parent)
    reload_systemd()
    if not after.directories:
        PROGRAM_COPY_PATH.unlink(missing_ok=True)
