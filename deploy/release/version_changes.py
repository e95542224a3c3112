"""Say how two versions of the service differ, by the names that the operator has written.

The nodes get `[service]` as a generated description, and each directory as an archive.
"""

import io
import json
import zipfile
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from hashlib import sha256
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from agent.config.installed_secrets import SECRET_NAMES_FILE
from agent.config.release import PublishedVersion, Release
from agent.version.download.parts import PART_BYTES
from agent.version.install.description import (
    BASE_NAME,
    CHECK_PROGRAM_NAME,
    DESCRIPTION_NAME,
    INSTALLER_NAME,
    LISTEN_PREFIX,
)
from deploy.cluster.service import Service
from deploy.release.backup_job import add_backup_job
from deploy.release.directory_steps import is_below
from deploy.release.parts import merge_digests_of_parts
from deploy.release.signing import ENCRYPTION_OVERHEAD_BYTES, run_openssl_enc
from deploy.release.site_releases import ReleaseSite
from deploy.release.version_encryption import (
    decrypt_checksums,
    decrypt_secrets,
    get_version_file_path,
    parse_checksums,
)

SERVICE_KEYS = (
    *("packages", "units", "keep_running", "directories", "local_directories"),
    *("check", "silence_seconds"),
)
MAX_LISTED_FILES = 20
"""A directory with more changes than this is named as a whole."""


class LocalVersion(NamedTuple):
    """The files of a version that this computer has built, and its `[service]` table."""

    setup: Mapping[str, bytes] = {}
    service: Service | None = None
    secret_paths: tuple[str, ...] = ()  # These files are checked for outdated values.


class VersionChanges(NamedTuple):
    """How the files and secrets of two releases differ."""

    lines: list[str]
    replaces_secret: bool  # A published secret is changed or removed.


class Version:
    """The files of one version, sorted into those of `[service]` and the other setup files."""

    def __init__(
        self,
        application: PublishedVersion | None,
        key_file: Path,
        read: Callable[[str], bytes | None],
    ) -> None:
        """Take the digests from `application`. `read` returns a file by its name, or None."""
        self._read = read
        self._checksums = parse_checksums(decrypt_checksums(application, key_file)[1])
        self.digests = merge_digests_of_parts(self._checksums)
        self.has_service = INSTALLER_NAME in self.digests
        description = self.read(DESCRIPTION_NAME) if self.has_service else None
        self.table: dict[str, Any] = json.loads(description or "{}")
        self.archives: dict[str, str] = self.table.get("archives", {})
        # This maps each path on the node to the name of its file in the version.
        self.sources: dict[str, str] = self.table.get("files", {}) | self.archives

    @property
    def is_readable(self) -> bool:
        """Whether it is known what the version's files are for."""
        return bool(self.table) or not self.has_service

    def read(self, name: str) -> bytes | None:
        """Return a file, or None if it is unavailable, damaged or cut into parts."""
        content = self._read(name) if name in self._checksums else None
        if content is None or sha256(content).hexdigest() != self._checksums[name]:
            return None
        return content

    def list_setup_files(self) -> dict[str, str]:
        """Return the digests of the files in the setting `setup`, by name."""
        others = {SECRET_NAMES_FILE, *self.sources.values()}
        if self.has_service:
            others.update([DESCRIPTION_NAME, INSTALLER_NAME, CHECK_PROGRAM_NAME, BASE_NAME])
        return {name: digest for name, digest in self.digests.items() if name not in others}

    def list_sources(self) -> dict[str, str]:
        """Return the digests of the unit files and the `files`, by their paths on the node."""
        return {path: self.digests[name] for path, name in self.sources.items()}

    def list_directory(self, path: str) -> dict[str, tuple[int, int]] | None:
        """Return the checksum and the mode of each file in a directory, or None if unknown."""
        content = self.read(self.archives[path]) if path in self.archives else None
        if content is None:
            return None
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            return {item.filename: (item.CRC, item.external_attr) for item in archive.infolist()}

    def list_files_below(self, directory: str) -> list[str]:
        """Return the paths on the node of this version's files and links inside a directory."""
        paths = list(self.table.get("files", ()))
        for target, name in self.archives.items():
            if PurePosixPath(directory).is_relative_to(target) or is_below(target, directory):
                parts = self.table.get("parts", {}).get(name, [name])
                content = b"".join(self.read(part) or b"" for part in parts)
                with zipfile.ZipFile(io.BytesIO(content)) as archive:
                    paths += [f"{target}/{entry}" for entry in archive.namelist()]
        return [path for path in paths if is_below(path, directory)]


