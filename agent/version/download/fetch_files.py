"""Downloads the files of a version of the service, and gives each attempt a fresh copy of them.

Files that did not fit into the custom data come from the release web site, and so do the files of
later versions. All must match the SHA-256 that `setup.sha256` lists.
"""

import contextlib
import hashlib
import shutil
import sys
import time
from collections.abc import Collection

from agent import ConfigError
from agent.config.cluster_keys import read_keys
from agent.config.decryption import decrypt_bytes
from agent.util.files import EXECUTABLE_PREFIXES, hash_file, try_write_atomic, write_atomic
from agent.util.free_space import validate_free_space
from agent.util.http_types import RequestError
from agent.util.programs import (
    PROGRAM_TIMEOUT_SECONDS,
    ProgramError,
    ProgramTimeoutError,
    run_program,
)
from agent.util.refusal import RefusalError, format_refusal
from agent.version.download.parts import PART_BYTES, get_whole_name, is_part
from agent.version.download.store_secrets import wait_for_first_release
from agent.version.install.description import EXIT_EXPLAINED, INSTALLER_NAME, PROBLEM_FILE_NAME
from agent.version.install.setup_state import (
    VERSION_HASH_CHARS,
    SetupError,
    SetupPaths,
    read_checksums,
    read_version,
    read_version_entries,
)

DOWNLOAD_PAUSES_SECONDS = (1, 2, 4, 8, 15, 30)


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
    keys = read_keys(paths)
    content = decrypt_bytes(download, keys, has_expected_checksum, PROGRAM_TIMEOUT_SECONDS)
    if content is None or not has_expected_checksum(content):
        raise ValueError(
            f"The downloaded file {get_whole_name(name)} does not have the expected SHA-256"
            " checksum."
        )
    # Only programs are executable, because systemd warns about executable unit files.
    is_program = content.startswith(EXECUTABLE_PREFIXES)
    write_atomic(paths.files_dir / name, content, mode=0o755 if is_program else 0o644)


def download_from_version(
    paths: SetupPaths, site_url: str, name: str, sha256: str, version: str
) -> int:
    """Download and verify one file of a published version, and return an exit code."""
    url = f"{site_url}/application/{version}/{name}"
    downloader = str(paths.config_dir / "download.py")
    try:
        run_program(sys.executable, downloader, "file", url, str(paths.download))
        verify_and_save_download(paths, name, sha256)
    except ProgramError as error:
        if isinstance(error, ProgramTimeoutError):  # Otherwise download.py has printed the reason.
            print(error, flush=True)
        return error.exit_code
    except (ValueError, ConfigError, RequestError, OSError) as error:
        print(error, flush=True)
        return 1
    finally:
        paths.download.unlink(missing_ok=True)
    return 0


def find_source_version(paths: SetupPaths) -> str:
    """Return the published version that should have the files to install, or "" if none is known.

    The files in a VM's custom data have no version, but the newest release usually has them too.
    """
    if version := read_version(paths):
        return version
    entries = read_version_entries(paths)
    return str(entries[0]["version"][-VERSION_HASH_CHARS:]) if entries else ""


def explain_failed_first_download(paths: SetupPaths, site_url: str) -> str:
    """Return why a new VM has not got its files from a release."""
    if not read_version_entries(paths):
        return (
            f"The node has received no release with the service from {site_url}/release.json."
            " If it cannot reach that address, `journalctl -u setup.service` has the error."
            " Otherwise run `active-passive publish --config FILE`."
        )
    return (
        f"The files that this VM's custom data lists did not arrive from {site_url}/application."
        " See `journalctl -u setup.service`. If they are outdated, see docs/replace-node.md."
    )


def download_file(paths: SetupPaths, site_url: str, name: str, sha256: str) -> None:
    """Download and verify one file of the version that is being installed. Raises `SetupError`.

    A rollout soon gives up on a reported failure, so the download is first retried here.
    """
    is_first_boot = not read_version(paths)
    if is_first_boot:
        with contextlib.suppress(RefusalError):
            wait_for_first_release(paths)
    exit_code = 1
    for pause_seconds in (*DOWNLOAD_PAUSES_SECONDS, None):
        if version := find_source_version(paths):
            exit_code = download_from_version(paths, site_url, name, sha256, version)
        if exit_code == 0:
            paths.failure.unlink(missing_ok=True)  # The installation is making progress again.
            return
        if pause_seconds:
            time.sleep(pause_seconds)
    if is_first_boot:
        print(explain_failed_first_download(paths, site_url), flush=True)
    raise SetupError(f"fetching {get_whole_name(name)} failed (exit code {exit_code})")


def validate_room_for_parts(paths: SetupPaths, names: Collection[str]) -> None:
    """Raise `SetupError` if the node cannot hold the parts of a version and their working copy."""
    # The list of a version's files has no sizes, but most parts are nearly full.
    part_names = list(filter(is_part, names))
    if not part_names:
        return
    reusable = (paths.files_dir / name for name in {*part_names, *list_obsolete_files(paths)})
    reusable_bytes = sum(path.stat().st_size for path in reusable if path.is_file())
    try:
        validate_free_space(paths.config_dir, 2 * PART_BYTES * len(part_names) - reusable_bytes)
    except RefusalError as refusal:
        print(format_refusal(refusal), flush=True)
        # Only `[service]` has parts, and every agent publishes the explanation of its installer.
        try_write_atomic(paths.config_dir / PROBLEM_FILE_NAME, f"{refusal}\n")
        raise SetupError(f"{INSTALLER_NAME} failed (exit code {EXIT_EXPLAINED})") from None


def prepare_work_dir(paths: SetupPaths, site_url: str) -> None:
    """Download the missing files, and copy all files to the setup script's working directory.

    The script may change its files, so each attempt gets a fresh copy. Downloads that only earlier
    versions of the service needed are deleted.
    """
    if paths.work_dir.exists():
        shutil.rmtree(paths.work_dir)
    paths.files_dir.mkdir(exist_ok=True)
    paths.work_dir.mkdir()
    checksums = read_checksums(paths.setup_checksums)
    validate_room_for_parts(paths, checksums)
    for name in list_obsolete_files(paths):
        if not (paths.files_dir / name).is_dir():  # A directory is not one of our downloads.
            (paths.files_dir / name).unlink(missing_ok=True)
    for name, sha256 in checksums.items():
        if hash_file(paths.files_dir / name) != sha256:
            download_file(paths, site_url, name, sha256)
        shutil.copy2(paths.files_dir / name, paths.work_dir)
