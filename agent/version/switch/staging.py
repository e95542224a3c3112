"""Downloads a version beside the installed one, and prepares each file that differs.

The result must be what the installer would leave on a new VM. deploy/release/version_base.py makes
sure that the two versions differ in nothing else.
"""

import contextlib
import copy
import json
import os
import shutil
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from agent.config.installed_secrets import SECRET_NAMES_FILE
from agent.util.files import EXECUTABLE_PREFIXES, hash_blocks, hash_file, write_atomic
from agent.util.free_space import validate_free_space
from agent.version.download.fetch_files import download_file
from agent.version.download.parts import PART_BYTES, is_part
from agent.version.download.store_secrets import (
    decrypt_secrets,
    find_released_version,
    has_other_content,
)
from agent.version.install.description import (
    BASE_NAME,
    DESCRIPTION_NAME,
    NodeService,
    is_build_path,
)
from agent.version.install.installed_paths import (
    LINK_PATH_PREFIX,
    LINK_TARGET_PREFIX,
    find_installed_entry,
)
from agent.version.install.own_files import (
    FILES_STATE_FILE,
    back_up_destinations,
    copy_atomically,
    get_backup_path,
    iter_content,
    list_parent_directories,
)
from agent.version.install.placeholders import list_placeholders
from agent.version.install.room import round_up_to_blocks
from agent.version.install.setup_state import (
    VERSION_HASH_CHARS,
    SetupError,
    SetupPaths,
    read_checksums,
)
from agent.version.install.sources import Link, OperatorFiles, SourceFile, read_operator_files
from agent.version.install.state_files import STATE_DIR, load_state_file
from agent.version.install.subdirectories import (
    SUBDIRECTORIES_STATE_FILE,
    read_created_subdirectories,
    select_obsolete_subdirectories,
    select_own_subdirectories,
)
from agent.version.install.units import BUILD_ID_PATH, is_own_service_file
from agent.version.switch.journal import Journal, WorkDirectories, sync_switched_files
from agent.version.switch.order import SwitchOrder

PARALLEL_DOWNLOADS = 4
SPARE_BYTES = 16 << 20  # The service keeps running, so the staging must not fill a disk.


class NeedsInstallerError(Exception):
    """Only the installer can give this node the version."""


class NewFile(NamedTuple):
    """The new form of a regular file."""

    content: bytes | SourceFile
    model: Path | None = None  # If this file exists, the new one gets its owner and mode.
    mode: int = 0o644


Changes = dict[str, NewFile | Link | Path | None]
"""The new form of each absolute path. A `Path` names a file to reuse, and None deletes."""


def download_version(paths: SetupPaths, order: SwitchOrder, site_url: str) -> SetupPaths:
    """Download the files that the node lacks, and return paths that describe the new version."""
    staged = copy.copy(paths)
    for name in ("files_dir", "work_dir", "version", "setup_checksums", "failure"):
        setattr(staged, name, paths.switch_work_dir / name)
    staged.files_dir.mkdir()
    staged.work_dir.mkdir()
    write_atomic(staged.version, f"{order.version[-VERSION_HASH_CHARS:]}\n")
    write_atomic(staged.setup_checksums, order.checksums)
    checksums = read_checksums(staged.setup_checksums)
    missing = [name for name in checksums if hash_file(paths.files_dir / name) != checksums[name]]
    part_count = sum(map(is_part, [*checksums, *missing]))  # Joining the parts copies them.
    validate_free_space(paths.config_dir, PART_BYTES * part_count + SPARE_BYTES)

    def download(name: str) -> None:
        own = copy.copy(staged)
        own.download = paths.switch_work_dir / f"download-{name}"
        download_file(own, site_url, name, checksums[name])

    with ThreadPoolExecutor(PARALLEL_DOWNLOADS) as pool:
        list(pool.map(download, missing))
    for name in checksums:
        if name not in missing:
            os.link(paths.files_dir / name, staged.files_dir / name)
        provide = shutil.copy2 if is_part(name) else os.link
        provide(staged.files_dir / name, staged.work_dir / name)
    return staged


