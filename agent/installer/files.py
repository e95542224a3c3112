"""Puts files on the node, and takes back those that a later version no longer has.

The record lists each installed path with the digests that count as unchanged. Whatever a file has
replaced is kept in the directory `originals`.
"""

import contextlib
import hashlib
import os
import re
import shutil
import stat
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from agent.installer.description import InstallError
from agent.installer.tools import (
    RECORDS_DIR,
    call_tool,
    create_records_dir,
    load_record,
    save_record,
)
from agent.util.files import EXECUTABLE_PREFIXES, hash_file, sync_directory

FILES_RECORD = "files.json"
VERSION_NUMBER_PATTERN = re.compile(r"\d+(\.\d+)*")


def get_original_path(root: Path, target: str) -> Path:
    """Return where the file is kept that a path had before the installer first wrote it."""
    return root / RECORDS_DIR / "originals" / target.lstrip("/")


def discard_original(root: Path, target: str) -> None:
    """Delete what earlier versions have left among the originals at a path, or in its way."""
    for part in (*reversed(Path(target).parents), Path(target)):
        original = get_original_path(root, str(part))
        if original.is_symlink() or original.is_file():
            original.unlink()
    shutil.rmtree(get_original_path(root, target), ignore_errors=True)


def validate_target(root: Path, target: str) -> None:
    """Raise `InstallError` if the node has a directory at a file's path, or a file above it."""
    if (root / target.lstrip("/")).is_dir():
        raise InstallError(
            f"{target} is a directory; add a file name to that path in `files`, or delete the"
            " directory on each node"
        )
    for parent in Path(target).parents:
        if (root / parent.relative_to("/")).is_file():
            raise InstallError(
                f"{parent} is a file; correct {target} in `files`, or delete the file on each node"
            )


def copy_entry(source: Path, destination: Path) -> None:
    """Replace a path with a copy of a file or link, with its owner and mode, and flush it."""
    destination.parent.mkdir(parents=True, exist_ok=True)
    staged = destination.with_name(f".{destination.name}.tmp")
    call_tool("cp", "--archive", "--remove-destination", "-T", str(source), str(staged))
    call_tool("sync", "--file-system", str(staged.parent))
    staged.replace(destination)
    sync_directory(destination.parent)


def write_like_original(path: Path, content: bytes) -> None:
    """Replace a file atomically. It keeps its owner and mode, and a program becomes executable."""
    path.parent.mkdir(parents=True, exist_ok=True)
    staged = path.with_name(f".{path.name}.tmp")
    staged.unlink(missing_ok=True)
    with staged.open("xb") as file:
        mode = 0o644
        if path.is_file():
            status = path.stat()
            os.fchown(file.fileno(), status.st_uid, status.st_gid)
            mode = stat.S_IMODE(status.st_mode)
        if content.startswith(EXECUTABLE_PREFIXES):
            mode |= (mode & 0o444) >> 2  # Whoever may read the program may run it.
        os.fchmod(file.fileno(), mode)
        file.write(content)
    staged.replace(path)


def install_files(root: Path, contents: Mapping[str, bytes]) -> None:
    """Write files by their absolute paths, and record them. Raises `InstallError` or `OSError`."""
    record = load_record(root, FILES_RECORD)
    create_records_dir(root)  # It keeps the originals private.
    digests = {target: hashlib.sha256(content).hexdigest() for target, content in contents.items()}
    for target, digest in digests.items():
        path = root / target.lstrip("/")
        validate_target(root, target)
        if target not in record:
            discard_original(root, target)
            if os.path.lexists(path):
                copy_entry(path, get_original_path(root, target))
        # After a power cut, the file may have its previous content.
        previous = {hash_file(path)}.intersection(record.get(target, ()))
        record[target] = sorted({*previous, digest})
    save_record(root, FILES_RECORD, record)
    for target, content in contents.items():
        path = root / target.lstrip("/")
        if hash_file(path) != digests[target]:
            write_like_original(path, content)


def withdraw_files(root: Path, targets: Iterable[str]) -> None:
    """Restore or delete those targets that the installer has written, unless they were edited."""
    record = load_record(root, FILES_RECORD)
    for target in sorted(record.keys() & set(targets)):
        path = root / target.lstrip("/")
        original = get_original_path(root, target)
        if hash_file(path) not in record.pop(target):
            print(f"{target} is no longer installed by the cluster, and is left as it is.")
        elif os.path.lexists(original):
            copy_entry(original, path)
        else:
            path.unlink()
            if path.parent.suffix == ".d" and path.is_relative_to(root / "etc/systemd/system"):
                with contextlib.suppress(OSError):  # The unit may have other drop-ins.
                    path.parent.rmdir()
    save_record(root, FILES_RECORD, record)


def withdraw_other_files(root: Path, targets: Collection[str]) -> None:
    """Withdraw the recorded files that are not in `targets`.

    If a target is a directory that held nothing but such files, it is deleted too.
    """
    others = load_record(root, FILES_RECORD).keys() - targets
    parents = {str(parent) for other in others for parent in Path(other).parents}
    withdraw_files(root, others)
    for target in parents.intersection(targets):
        for directory, _, _ in os.walk(root / target.lstrip("/"), topdown=False):
            with contextlib.suppress(OSError):  # It has other files, which `install_files` reports.
                Path(directory).rmdir()


def validate_versioned_paths(root: Path, targets: Collection[str]) -> None:
    """Raise `InstallError` if a file is for another version of a program than the node has.

    Debian keeps the settings of PostgreSQL and PHP in directories such as /etc/postgresql/17.
    """
    paths = {root / target.lstrip("/") for target in targets if target.startswith("/etc/")}
    parents = {parent for path in paths for parent in path.parents if root in parent.parents}

    def is_installed_version(directory: Path) -> bool:
        other_files = (path for path in directory.rglob("*") if path not in paths)
        return is_version_directory(directory) and any(map(Path.is_file, other_files))

    for directory in sorted(filter(is_version_directory, parents)):
        installed = set(filter(is_installed_version, directory.parent.iterdir()))
        if installed and installed.isdisjoint(parents):
            raise InstallError(
                f"`files` has a path in /{directory.relative_to(root)}, but this node has"
                f" /{max(installed).relative_to(root)}; correct the path, or list the file for both"
                " versions"
            )


def is_version_directory(directory: Path) -> bool:
    """Return whether a directory's name is a version number, such as 17 or 8.4."""
    return VERSION_NUMBER_PATTERN.fullmatch(directory.name) is not None
