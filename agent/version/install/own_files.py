"""Installs files on the node, and uninstalls those that a later version no longer has.

The state file lists each installed path with the SHA-256 checksums that the installer has given it,
so that an edit by the operator can be recognized. The file that a path had before is backed up.
"""

import contextlib
import itertools
import os
import re
import shutil
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from agent.util.files import (
    EXECUTABLE_PREFIXES,
    hash_blocks,
    hash_file,
    sync_directory,
    write_atomic,
)
from agent.util.programs import run_program
from agent.util.refusal import RefusalError
from agent.version.install.installed_paths import find_installed_entry, is_link_path
from agent.version.install.sources import SourceFile
from agent.version.install.state_files import (
    STATE_DIR,
    create_state_dir,
    load_state_file,
    save_state_file,
)

FILES_STATE_FILE = "files.json"
BACKUPS_PER_COMMAND = 200  # The length of a command line is limited.
VERSION_NUMBER_PATTERN = re.compile(r"\d+(\.\d+)*")


def get_backup_path(root: Path, destination: str) -> Path:
    """Return the path of the backup of a file that the installer has overwritten."""
    return root / STATE_DIR / "originals" / destination.lstrip("/")


def list_parent_directories(destinations: Iterable[str]) -> dict[str, str]:
    """Return each directory above the destinations, except "/", with one destination below it."""
    parents = {}
    for destination in destinations:
        parent = destination.rpartition("/")[0]
        while parent and parent not in parents:
            parents[parent] = destination
            parent = parent.rpartition("/")[0]
    return parents


def back_up_destinations(root: Path, destinations: Sequence[str]) -> None:
    """Back up whatever is at paths that the installer is about to write for the first time.

    The backups mirror the node's directory tree. A path may have changed between file and directory
    since, so a stale backup can be a file at any parent path, or a directory at the path itself.
    A backup counts only once its path is in the state file, so it need not be written atomically.
    """
    backup_dir = get_backup_path(root, "/")
    create_state_dir(root)  # Its mode keeps the backups private.
    if backup_dir.exists():
        for name in sorted([*list_parent_directories(destinations), *destinations]):
            backup = get_backup_path(root, name)
            if backup.is_symlink() or backup.is_file():
                backup.unlink()
        for name in destinations:
            shutil.rmtree(get_backup_path(root, name), ignore_errors=True)
    existing = [name.lstrip("/") for name in destinations if os.path.lexists(f"{root}{name}")]
    if not existing:
        return
    backup_dir.mkdir(exist_ok=True)
    for start in range(0, len(existing), BACKUPS_PER_COMMAND):
        names = existing[start : start + BACKUPS_PER_COMMAND]
        run_program("cp", "--archive", "--parents", "-t", str(backup_dir), "--", *names, cwd=root)
    run_program("sync", "--file-system", str(backup_dir))


def validate_destinations(root: Path, destinations: Collection[str]) -> None:
    """Raise `RefusalError` if a file's destination is a directory, or has a file as a parent."""
    for destination in destinations:
        if (root / destination.lstrip("/")).is_dir():
            raise RefusalError(
                "destination_is_directory",
                f"{destination} is a directory; add a file name to that path in `files`, or delete"
                " the directory on each node",
            )
    for parent, destination in list_parent_directories(destinations).items():
        if (root / parent.lstrip("/")).is_file():
            raise RefusalError(
                "parent_is_file",
                f"{parent} is a file; correct {destination} in `files`, or delete the file on each"
                " node",
            )


def copy_atomically(source: Path, destination: Path) -> None:
    """Copy a file or symlink with its owner and mode, so that a power cut leaves no half copy."""
    destination.parent.mkdir(parents=True, exist_ok=True)
    staged = destination.with_name(f".{destination.name}.tmp")
    run_program("cp", "--archive", "--remove-destination", "-T", str(source), str(staged))
    run_program("sync", "--file-system", str(staged.parent))
    staged.replace(destination)
    sync_directory(destination.parent)


def iter_content(content: bytes | SourceFile) -> Iterator[bytes]:
    """Yield the content of a file in blocks."""
    return iter([content]) if isinstance(content, bytes) else content.iter_blocks()


def write_keeping_permissions(path: Path, content: bytes | SourceFile) -> None:
    """Replace a file atomically. It keeps its owner and mode, and a program becomes executable."""
    mode = 0o644
    owner = None
    if path.is_file():
        status = path.stat()
        mode = stat.S_IMODE(status.st_mode)
        owner = (status.st_uid, status.st_gid)
    blocks = iter_content(content)
    first_block = next(blocks, b"")
    if first_block.startswith(EXECUTABLE_PREFIXES):
        mode |= (mode & 0o444) >> 2  # Whoever may read the program may run it.
    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(path, itertools.chain([first_block], blocks), mode=mode, owner=owner)