def compare_version_entries(
    before: Release | None, after: Release, key_file: Path, site: ReleaseSite, local: LocalVersion
) -> VersionChanges:
    """Name the files, the keys of `[service]` and the secrets that a release changes.

    The `site` has the files of the release `before`, and `local` has those of the new one.
    """
    old = before.application if before else None
    new = after.application
    if (old and old.version) == (new and new.version):
        return VersionChanges([], replaces_secret=False)
    old_version = Version(old, key_file, partial(download_file, site, old, key_file))
    new_version = Version(new, key_file, local.setup.get)
    old_secrets = decrypt_secrets(old, key_file)
    new_secrets = decrypt_secrets(new, key_file) or {}
    lines = [
        *describe_versions(old_version, new_version, local.service),
        *describe_entries("secret ", old_secrets or {}, new_secrets),
    ]
    if old_secrets is None or (old and not old_version.digests):
        lines.append(
            "warning: this release replaces all published files and secrets, which"
            " this computer cannot decrypt."
        )
    keeps_secrets = old_secrets is not None and old_secrets.items() <= new_secrets.items()
    return VersionChanges(lines, replaces_secret=not keeps_secrets)


def download_file(
    site: ReleaseSite, application: PublishedVersion | None, key_file: Path, name: str
) -> bytes | None:
    """Return a decrypted file of a published version, or None if the site lacks it."""
    if not application:
        return None
    path = get_version_file_path(application, name)
    file = site.read(path, PART_BYTES + ENCRYPTION_OVERHEAD_BYTES)
    return run_openssl_enc("-d", key_file, file.data).stdout if file else None


def describe_versions(old: Version, new: Version, service: Service | None) -> Iterator[str]:
    """Yield a line for each difference between the files of two versions."""
    if not old.is_readable or not new.is_readable:
        yield "The changed files cannot be listed, because the site lacks the published version."
        return
    for key in SERVICE_KEYS:
        default: object = None if key == "keep_running" else []
        before, after = (version.table.get(key, default) for version in (old, new))
        if old.has_service and new.has_service and before != after:
            yield f"[service] {key}: {format_value(before)} -> {format_value(after)}"
    if old.has_service != new.has_service:
        yield f"[service]: {'added' if new.has_service else 'removed'}"
    elif old.table.get("revision") != new.table.get("revision"):
        yield "[service]: installed again, because active-passive has a different installer"
    yield from describe_entries("file ", old.list_setup_files(), new.list_setup_files())
    yield from describe_sources(old, new, add_backup_job(service).files if service else {})


def format_value(value: object) -> str:
    """Return a value of `[service]` as in cluster.toml, or describe the default check."""
    if isinstance(value, str) and value.startswith(LISTEN_PREFIX):
        return f"whether port {value.removeprefix(LISTEN_PREFIX)} is open"
    return "not set" if value is None else json.dumps(value, ensure_ascii=False)


def describe_sources(old: Version, new: Version, files: Mapping[str, str]) -> Iterator[str]:
    """Yield the lines for the unit files, and for the entries of the key `files`."""
    local_names = {str(PurePosixPath(path)): name.rstrip("/") for path, name in files.items()}
    for path, change in find_changes(old.list_sources(), new.list_sources()).items():
        # Only the path on the node is left of a removed entry. A unit file has the same name there.
        name = path if change == "removed" else local_names.get(path, PurePosixPath(path).name)
        lines = []
        if change == "changed" and (after := new.list_directory(path)):
            before = old.list_directory(path) or after
            lines = list(describe_entries(f"file {name}/", before, after))
        if 0 < len(lines) <= MAX_LISTED_FILES:
            yield from lines
        else:
            is_directory = path in (old if change == "removed" else new).archives
            yield f"{'directory' if is_directory else 'file'} {name}: {change}"


def describe_entries(
    prefix: str, before: Mapping[str, object], after: Mapping[str, object]
) -> Iterator[str]:
    """Yield a line such as "secret db-password: changed" for each entry that differs."""
    for name, change in find_changes(before, after).items():
        yield f"{prefix}{name}: {change}"


def find_changes(before: Mapping[str, object], after: Mapping[str, object]) -> dict[str, str]:
    """Return "added", "removed" or "changed" for each entry that differs, sorted by name."""
    changes = {}
    for name in sorted({*before, *after}):
        if name not in before:
            changes[name] = "added"
        elif name not in after:
            changes[name] = "removed"
        elif before[name] != after[name]:
            changes[name] = "changed"
    return changes
