"""Puts files on the node, and takes back those that a later version no longer has.

The record lists each installed path with the digests that count as unchanged. Whatever a file has
replaced is kept in the directory `originals`.
"""

import contextlib
import hashlib
import os
import stat
from collections.abc import Collection, Mapping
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


def get_original_path(root: Path, target: str) -> Path:
    """Return where the file is kept that a path had before the installer first wrote it."""
    return root / RECORDS_DIR / "originals" / target.lstrip("/")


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
        if path.is_dir():
            raise InstallError(f"{target} is a directory; add a file name to that path in `files`")
        if target not in record:
            get_original_path(root, target).unlink(missing_ok=True)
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


def withdraw_other_files(root: Path, targets: Collection[str]) -> None:
    """Restore or delete the recorded files that are not in `targets`, unless they were edited."""
    record = load_record(root, FILES_RECORD)
    for target in sorted(record.keys() - targets):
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