class BuildComparison:
    """Compares the new build with the disk. A record cannot tell, as it may list two versions."""

    def __init__(self, root: Path, service: NodeService) -> None:
        self.root = root
        self.service = service
        self.prefix = str(root).rstrip("/")
        self.files: OperatorFiles = read_operator_files(service)
        for name in list_placeholders(self.files, service.directories):
            del self.files[name]
        self.records = load_state_file(root, FILES_STATE_FILE)
        self.old_records = {os.path.normpath(key): each for key, each in self.records.items()}
        self.changes: Changes = {}
        self.build = {name: file for name, file in self.files.items() if is_build_path(name)}
        self.build[BUILD_ID_PATH] = f"{service.build_id}\n".encode()
        # Below a file or link that becomes a directory, the disk shows nothing of the new paths.
        self.parents = list_parent_directories(self.build).keys()
        prefixes = tuple(f"{name}/" for name in self.parents if name in self.old_records)
        paths = (*self.build, *self.parents)
        self.hidden = {name for name in paths if f"{name}/".startswith(prefixes)}

    def locate(self, name: str) -> Path:
        """Return where a path of the node is."""
        return Path(self.prefix + name)

    def record(self, name: str, content: bytes | SourceFile | Link | None) -> str:
        """Replace the record of a path, and return its only entry."""
        self.records.pop(name, None)
        self.records.pop(LINK_PATH_PREFIX + name, None)
        if content is None:
            return ""
        if isinstance(content, Link):
            directory = Path(name).parent
            entry = LINK_TARGET_PREFIX + os.path.relpath(directory / content.target, directory)
            self.records[LINK_PATH_PREFIX + name] = [entry]
        else:
            entry = hash_blocks(iter_content(content))
            self.records[name] = [entry]
        return entry

    def compare_removed_paths(self) -> None:
        """Plan to delete what the build has lost, or to restore what it had replaced."""
        for name in filter(is_build_path, self.old_records.keys() - self.build.keys()):
            self.record(name, None)
            if find_installed_entry(self.locate(name), self.old_records[name]):  # It is unedited.
                backup = get_backup_path(self.root, name)
                self.changes[name] = backup if backup.is_symlink() or backup.is_file() else None

    def compare_build(self) -> None:
        """Plan to write each file and link of the build that the disk does not have."""
        added = [name for name in self.build if name not in self.old_records]
        visible = (name for name in added if name not in self.hidden)
        back_up_destinations(
            self.root, [name for name in visible if not self.locate(name).is_dir()]
        )
        for name, content in self.build.items():
            entry = self.record(name, content)
            path = self.locate(name)
            is_link = isinstance(content, Link)
            is_comparable = name not in self.hidden and path.is_symlink() == is_link
            if is_comparable and find_installed_entry(path, [entry]):
                continue
            if isinstance(content, Link):
                self.changes[name] = Link(entry.removeprefix(LINK_TARGET_PREFIX))
            else:
                self.changes[name] = NewFile(content, model=get_backup_path(self.root, name))

    def compare_unit_files(self) -> None:
        """Plan to write the changed unit files. Raises `NeedsInstallerError`."""
        for name in filter(is_own_service_file, self.files):
            content = self.files[name]
            if isinstance(content, Link):
                continue
            old_entries = self.old_records.get(name, [])
            entry = self.record(name, content)
            installed_entry = find_installed_entry(self.locate(name), old_entries)
            if entry == installed_entry or old_entries == [entry]:
                continue
            if installed_entry is None:  # The setup script may have edited it, and must run again.
                raise NeedsInstallerError(f"{name} has been edited on this node")
            self.changes[name] = NewFile(content, model=self.locate(name))

    def compare_directories(self) -> dict[str, list[str]]:
        """Return the directories that each version lacks, and plan the installer's record."""
        recorded = read_created_subdirectories(self.root)
        unneeded = recorded - list_parent_directories(self.files).keys()
        obsolete = select_obsolete_subdirectories(self.service, unneeded)
        missing = {name for name in self.parents if not os.path.lexists(self.locate(name))}
        added = missing | (self.hidden & self.parents)
        created = recorded.difference(obsolete) | select_own_subdirectories(self.service, added)
        self.plan_state_file(SUBDIRECTORIES_STATE_FILE, {"created": sorted(created)})
        # A directory of single files is in no record, but has to make way for a file or a link.
        emptied = list_parent_directories(self.old_records.keys() - self.build.keys())
        taken = tuple(f"{name}/" for name in emptied if name in self.build)
        obsolete += [name for name in emptied if f"{name}/".startswith(taken)]
        return {
            "new": [self.prefix + name for name in obsolete],
            "old": [self.prefix + name for name in added],
        }

    def plan_state_file(self, name: str, state: object) -> None:
        """Plan to replace one of the installer's state files."""
        self.changes[f"/{STATE_DIR}/{name}"] = NewFile(json.dumps(state).encode())


