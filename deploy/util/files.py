"""Files and folders that others read: whole or not at all, with modes that no umask narrows."""

import codecs
import json
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from deploy import CommandError

UTF16_BOMS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
"""Text in UTF-16 begins with one of these, where its editor says so."""

MAX_TEXT_FILE_BYTES = 1 << 20
"""No file of settings, nodes or keys is larger: one that is was named by mistake."""


def write_atomically(
    path: Path, content: bytes, *, mode: int = 0o644, directory_mode: int = 0o755
) -> None:
    """Write a file so that it appears whole or not at all. Its folder is made if it is missing.

    A device or a pipe gets the content, and stays what it is.
    """
    if is_stream(path):
        path.write_bytes(content)
        return
    with stage_file(path, content, mode=mode, directory_mode=directory_mode) as part:
        part.replace(path)


def is_stream(path: Path) -> bool:
    """Whether this is a device, a pipe, or an open file of this process, such as /dev/stdout."""
    if path.is_symlink() and path.readlink().is_relative_to("/proc"):
        return True
    return path.exists() and not path.is_file() and not path.is_dir()


def create_atomically(
    path: Path, content: bytes, *, mode: int = 0o644, directory_mode: int = 0o755
) -> bool:
    """Create a file as `write_whole` does. If one is there already, it stays: then gives False.

    On a share without hard links (blobfuse, Azure Files) others may find it empty for a moment.
    """
    with stage_file(path, content, mode=mode, directory_mode=directory_mode) as part:
        with suppress(FileExistsError):
            try:
                os.link(part, path)
            except OSError:
                path.touch(exist_ok=False)
                part.replace(path)
            return True
        return False


def write_json(path: Path, content: object, *, directory_mode: int = 0o755) -> None:
    """Write a file of JSON, as `write_whole` does."""
    write_atomically(path, format_json(content).encode(), directory_mode=directory_mode)


def format_json(content: object) -> str:
    """JSON as every file of ours has it."""
    return json.dumps(content, indent=2) + "\n"


def read_text_file(path: Path) -> str:
    """What people saved there: UTF-8, or UTF-16 that says so, as PowerShell writes it.

    Raises `Refusal`.
    """
    try:
        with path.open("rb") as file:
            content = file.read(MAX_TEXT_FILE_BYTES + 1)
    except OSError as error:
        raise CommandError(f"{path}: {error.strerror}: name a readable file.") from error
    if len(content) > MAX_TEXT_FILE_BYTES:
        raise CommandError(f"{path}: more than {MAX_TEXT_FILE_BYTES >> 20} MB: name another file.")
    try:
        text = content.decode("utf-16" if content.startswith(UTF16_BOMS) else "utf-8-sig")
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        raise CommandError(f"{path}: not UTF-8 text: save it as that.")
    return text


def read_json_object(path: Path) -> dict[str, Any]:
    """The JSON object in a file; raises `Refusal` for anything else."""
    try:
        content = json.loads(path.read_bytes())
    except OSError as error:
        raise CommandError(f"cannot read {path}: {error.strerror}.") from error
    except (ValueError, RecursionError) as error:
        raise CommandError(f"{path} is not JSON: {error}.") from error
    if not isinstance(content, dict):
        raise CommandError(f"{path} must hold a JSON object.")
    return content


@contextmanager
def stage_file(path: Path, content: bytes, *, mode: int, directory_mode: int) -> Iterator[Path]:
    """A whole file beside `path`, to be moved there. It is deleted if it was not moved.

    Nobody can guess its name, and it is private until it is whole.
    """
    ensure_directory(path.parent, mode=directory_mode)
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    part = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        with suppress(OSError):  # some shares, such as blobfuse, have no modes
            part.chmod(mode)
        yield part
    except OSError as error:
        error.filename = str(path)  # the error of a full disk names no file
        raise
    finally:
        part.unlink(missing_ok=True)


@contextmanager
def hold_file_lock(file: Path, busy: str) -> Iterator[None]:
    """Let one process at a time run a block. The others get `Refusal` with the sentence `busy`.

    The file stays, and is empty. The lock ends with its process.
    """
    create_atomically(file, b"")
    may_write = os.access(file, os.W_OK)  # NFS can't lock a file that is opened for reading
    descriptor = os.open(file, os.O_RDWR if may_write else os.O_RDONLY)
    try:
        try:
            lock_descriptor(descriptor)
        except (BlockingIOError, PermissionError):
            raise CommandError(busy) from None
        except OSError as error:
            error.filename = str(file)  # the error of a system without locks names no file
            raise
        if not os.fstat(descriptor).st_nlink:  # its last owner has just removed it
            raise CommandError(busy)
        yield
    finally:
        os.close(descriptor)


def lock_descriptor(descriptor: int) -> None:
    """Lock a file for this process alone; raises `OSError` at once where another has it."""
    if sys.platform == "win32":
        import msvcrt  # noqa: PLC0415 - each is only there on its own system

        msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
    else:
        import fcntl  # noqa: PLC0415

        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def ensure_directory(folder: Path, *, mode: int = 0o755) -> None:
    """Make a folder, and the missing ones above it. Existing ones keep their mode."""
    if folder.is_dir():
        return
    ensure_directory(folder.parent, mode=mode)
    folder.mkdir(mode=mode, exist_ok=True)
    with suppress(OSError):  # as in `staged`
        folder.chmod(mode)


def expand_user_path(path: str) -> Path:
    """The path with `~` as the operator's home; raises `Refusal` where there can be none."""
    if "\0" in path:
        raise CommandError(f"{path!r}: no file has a name with a NUL in it: leave that out.")
    try:
        return Path(path).expanduser()
    except RuntimeError as error:
        raise CommandError(
            f"{path}: whose home that is, is not known: set HOME to a folder."
        ) from error
