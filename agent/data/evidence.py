"""The sources of evidence that the service keeps files in a place. Each yields its findings."""

import contextlib
import math
import os
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from agent.data.activity import list_open_files
from agent.data.local_disk import list_ancestors
from agent.data.mount_table import list_volumes, read_mount_table
from agent.data.profile import GENERIC_USER_IDS
from agent.data.root_files import RootGuess
from agent.data.scope import SearchScope
from agent.data.unlisted import GUESSED

MAILBOXES = "/var/mail/"
"""These need no entry by default, but the service may have a mail server that is not well known."""
NAMED_VOLUME_PATTERN = re.compile(r"/var/lib/(containers/storage|docker)/volumes/[^/]+/_data")


class Finding(NamedTuple):
    """A directory, and a key of `EVIDENCE_TEXTS`."""

    path: str
    evidence: str


class ServiceUse(NamedTuple):
    """Which files the running service has written. By default, it has never run."""

    since: float = math.inf
    writer_ids: Collection[int] = ()
    root_guess: RootGuess = RootGuess()


def find_named_places(scope: SearchScope) -> Iterator[Finding]:
    """Yield the places that a unit or a package names."""
    for name, evidence in scope.profile.known_places.items():
        # Only a mail server declares a directory of its own among the mailboxes.
        if name.startswith(MAILBOXES) and scope.is_on_unlisted_disk(name):
            yield Finding(name, evidence)
        if scope.disk.is_excluded(name) or scope.disk.is_excluded(path := scope.resolve(name)):
            continue
        is_partly_listed = path in scope.divided and path not in scope.code_directories
        if evidence == "declared" or (scope.disk.locate(path).is_dir() and not is_partly_listed):
            yield Finding(path, evidence)


def find_volumes(scope: SearchScope, pid: str) -> Iterator[Finding]:
    """Yield the directories that the container of a process may write to."""
    for path in list_volumes(read_mount_table(scope.root, pid), scope.disk.mounts):
        if NAMED_VOLUME_PATTERN.fullmatch(path):
            # The lab keeps Podman's store in memory, so only the volume's own mount counts.
            is_listed = not scope.listed.isdisjoint(list_ancestors(path))
            is_data = not is_listed and path not in scope.disk.excluded
        elif f"{path}/".startswith(MAILBOXES):
            is_data = scope.is_on_unlisted_disk(path)
        else:
            is_data = not scope.disk.is_excluded(path) and not scope.has_code(path)
        if is_data and path != "/" and scope.disk.locate(path).is_dir():
            yield Finding(path, "volume")


def find_open_files(scope: SearchScope, pid: str) -> Iterator[Finding]:
    """Yield the directory of each file that a process has open for writing."""
    for link, target in list_open_files(scope.root, pid):
        path = target.removeprefix(scope.disk.prefix)
        file = scope.disk.locate(path)
        with contextlib.suppress(OSError):  # The file is closed or deleted.
            if scope.is_unlisted_file(path) and file.samefile(link):
                yield Finding(scope.find_data_directory(path, file.stat().st_uid), "open")


def find_changed_open_files(
    scope: SearchScope, open_paths: Iterable[str], since: float
) -> Iterator[Finding]:
    """Yield the directory of each of the service's open files that has changed after `since`."""
    for path in open_paths:
        if not scope.disk.is_excluded(path) and scope.is_unlisted_file(path):
            status = scope.disk.read_status(path)
            if status and status.st_mtime > since and may_be_data(scope, path):
                yield Finding(scope.find_data_directory(path, status.st_uid), "open")


def may_be_data(scope: SearchScope, path: str) -> bool:
    """Return whether a file is neither a log nor one of the version's own."""
    return not path.endswith(".log") and path not in scope.installed_files


def judge_directory(scope: SearchScope, path: str, user_id: int) -> Finding | None:
    """Return a finding if a directory belongs to an account of this version, or else None."""
    is_leftover = not scope.profile.leftovers.isdisjoint(list_ancestors(path))
    is_owned = user_id in scope.profile.owner_ids and not is_leftover
    return Finding(path, "owned") if is_owned else None


def judge_new_file(scope: SearchScope, path: str, user_id: int, use: ServiceUse) -> Finding | None:
    """Return a finding if the service may have written a file, or else None."""
    if user_id in GENERIC_USER_IDS:
        evidence = GUESSED
        is_written = use.root_guess.matches(path) and not path.startswith(f"{scope.document_root}/")
    else:
        evidence = "written"
        is_written = user_id in use.writer_ids
    if is_written and may_be_data(scope, path):
        return Finding(scope.find_data_directory(path, user_id), evidence)
    return None


def find_on_disk(
    scope: SearchScope, use: ServiceUse, known: Iterable[Finding], resume_at: Sequence[str] = ()
) -> list[Finding]:
    """Return the directories of the service's accounts, and those of the files it has written.

    The walk does not enter a directory that is certain already, such as one of the `known`.
    """
    findings: dict[Finding, None] = {}
    certain = {finding.path for finding in known}

    def add(finding: Finding | None) -> None:
        if finding:
            findings[finding] = None
            if finding.evidence != GUESSED:
                certain.add(finding.path)

    def visit(path: str, entry: os.DirEntry[str]) -> bool:
        if entry.is_dir(follow_symlinks=False):
            if path in scope.divided:
                return True
            if scope.is_unused_home(path):
                return False
            add(judge_directory(scope, path, entry.stat(follow_symlinks=False).st_uid))
            return path not in certain
        if use.since < math.inf and entry.is_file(follow_symlinks=False):
            status = entry.stat(follow_symlinks=False)
            if status.st_mtime > use.since:
                add(judge_new_file(scope, path, status.st_uid, use))
        return False

    scope.disk.walk(visit, resume_at=resume_at)
    return list(findings)