def record_destinations(root: Path, new_records: Iterable[tuple[str, list[str]]]) -> None:
    """Save what the installer is about to write to each path, and back up the new paths.

    Any other content can then be recognized as an edit by the operator.
    """
    records = load_state_file(root, FILES_STATE_FILE)
    new_destinations = []
    for destination, entries in new_records:
        if destination not in records:
            new_destinations.append(destination)
        elif records[destination] != entries:
            # Our previous content stays known too, because a power cut may prevent the write.
            previous = find_installed_entry(root / destination.lstrip("/"), records[destination])
            if previous:
                entries.append(previous)
        records[destination] = sorted(set(entries))
    back_up_destinations(root, new_destinations)
    save_state_file(root, FILES_STATE_FILE, records)


def install_files(root: Path, contents: Mapping[str, bytes | SourceFile]) -> None:
    """Write files to their absolute paths, in a way that `uninstall_files` can undo.

    Raises `RefusalError` or `OSError`.
    """
    validate_destinations(root, contents)
    checksums = {name: hash_blocks(iter_content(content)) for name, content in contents.items()}
    record_destinations(root, ((name, [checksum]) for name, checksum in checksums.items()))
    for destination, content in contents.items():
        path = root / destination.lstrip("/")
        if hash_file(path) != checksums[destination]:
            write_keeping_permissions(path, content)


def delete_staged_files(root: Path) -> None:
    """Delete the half-written files that an interrupted installation has left."""
    for destination in load_state_file(root, FILES_STATE_FILE):
        path = root / destination.lstrip("/")
        with contextlib.suppress(OSError):
            path.with_name(f".{path.name}.tmp").unlink()


def uninstall_files(root: Path, destinations: Iterable[str]) -> None:
    """Delete files that the installer has written, or restore the files that they had replaced.

    A file that somebody has edited since is left as it is.
    """
    known_checksums = load_state_file(root, FILES_STATE_FILE)
    for destination in sorted(known_checksums.keys() & set(destinations)):
        path = root / destination.lstrip("/")
        backup = get_backup_path(root, destination)
        if find_installed_entry(path, known_checksums.pop(destination)) is None:
            name = os.path.normpath(destination)
            print(f"{name} is no longer installed by the cluster, and is left as it is.")
        elif os.path.lexists(backup):
            copy_atomically(backup, path)
        else:
            path.unlink()
            if path.parent.suffix == ".d" and path.is_relative_to(root / "etc/systemd/system"):
                with contextlib.suppress(OSError):  # The unit may have other drop-ins.
                    path.parent.rmdir()
    save_state_file(root, FILES_STATE_FILE, known_checksums)


def uninstall_all_files_except(root: Path, wanted_files: Collection[str]) -> None:
    """Uninstall the files that earlier runs of the installer wrote, and that are no longer wanted.

    A wanted file may replace a directory of such files, as when /etc/shop/a.conf gives way to the
    file /etc/shop. That directory is deleted too, if it is now empty.
    """
    recorded = load_state_file(root, FILES_STATE_FILE).keys() - wanted_files
    obsolete = [name for name in recorded if not is_link_path(name)]
    uninstall_files(root, obsolete)
    for name in list_parent_directories(obsolete).keys() & wanted_files:
        for directory, _, _ in os.walk(root / name.lstrip("/"), topdown=False):
            with contextlib.suppress(OSError):  # It has other files, which `install_files` reports.
                Path(directory).rmdir()


def validate_versioned_paths(root: Path, destinations: Collection[str]) -> None:
    """Raise `RefusalError` if a configuration file is for a version that the node does not have.

    Debian keeps the settings of PostgreSQL and PHP in directories such as /etc/postgresql/17. A
    file that the operator puts into /etc/postgresql/16 would be ignored without any error.
    """
    our_files = {root / name.lstrip("/") for name in destinations if name.startswith("/etc/")}
    our_directories = {
        parent for path in our_files for parent in path.parents if root in parent.parents
    }

    def has_files_of_package(directory: Path) -> bool:
        return any(path.is_file() and path not in our_files for path in directory.rglob("*"))

    for directory in sorted(filter(is_version_directory, our_directories)):
        versions = filter(is_version_directory, directory.parent.iterdir())
        installed_versions = set(filter(has_files_of_package, versions))
        # The operator may provide files for several versions, if one of them is installed.
        if installed_versions and installed_versions.isdisjoint(our_directories):
            raise RefusalError(
                "wrong_package_version",
                f"`files` has a path in /{directory.relative_to(root)}, but this node has"
                f" /{max(installed_versions).relative_to(root)}; correct the path, or list the file"
                " for both versions",
            )


def is_version_directory(directory: Path) -> bool:
    """Return whether a directory's name is a version number, such as 17 or 8.4."""
    return VERSION_NUMBER_PATTERN.fullmatch(directory.name) is not None