def require_secrets_of_base(paths: SetupPaths, secrets: dict[str, bytes]) -> None:
    """Raise `NeedsInstallerError` if a secret changes that not only restarted units use."""
    for name in json.loads((paths.files_dir / BASE_NAME).read_bytes())["secrets"]:
        if has_other_content(paths.credential_dir / name, secrets.get(name, b"")):
            raise NeedsInstallerError(f"the secret {name} has changed")


def list_version_changes(paths: SetupPaths, staged: SetupPaths) -> Changes:
    """Return the changes to the secrets, the downloads, and the records that name the version."""
    old_files = read_checksums(paths.setup_checksums)
    new_files = read_checksums(staged.setup_checksums)
    changes: Changes = {str(paths.files_dir / name): None for name in old_files}
    changes |= {str(paths.files_dir / name): staged.files_dir / name for name in new_files}
    version = NewFile(staged.version.read_bytes())
    if SECRET_NAMES_FILE in new_files:
        released = find_released_version(staged)
        if released is None:
            raise SetupError("the release has no secrets for this version of the service")
        secrets = decrypt_secrets(paths, released["secrets"])
        require_secrets_of_base(paths, secrets)
        for name, secret in secrets.items():
            changes[str(paths.credential_dir / name)] = NewFile(secret, mode=0o600)
        changes[str(paths.secrets_version)] = version
    changes[str(paths.version)] = version
    return changes | {str(paths.setup_checksums): staged.setup_checksums}


def write_new_file(path: Path, file: NewFile) -> None:
    """Create a file with the owner and the mode that the installer would give it."""
    mode, owner = file.mode, None
    if file.model and file.model.is_file():
        status = file.model.stat()
        mode, owner = status.st_mode & 0o7777, (status.st_uid, status.st_gid)
    if file.model and next(iter_content(file.content), b"").startswith(EXECUTABLE_PREFIXES):
        mode |= (mode & 0o444) >> 2
    write_atomic(path, iter_content(file.content), mode=mode, owner=owner)


def validate_room(work: WorkDirectories, changes: Changes) -> None:
    """Raise `RefusalError` unless each disk can hold the new files beside the old ones."""
    needed_bytes: Counter[Path] = Counter()
    for path, form in changes.items():
        if isinstance(form, NewFile) and isinstance(form.content, SourceFile):
            needed_bytes[work.provide_for(path)] += round_up_to_blocks(form.content.size_bytes)
    for directory, size_bytes in needed_bytes.items():
        validate_free_space(directory.parent, size_bytes + SPARE_BYTES)


def fill_slots(work: WorkDirectories, changes: Changes, hidden: set[str]) -> dict[str, str]:
    """Store the old and the new form of each path, and return the slots for the journal."""
    validate_room(work, changes)
    slots = {}
    for number, (path, form) in enumerate(sorted(changes.items())):
        slot = slots[path] = f"{work.provide_for(path)}/{number}"
        if path not in hidden and (Path(path).is_symlink() or Path(path).is_file()):
            os.link(path, f"{slot}.old", follow_symlinks=False)
        new = Path(f"{slot}.new")
        if isinstance(form, NewFile):
            write_new_file(new, form)
        elif isinstance(form, Link):
            new.symlink_to(form.target)
        elif form and form.is_relative_to(work.main):
            os.link(form, new)
        elif form:
            copy_atomically(form, new)
    return slots


def stage_version(paths: SetupPaths, order: SwitchOrder, site_url: str) -> Journal:
    """Prepare the exchange, and change nothing that the service or the agent uses.

    Raises `NeedsInstallerError`, `SetupError`, `RefusalError` or `OSError`.
    """
    root = Path(paths.root)
    work = WorkDirectories(paths)
    staged = download_version(paths, order, site_url)
    with contextlib.ExitStack() as stack:
        stack.callback(os.chdir, Path.cwd())
        os.chdir(staged.work_dir)  # The sources have relative paths.
        service = NodeService(**json.loads(Path(DESCRIPTION_NAME).read_bytes()))
        build = BuildComparison(root, service)
        build.compare_unit_files()
        build.compare_removed_paths()
        build.compare_build()
        build.plan_state_file(FILES_STATE_FILE, build.records)
        unneeded_directories = build.compare_directories()
        changes = {build.prefix + name: form for name, form in build.changes.items()}
        changes |= list_version_changes(paths, staged)
        hidden = {build.prefix + name for name in build.hidden - build.old_records.keys()}
        slots = fill_slots(work, changes, hidden)
    shutil.rmtree(staged.work_dir)
    sync_switched_files(paths)
    return Journal(slots, unneeded_directories)
