"""Fetches the application's files, and gives each attempt a fresh copy of them.

Files that did not fit into the first-boot document are downloaded from the release site, and so are
the files of later versions. All must match the SHA-256 that `setup.sha256` lists.
"""

import hashlib
import shutil
import sys

from agent import ConfigError
from agent.config.decryption import decrypt_bytes
from agent.config.keys import read_keys
from agent.setup.state import SetupError, SetupPaths, read_checksums, read_version
from agent.util.files import EXECUTABLE_PREFIXES, hash_file, write_atomic
from agent.util.http_types import RequestError
from agent.util.programs import (
    PROGRAM_TIMEOUT_SECONDS,
    ProgramError,
    ProgramTimeoutError,
    run_program,
)


def list_obsolete_files(paths: SetupPaths) -> set[str]:
    """Return the names of the files that earlier versions shipped and this version does not."""
    return read_checksums(paths.earlier_checksums).keys() - read_checksums(paths.setup_checksums)


def store_download(paths: SetupPaths, name: str, digest: str) -> None:
    """Decrypt and verify a downloaded file, and put it in place.

    Raises `ValueError` if it has the wrong content, and `ConfigError`, `RequestError` or `OSError`.
    """

    def has_digest(data: bytes) -> bool:
        return hashlib.sha256(data).hexdigest() == digest

    download = paths.download.read_bytes()
    content: bytes | None = download
    if read_version(paths):
        content = decrypt_bytes(download, read_keys(paths), has_digest, PROGRAM_TIMEOUT_SECONDS)
    if content is None or not has_digest(content):
        raise ValueError(f"The downloaded file {name} does not have the expected SHA-256 checksum.")
    # As in the first-boot document, only programs are executable: systemd warns about executable
    # unit files.
    is_program = content.startswith(EXECUTABLE_PREFIXES)
    write_atomic(paths.files_dir / name, content, mode=0o755 if is_program else 0o644)


def fetch_file(paths: SetupPaths, site_url: str, name: str, digest: str) -> None:
    """Download one of the application's files. Raises `SetupError`."""
    version = read_version(paths)
    site_dir = f"application/{version}" if version else f"setup/{digest}"
    downloader = (sys.executable, str(paths.config_dir / "download.py"))
    arguments = ("file", f"{site_url}/{site_dir}/{name}", str(paths.download))
    try:
        run_program(*downloader, *arguments)
        store_download(paths, name, digest)
    except ProgramError as error:
        if isinstance(error, ProgramTimeoutError):  # Otherwise download.py has printed the reason.
            print(error, flush=True)
        raise SetupError(f"fetching {name} failed (exit code {error.exit_code})") from None
    except (ValueError, ConfigError, RequestError, OSError) as error:
        print(error, flush=True)
        raise SetupError(f"fetching {name} failed (exit code 1)") from None
    finally:
        paths.download.unlink(missing_ok=True)


def prepare_work_dir(paths: SetupPaths, site_url: str) -> None:
    """Fetch the missing files, and copy all files to the directory in which the script runs.

    The script may change its files, so each attempt gets a fresh copy.
    """
    if paths.work_dir.exists():
        shutil.rmtree(paths.work_dir)
    paths.files_dir.mkdir(exist_ok=True)
    paths.work_dir.mkdir()
    for name in list_obsolete_files(paths):
        if not (paths.files_dir / name).is_dir():  # The application may have made a directory.
            (paths.files_dir / name).unlink(missing_ok=True)
    for name, digest in read_checksums(paths.setup_checksums).items():
        if hash_file(paths.files_dir / name) != digest:
            fetch_file(paths, site_url, name, digest)
        shutil.copy2(paths.files_dir / name, paths.work_dir)
