"""File helpers: atomic writes with modes that ignore the umask, checked reads, and locks."""

import json
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
lazy import fcntl
lazy import msvcrt

from deploy import CommandError
from deploy.util.text import FOREIGN_BYTE_PATTERN, convert_line_endings, decode_text

STAGED_SUFFIX = ".staged"  # This tells the remains of a killed command from a file such as `.env`.

MAX_TEXT_FILE_BYTES = 1 << 20
"""No settings, nodes or key file is this large, so a larger file was named by mistake."""


def write_atomically(
    path: Path, content: bytes, *, mode: int = 0o644, directory_mode: int = 0o755
) -> None:
    """Write a file atomically, creating its parent directories if necessary.

    A device or pipe is written to directly instead of being replaced.
    """
    if is_stream(path):
        path.write_bytes(content)
        return
    with stage_file(path, content, mode=mode, directory_mode=directory_mode) as staged:
        staged.replace(path)


def is_stream(path: Path) -> bool:
    """Return whether the path is a device, a pipe, or a link to a descriptor like /dev/stdout."""
    if path.is_symlink() and path.readlink().is_relative_to("/proc"):
        return True
    return path.exists() and not path.is_file() and not path.is_dir()


def create_atomically(
    path: Path, content: bytes, *, mode: int = 0o644, directory_mode: int = 0o755
) -> bool:
    """Create a file atomically and return True, or return False if it already exists.

    On file systems without hard links (blobfuse, Azure Files), readers may briefly see it empty.
    """
    with stage_file(path, content, mode=mode, directory_mode=directory_mode) as staged:
        with suppress(FileExistsError):
            try:
                os.link(staged, path)
            except OSError:
                path.touch(exist_ok=False)
                staged.replace(path)
            return True
        return False


def write_json(path: Path, content: object, *, directory_mode: int = 0o755) -> None:
    """Write a value to a JSON file atomically."""
    write_atomically(path, format_json(content).encode(), directory_mode=directory_mode)


def format_json(content: object) -> str:
    """Serialize a value as indented JSON with a trailing newline."""
    return json.dumps(content, indent=2) + "\n"


def read_text_file(path: Path) -> str:
    """Read a user's text file in UTF-8 or UTF-16, and return it with Unix line endings.

    PowerShell writes UTF-16. Raise `CommandError` if the file is unreadable, too large or not text.
    """
    try:
        with path.open("rb") as file:
            content = file.read(MAX_TEXT_FILE_BYTES + 1)
    except OSError as error:
        raise CommandError(f"Cannot read {path}: {error.strerror}.") from error
    if len(content) > MAX_TEXT_FILE_BYTES:
        raise CommandError(
            f"The file {path} is larger than the limit of {MAX_TEXT_FILE_BYTES >> 20} MB."
        )
    text = decode_text(content)
    if text is None or FOREIGN_BYTE_PATTERN.search(text):
        raise CommandError(f"{path} is not a UTF-8 text file. Save the file with UTF-8 encoding.")
    return convert_line_endings(text)


def read_json_object(path: Path) -> dict[str, Any]:
    """Read a file that holds a JSON object, and raise `CommandError` for any other file."""
    try:
        content = json.loads(path.read_bytes())
    except OSError as error:
        raise CommandError(f"Cannot read {path}: {error.strerror}.") from error
    except (ValueError, RecursionError) as error:
        raise CommandError(f"{path} is not valid JSON: {error}.") from error
    if not isinstance(content, dict):
        raise CommandError(f"{path} must contain a JSON object.")
    return content


@contextmanager
def stage_file(path: Path, content: bytes, *, mode: int, directory_mode: int) -> Iterator[Path]:
    """Write content to a temporary file beside `path`, and yield it for the caller to rename.

    The file has an unpredictable name, is private until it is complete, and is deleted on exit if
    it is still there.
    """
    ensure_directory(path.parent, mode=directory_mode)
    descriptor, name = tempfile.mkstemp(STAGED_SUFFIX, prefix=f".{path.name}.", dir=path.parent)
    staged = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        with suppress(OSError):  # Some file systems, such as blobfuse, have no modes.
            staged.chmod(mode)
        yield staged
    except OSError as error:
        error.filename = str(path)  # A disk-full error carries no file name.
        raise
    finally:
        staged.unlink(missing_ok=True)


@contextmanager
def hold_file_lock(file: Path, busy_message: str) -> Iterator[None]:
    """Hold an exclusive lock on a file, or raise `CommandError` if another process holds it.

    The empty lock file is left in place. The lock is released when its process exits.
    """
    create_atomically(file, b"")
    may_write = os.access(file, os.W_OK)  # NFS cannot lock a file that is opened read-only.
    descriptor = os.open(file, os.O_RDWR if may_write else os.O_RDONLY)
    try:
        try:
            lock_descriptor(descriptor)
        except BlockingIOError, PermissionError:
            raise CommandError(busy_message) from None
        except OSError as error:
            error.filename = str(file)  # A "locks not supported" error carries no file name.
            raise
        if not os.fstat(descriptor).st_nlink:  # The previous holder has just deleted the file.
            raise CommandError(busy_message)
        yield
    finally:
        os.close(descriptor)


def lock_descriptor(descriptor: int) -> None:
    """Lock an open file exclusively without waiting, and raise `OSError` if it is locked."""
    if sys.platform == "win32":
        msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def ensure_directory(directory: Path, *, mode: int = 0o755) -> None:
    """Create a directory and its missing parents with `mode`, leaving existing ones unchanged."""
    if directory.is_dir():
        return
    ensure_directory(directory.parent, mode=mode)
    directory.mkdir(mode=mode, exist_ok=True)
    with suppress(OSError):  # Some file systems, such as blobfuse, have no modes.
        directory.chmod(mode)


def expand_user_path(path: str) -> Path:
    """Expand a leading `~`, and raise `CommandError` for a NUL byte or an unknown home."""
    if "\0" in path:
        raise CommandError(f"The path {path!r} is invalid because it contains a NUL character.")
    try:
        return Path(path).expanduser()
    except RuntimeError as error:
        raise CommandError(
            f"Cannot find the home directory for the path {path}. Set the HOME environment"
            " variable, or use an absolute path."
        ) from error


def is_writable(directory: Path) -> bool:
    """Return whether files can be created in a directory, which need not exist yet."""
    path = directory.absolute()
    nearest = next(candidate for candidate in (path, *path.parents) if os.path.lexists(candidate))
    try:
        with tempfile.TemporaryFile(dir=nearest):
            return True
    except OSError:
        return False
