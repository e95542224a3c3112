"""Read, write and remove files safely, even in directories that other users can write to."""

import contextlib
import hashlib
import io
import os
import stat
import time
from collections.abc import Iterable
from pathlib import Path

from agent import ConfigError

EXECUTABLE_PREFIXES = (b"#!", b"\x7fELF")  # A script or a compiled program begins like this.
READ_BLOCK_BYTES = 1 << 18


def read_required_text(path: Path, hint: str) -> str:
    """Return the text of a file, or raise a `ConfigError` whose message ends with `hint`."""
    try:
        return path.read_text(encoding="utf-8")
    except OSError as error:
        message = f"{path}: cannot read the file ({error.strerror}). {hint}"
        raise ConfigError(message, path=path) from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path}: the file is not UTF-8 text. {hint}", path=path) from error


def read_optional_text(path: Path) -> str | None:
    """Return the text of a file, or None if it is missing or unreadable."""
    # The agent reads some 50 files in each cycle, and `Path.read_text` takes twice as long.
    try:
        with io.FileIO(path) as file:
            text = file.readall().decode()
    except (OSError, UnicodeDecodeError):
        return None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def hash_blocks(blocks: Iterable[bytes]) -> str:
    """Return the SHA-256 of the concatenated blocks in hexadecimal."""
    digest = hashlib.sha256()
    for block in blocks:
        digest.update(block)
    return digest.hexdigest()


def hash_file(path: Path) -> str:
    """Return the SHA-256 of a file in hexadecimal, or "" if the file cannot be read."""
    with contextlib.suppress(OSError), io.FileIO(path) as file:
        return hash_blocks(iter(lambda: file.read(READ_BLOCK_BYTES), b""))
    return ""


def open_regular_file(path: Path, flags: int) -> int:
    """Open a file and return its descriptor. Raise `OSError` for a symlink, pipe or device."""
    descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o644)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(f"{path} is not a regular file")
    return descriptor


def remove_path(path: Path) -> bool:
    """Delete a file, or move a directory aside. Return False if the path did not exist."""
    try:
        path.unlink()
    except FileNotFoundError:
        return False
    except IsADirectoryError:
        # Another program has put a directory here. Renaming it is quick and destroys nothing.
        path.rename(path.with_name(f".{path.name}.{time.time_ns()}"))
    return True


def sync_directory(directory: Path) -> None:
    """Flush a directory's entries to disk, so that they survive a power failure."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _create_staged_file(path: str, mode: int) -> int:
    """Create a new file in place of any existing one, and return its descriptor."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    try:
        return os.open(path, flags, mode)
    except FileExistsError:
        remove_path(Path(path))  # A killed process or another user has left this file.
        return os.open(path, flags, mode)


def write_atomic(
    path: Path,
    content: str | bytes | Iterable[bytes],
    *,
    sync: bool = False,
    mode: int = 0o644,
    owner: tuple[int, int] | None = None,
    staged_suffix: str = "tmp",
) -> None:
    """Replace a file atomically, so that readers see either the old or the new content.

    With `sync`, the new file also survives a power failure. `owner` is a user ID and a group ID.
    Symlinks are not followed, which makes this safe in directories that other users can write to.
    Programs that may write a file at the same time need different values of `staged_suffix`.
    Raises `OSError`.
    """
    # The agent writes 15 files in each cycle, and pathlib and file objects would double the cost.
    directory, separator, name = os.fspath(path).rpartition("/")
    staged = f"{directory}{separator}.{name}.{staged_suffix}"
    data = content.encode() if isinstance(content, str) else content
    try:
        descriptor = _create_staged_file(staged, mode)
        try:
            if owner:
                os.fchown(descriptor, *owner)  # This comes first, because it clears setuid bits.
            os.fchmod(descriptor, mode)  # The umask must not restrict the mode.
            for block in [data] if isinstance(data, bytes) else data:
                rest = block
                while rest:
                    rest = rest[os.write(descriptor, rest) :]
            if sync:
                os.fsync(descriptor)
        finally:
            os.close(descriptor)
        try:
            os.replace(staged, path)  # noqa: PTH105 - See above.
        except IsADirectoryError:
            remove_path(path)
            os.replace(staged, path)  # noqa: PTH105 - See above.
        if sync:
            sync_directory(path.parent)
    except OSError as error:
        with contextlib.suppress(OSError):
            remove_path(Path(staged))
        error.filename = str(path)  # An error from write() carries no file name.
        raise


def try_write_atomic(path: Path, content: str) -> None:
    """Write a file atomically and ignore errors. Use it for files that are rewritten regularly."""
    # Text from a damaged JSON file can have lone surrogates, which UTF-8 cannot encode.
    with contextlib.suppress(OSError, UnicodeEncodeError):
        write_atomic(path, content)


def overwrite_in_place(path: Path, content: str) -> None:
    """Replace the content of an existing file, which can work on a full disk. Raises `OSError`.

    A reader may see a mixture of both versions. If the content does not fit, the old one stays.
    """
    data = content.encode()
    with os.fdopen(open_regular_file(path, os.O_RDWR), "r+b") as file:
        old_size = os.fstat(file.fileno()).st_size
        try:
            os.posix_fallocate(file.fileno(), 0, len(data))
        except OSError:
            file.truncate(old_size)
            raise
        file.write(data)
        file.truncate()
