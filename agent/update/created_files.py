"""Tracks the files that the cluster has created on a node, so that it touches no others.

A path enters the manifest before the file is written, which covers interrupted installations. The
manifest has the format of `sha256sum`. A recently replaced file has two lines, old and new.
"""

import hashlib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from agent.util.files import hash_file, read_optional_text, write_atomic
from agent.util.paths import Paths

MANIFEST_LINE_PATTERN = re.compile(r"^([0-9a-f]{64})  (/[!-~]{1,250})$", re.MULTILINE)
"""A line of another form is damaged, and is ignored."""

INSTALLER_FILES = (
    "/etc/bootstrap/download.py",
    "/etc/bootstrap/install.sh",
    "/etc/systemd/system/install.service",
)
"""cloud-init or join.sh writes these files to start the installation."""

SCRIPT_STATE_FILES = """
    before first-boot has_patch_window join.log joined kept_back patched patched.tmp __pycache__
    setup setup.before setup.done setup.failed setup.run setup.said setup.secret setup.tries
    setup.apt setup.enabled setup.hidden setup.lines setup.others setup.scans setup.version
    secrets.names secrets.version setup.problem installer patch_trial.json planned_updates
    setup.proven setup.cron setup.cron-watch setup.cron-disabled setup.cron-version
    switch.json switch.journal switch.work
"""
"""The scripts and setup.py keep these files in /etc/bootstrap, next to the agent's own."""

FileDigests = dict[Path, set[str]]
"""The SHA-256 digests that the cluster wrote to each path. An empty set matches any content."""


class FileConflict(NamedTuple):
    """A file that an update would overwrite, although the cluster has not created it."""

    path: Path

    def __str__(self) -> str:
        return f"{self.path} already exists and was not created by the cluster; rename the file"


def read_owned_files(paths: Paths) -> FileDigests:
    """Return the files that the cluster has created on this node, with their known digests.

    They are listed in the manifest, a file in the format of `sha256sum`. Files that were installed
    without a manifest entry get an empty set of digests, which matches any content.
    """
    manifest = read_optional_text(paths.manifest)
    owned: FileDigests = {}
    for digest, name in MANIFEST_LINE_PATTERN.findall(manifest or ""):
        owned.setdefault(Path(paths.root, name[1:]), set()).add(digest)
    # During the first installation, the installer's own files are not in the manifest yet.
    names = () if paths.installed_flag.exists() else INSTALLER_FILES
    return owned | {Path(paths.root, name[1:]): set() for name in names}


def find_file_conflict(paths: Paths, files: Mapping[Path, str]) -> FileConflict | None:
    """Return the first of the files that the cluster may not overwrite, or None."""
    # loader.conf belongs to the operator, but a release may change single settings in it.
    writable = {*read_owned_files(paths), paths.loader_conf}
    for path, text in files.items():
        if path in writable or not os.path.lexists(path):
            continue
        # A file with the right text is the cluster's: the manifest may be from an old backup.
        if read_optional_text(path) != text:
            return FileConflict(path)
    return None


def is_file_unmodified(path: Path, digests: set[str]) -> bool:
    """Return whether a file matches one of the digests, or True if no digest is known."""
    return not digests or hash_file(path) in digests


def update_manifest(paths: Paths, files: Mapping[Path, str]) -> None:
    """Add the checksums of files about to be written to the list of installed files (manifest).

    A file that is about to change gets both its old and its new SHA-256, so it is recognized even
    if the installation is interrupted. Raises `OSError`.

    A file with empty text is about to be deleted, and leaves the manifest. A file that the
    operator has edited is backed up first.
    """
    owned = read_owned_files(paths)
    lines = set()
    for path in {*owned, *files} - {paths.loader_conf}:
        recorded_digests = owned.get(path, set())
        current_digest = hash_file(path)
        digests = {current_digest} if current_digest else set()
        if current_digest and not is_file_unmodified(path, recorded_digests):
            # The operator edited this file. Its content must not be recorded as the cluster's.
            digests = recorded_digests
            if path in files:
                write_atomic(get_backup_path(path), path.read_bytes())
        if files.get(path):
            digests = digests | {hashlib.sha256(files[path].encode()).hexdigest()}
        elif path in files:
            continue
        for digest in digests:
            lines.add(f"{digest}  /{path.relative_to(paths.root)}\n")
    sorted_by_path = sorted(lines, key=lambda line: line.partition("  ")[2])
    write_atomic(paths.manifest, "".join(sorted_by_path), sync=True)


def get_backup_path(path: Path) -> Path:
    """Return the backup path for an edited file. Programs ignore names that end in a tilde."""
    return path.with_name(f"{path.name}~")


def find_edited_file_warning(paths: Paths) -> str | None:
    """Return a warning if an update has replaced a file that the operator edited, or None.

    An update saves a backup only of a file that was edited, so any backup causes the warning.
    """
    for path in read_owned_files(paths):
        backup_path = get_backup_path(path)
        if backup_path.exists():
            return (
                f"an update overwrote local edits, which are saved in {backup_path}: move the"
                " edits to a drop-in or a file of your own, then delete the saved copy"
            )
    return None


def list_state_files(paths: Paths) -> list[Path]:
    """Return the state files of the agent and its scripts, except the heartbeat pages."""
    directories = (paths.config_dir, paths.document_root, paths.logfile.parent)
    known_paths = [value for value in vars(paths).values() if isinstance(value, Path)]
    agent_files = [path for path in known_paths if path.parent in directories]
    return agent_files + [paths.config_dir / name for name in SCRIPT_STATE_FILES.split()]
