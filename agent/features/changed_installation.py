"""Warns if somebody has undone a part of what `[service]` installed on this node.

The node then differs from its peers, which only a failover would show.
"""

import contextlib
import hashlib
import json
import os
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from agent.data.listed_places import EVERYWHERE
from agent.directories.conf import read_directories_conf
from agent.features.periodic_check import PeriodicCheck
from agent.packages.service_packages import (
    read_database_version,
    read_listed_packages,
    read_service_packages,
)
from agent.rules.effects import CycleResult
from agent.util.files import read_optional_text, try_write_atomic
from agent.util.json_codec import read_json, to_json
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths
from agent.util.state_file import StateFile
from agent.version.install.installed_paths import find_installed_entry

MAX_EDITED_FILES = 3
REPEAT_INSTALLATION = (
    "run `rm /etc/bootstrap/setup.done; systemctl start setup`. If the node is active, that moves"
    " the service"
)


class PackageRecord(NamedTuple):
    """What has become of the service's `packages` since the installation that ended at a time."""

    installed_at: Annotated[float, "installed_at"] = 0.0
    present: Annotated[tuple[str, ...], "present"] = ()
    # A package stays here even if it is installed again, because a purge deletes its settings.
    removed: Annotated[tuple[str, ...], "removed"] = ()


def read_installation_time(paths: Paths) -> float | None:
    """Return when `[service]` was installed, or None if it is being installed or is not used."""
    with contextlib.suppress(FileNotFoundError):
        if (paths.config_dir / "setup/service.json").exists():
            return (paths.config_dir / "setup.done").stat().st_mtime
    return None


class FileScan(NamedTuple):
    """The result of the last search for edited files, and a digest of what it has depended on."""

    digest: Annotated[str, "digest"] = ""
    edited: Annotated[tuple[str, ...], "edited"] = ()


def list_edited_files(paths: Paths, installed_at: float) -> list[str]:
    """Return the first few of the service's files and links that were edited or deleted.

    `installed_at` is when the whole installation ended, including the operator's setup script.
    """
    # A build has thousands of files, for which `read_json` and pathlib would take most of the time.
    records = {}
    with contextlib.suppress(ValueError, TypeError):
        text = read_optional_text(paths.config_dir / "installer/files.json")
        records = dict(json.loads(text or "{}"))
    root = str(paths.root).rstrip("/")
    # A version that has failed may have shared a directory in which this one has placeholders.
    shared = tuple(f"{path}/" for path in read_directories_conf(paths.root).stale_local_copies)
    # The service may rewrite its files in these. With "/", they say nothing about a single file.
    service = read_json(paths.config_dir / "setup/service.json", Mapping[str, Any]) or {}
    local = [path for path in service.get("local_directories", ()) if path != EVERYWHERE]
    skipped = (*shared, *(f"{prefix}{path}/" for path in local for prefix in ("", "/.")))
    touched = {}
    for recorded_path in records:
        if recorded_path.startswith(skipped):  # A link is recorded as /./PATH.
            continue
        try:
            status = os.lstat(root + recorded_path)
        except OSError:
            touched[recorded_path] = (0, 0)
            continue
        # A change before the end of the installation is the setup script's, and is intended.
        if status.st_ctime > installed_at:
            touched[recorded_path] = (status.st_ino, status.st_ctime_ns)

    # `chown -R` touches every file. They are read again only if one of them has changed since.
    scan_path = paths.runtime_dir / "edited_files.json"
    scan = read_json(scan_path, FileScan) or FileScan()
    digest = hashlib.sha256(ascii((installed_at, touched)).encode()).hexdigest()
    if scan.digest != digest:
        edited = sorted(
            os.path.normpath(name)
            for name in touched
            if find_installed_entry(Path(root + name), records[name]) is None
        )
        # The agent has a private /var/tmp, so files in the real one would seem to be deleted.
        edited = [name for name in edited if not name.startswith("/var/tmp/")]  # noqa: S108
        scan = FileScan(digest, tuple(edited[: MAX_EDITED_FILES + 1]))
        try_write_atomic(scan_path, json.dumps(to_json(scan)))
    return list(scan.edited)


def find_restore_command(paths: Paths, edited_file: str) -> str | None:
    """Return the command that restores an edited file, or None if only a reinstallation does.

    Copying the original back needs no failover, so it is preferred to reinstalling the service.
    """
    service = read_json(paths.config_dir / "setup/service.json", Mapping[str, Any]) or {}
    source = service.get("files", {}).get(edited_file)
    is_deleted = not Path(paths.root, edited_file.removeprefix("/")).exists()
    if not source or source in service.get("parts", {}):
        return None
    # The installer rewrites a cron file. The jobs of the original would run on a passive node too.
    if edited_file.startswith("/etc/cron"):
        return None
    # `cp` would not restore a deleted file's mode, nor what a setup script has changed in the file.
    if is_deleted or service.get("script"):
        return None
    return shlex.join(["cp", f"/etc/bootstrap/setup/{source}", edited_file])


class ChangedInstallationFeature(PeriodicCheck):
    """Looks for edited `files` and for removed `packages`."""

    def start_run(self) -> None:
        """Load the record of the packages."""
        super().start_run()
        self.record = StateFile(self.paths.config_dir / "installer/packages.json", PackageRecord())
        self.seen_database_version: object = None

    def get_package_record(self, installed_at: float) -> PackageRecord:
        """Return the record of the packages, or an empty one if it is of an older installation."""
        record = self.record.value
        return record if record.installed_at == installed_at else PackageRecord()

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Record which of the service's Debian packages were removed, for a later warning.

        This happens whenever dpkg's database changes. The periodic check would miss a package that
        was purged, which deletes its settings, and then quickly installed again.
        """
        # This is None while the service is being installed, which may itself remove packages.
        service_installed_at = read_installation_time(self.paths)
        database_version = read_database_version(self.paths)
        if service_installed_at and database_version != self.seen_database_version:
            self.record_removed_packages(service_installed_at)
            self.seen_database_version = database_version
        return super().after_cycle(result)

    def record_removed_packages(self, installed_at: float) -> None:
        """Save which of the service's listed packages are installed, and which have disappeared."""
        previous = self.get_package_record(installed_at)
        present = read_service_packages(self.paths).keys() & read_listed_packages(self.paths)
        removed = set(previous.removed) | (set(previous.present) - present)
        record = PackageRecord(installed_at, tuple(sorted(present)), tuple(sorted(removed)))
        self.record.save(record)

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield warnings about the service's packages and files that were changed by hand."""
        installed_at = read_installation_time(self.paths)
        if not installed_at:
            return
        if removed := self.get_package_record(installed_at).removed:
            yield NodeWarning(
                "package_removed",
                f"{', '.join(removed)} was removed after the service had been installed, so"
                " its settings may be gone",
                f"to install the service again, {REPEAT_INSTALLATION}",
                blocks_takeover=True,
                is_disruptive=True,
            )
        if self.paths.switch_journal.exists():
            return  # The files and their record may be of different versions.
        if edited := list_edited_files(self.paths, installed_at):
            names = ", ".join(edited[:MAX_EDITED_FILES])
            if len(edited) > MAX_EDITED_FILES:
                names += " and more"
            undo = REPEAT_INSTALLATION
            if command := find_restore_command(self.paths, edited[0]):
                undo = f"run `{command}`, and reload the program that reads the file"
            yield NodeWarning(
                "file_edited",
                f"{names} was edited or deleted on the node, which now differs from its peers",
                f"to keep the edit, make it in your own copy and publish that. To undo it, {undo}",
                is_disruptive=command is None,
            )
