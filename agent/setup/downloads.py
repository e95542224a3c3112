"""Downloads the files of a version of the service, and gives each attempt a fresh copy of them.

Files that did not fit into the custom data come from the release web site, and so do the files of
later versions. All must match the SHA-256 that `setup.sha256` lists.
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


def verify_and_save_download(paths: SetupPaths, name: str, sha256: str) -> None:
    """Decrypt the file that was just downloaded, check its SHA-256, and save it under its name.

    Raises `ValueError` if the checksum is wrong. Decryption may raise `ConfigError` or
    `RequestError`, and writing may raise `OSError`.
    """

    def has_expected_checksum(data: bytes) -> bool:
        return hashlib.sha256(data).hexdigest() == sha256

    download = paths.download.read_bytes()
    content: bytes | None = download
    # The files with which a cluster is created have no version, and are not encrypted.
    if read_version(paths):
        keys = read_keys(paths)
        content = decrypt_bytes(download, keys, has_expected_checksum, PROGRAM_TIMEOUT_SECONDS)
    if content is None or not has_expected_checksum(content):
        raise ValueError(f"The downloaded file {name} does not have the expected SHA-256 checksum.")
    # Only programs are executable, because systemd warns about executable unit files.
    is_program = content.startswith(EXECUTABLE_PREFIXES)
    write_atomic(paths.files_dir / name, content, mode=0o755 if is_program else 0o644)


def download_file(paths: SetupPaths, site_url: str, name: str, sha256: str) -> None:
    """Download and verify one file of the version that is being installed. Raises `SetupError`."""
    version = read_version(paths)
    # The files with which a cluster is created have no version, so their URL has their checksum.
    site_dir = f"application/{version}" if version else f"setup/{sha256}"
    url = f"{site_url}/{site_dir}/{name}"
    downloader = str(paths.config_dir / "download.py")
    try:
        run_program(sys.executable, downloader, "file", url, str(paths.download))
        verify_and_save_download(paths, name, sha256)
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
    """Download the missing files, and copy all files to the setup script's working directory.

    The script may change its files, so each attempt gets a fresh copy. Downloads that only earlier
    versions of the service needed are deleted.
    """
    if paths.work_dir.exists():
        shutil.rmtree(paths.work_dir)
    paths.files_dir.mkdir(exist_ok=True)
    paths.work_dir.mkdir()
    for name in list_obsolete_files(paths):
        if not (paths.files_dir / name).is_dir():  # A directory is not one of our downloads.
            (paths.files_dir / name).unlink(missing_ok=True)
    for name, sha256 in read_checksums(paths.setup_checksums).items():
        if hash_file(paths.files_dir / name) != sha256:
            download_file(paths, site_url, name, sha256)
        shutil.copy2(paths.files_dir / name, paths.work_dir)
