"""The files of a node: their paths, and how to read and write them."""

import contextlib
import hashlib
import os
import stat
import time
from pathlib import Path

from agent import ConfigError


def read_required_text(path: Path, hint: str) -> str:
    """The text of a file. Raises `BadInput`, which ends with `what_is_right`."""
    try:
        return path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "not UTF-8"
        raise ConfigError(f"{path}: {why}: {hint}.") from error


def read_optional_text(path: Path) -> str | None:
    """The text of a file, None if it can't be read."""
    with contextlib.suppress(OSError, UnicodeDecodeError):
        return path.read_text(encoding="utf-8")
    return None


def hash_file(path: Path) -> str:
    """The SHA-256 of a file in hexadecimal, "" if it can't be read."""
    with contextlib.suppress(OSError):
        return hashlib.sha256(path.read_bytes()).hexdigest()
    return ""


def open_regular_file(path: Path, flags: int) -> int:
    """Open a file, but no link or pipe that others may have put there. Raises `OSError`."""
    descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o644)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(f"{path} is not a file")
    return descriptor


def remove_path(path: Path) -> bool:
    """Remove a file, or rename a folder. False if there was nothing. Raises `OSError`."""
    try:
        path.unlink()
    except FileNotFoundError:
        return False
    except IsADirectoryError:
        path.rename(path.with_name(f".{path.name}.{time.time_ns()}"))
    return True


def sync_directory(folder: Path) -> None:
    """Write the folder's names to the disk. Raises `OSError`."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_atomic(
    path: Path, content: str | bytes, *, sync: bool = False, mode: int = 0o644
) -> None:
    """Write a file, which appears whole or not at all. Raises `OSError`.

    `sync`: a power cut loses neither the file nor its name.
    It is safe in folders where others may write, because it follows no links.
    """
    staged, new = path.with_name(f".{path.name}.tmp"), os.O_WRONLY | os.O_CREAT | os.O_EXCL
    data = content.encode() if isinstance(content, str) else content
    try:
        remove_path(staged)  # if a process was killed, or the file is somebody else's
        with os.fdopen(os.open(staged, new, mode), "wb") as file:
            os.fchmod(file.fileno(), mode)  # whatever the umask is
            file.write(data)
            if sync:
                file.flush()
                os.fsync(file.fileno())
        try:
            os.replace(staged, path)  # noqa: PTH105 - a look writes ten files, and pathlib is slow
        except IsADirectoryError:
            remove_path(path)
            os.replace(staged, path)  # noqa: PTH105 - as above
        if sync:
            sync_directory(path.parent)
    except OSError as error:
        with contextlib.suppress(OSError):
            remove_path(staged)
        error.filename = str(path)  # a failed write does not name it
        raise


def try_write_atomic(path: Path, content: str) -> None:
    """Write a file that a full disk may cost: the next look or run writes it again."""
    with contextlib.suppress(OSError):
        write_atomic(path, content)
