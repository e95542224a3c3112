"""Installs the service's secrets in /etc/credstore, before the operator's script runs.

The secrets come from a release that the agent has stored. The agent has verified that release's
signature, which authenticates the ciphertext.

Error messages are published, so they may contain a secret's name but nothing of its content.
"""

import base64
import contextlib
import json
import os
import re
import time
from pathlib import Path
from typing import Any

from agent import ConfigError
from agent.config.cluster_keys import read_keys
from agent.config.decryption import decrypt_bytes
from agent.config.installed_secrets import SECRET_NAMES_FILE, SECRETS_FAILURE_PREFIX
from agent.util.files import sync_directory, write_atomic
from agent.util.http_types import RequestError
from agent.util.refusal import RefusalError, format_refusal
from agent.version.install.setup_state import (
    VERSION_HASH_CHARS,
    SetupError,
    SetupPaths,
    read_checksums,
    read_lines,
    read_version,
    read_version_entries,
    write_lines,
)

FIRST_RELEASE_WAIT_SECONDS = 90  # A new node's agent starts within 60 s.
DECRYPTION_TIMEOUT_SECONDS = 60
SECRETS_PATTERN = re.compile(rb'\{"[ -~]+"\}\n')
PUBLISH_HINT = "Run `active-passive publish --config FILE` on a computer that has the secret files"


def wait_for_first_release(paths: SetupPaths) -> None:
    """Wait until a new node's agent has downloaded a release, or raise `RefusalError`."""
    deadline = time.monotonic() + FIRST_RELEASE_WAIT_SECONDS
    while not any(paths.releases_dir.glob("*/release.json")):
        if time.monotonic() > deadline:
            raise RefusalError(
                "no_release", f"the node has not received a release yet. {PUBLISH_HINT}"
            )
        time.sleep(0.5)


def find_released_version(paths: SetupPaths) -> dict[str, Any] | None:
    """Return the part of a release that has the secrets for the version being installed, or None.

    The files with which a cluster is created have no version, so they go with the newest secrets.
    """
    wait_for_first_release(paths)
    wanted_version = read_version(paths)
    for application in read_version_entries(paths):
        if application.get("secrets") and application["version"].endswith(wanted_version):
            return application
    return None


def decrypt_secrets(paths: SetupPaths, ciphertext: str) -> dict[str, bytes]:
    """Decrypt the service's secrets with one of the node's keys, and return them by name.

    The ciphertext is in base64. The plaintext is a JSON object with the base64 of each secret.
    """
    plaintext = None
    with contextlib.suppress(ConfigError):  # A damaged key file counts as a missing key.
        plaintext = decrypt_bytes(
            base64.b64decode(ciphertext),
            keys=read_keys(paths),
            is_expected=SECRETS_PATTERN.fullmatch,  # A wrong key may yield garbage.
            timeout_seconds=DECRYPTION_TIMEOUT_SECONDS,
        )
    if plaintext is None:
        raise RefusalError(
            "key_missing",
            f"the node lacks the cluster key that the secrets are encrypted with. {PUBLISH_HINT}",
        )
    return {name: base64.b64decode(text) for name, text in json.loads(plaintext).items()}


def has_other_content(path: Path, content: bytes) -> bool:
    """Return whether something other than a regular file with this content exists at a path."""
    if not os.path.lexists(path):
        return False
    if path.is_symlink() or not path.is_file():
        return True
    return path.stat().st_size != len(content) or path.read_bytes() != content


def write_credential_files(paths: SetupPaths, secrets: dict[str, bytes]) -> None:
    """Write each secret to a file in /etc/credstore, and delete the files of earlier secrets.

    Files that the cluster did not write are never touched. A secret's name is recorded before its
    file is written, so an interrupted call can be repeated.
    """
    installed_names = set(read_lines(paths.secret_names))
    for name in sorted(secrets.keys() - installed_names):
        # A copy that the operator made by hand becomes the cluster's if it has the same content.
        if has_other_content(paths.credential_dir / name, secrets[name]):
            raise RefusalError(
                "foreign_credential",
                f"/etc/credstore/{name} exists and was not installed by the cluster. Move the file"
                " away, or rename the secret",
            )
    # This file tells the agent that all secrets of a version are in place. It is deleted before any
    # of them changes, and `install_secrets_from_release` writes it again.
    paths.secrets_version.unlink(missing_ok=True)
    write_lines(paths.secret_names, installed_names | secrets.keys())
    paths.credential_dir.mkdir(mode=0o700, exist_ok=True)
    for name, content in secrets.items():
        write_atomic(paths.credential_dir / name, content, sync=True, mode=0o600)
    for name in installed_names:
        if name not in secrets:
            (paths.credential_dir / name).unlink(missing_ok=True)
        # An interrupted write leaves the secret in a temporary file.
        (paths.credential_dir / f".{name}.tmp").unlink(missing_ok=True)
    sync_directory(paths.credential_dir)
    write_lines(paths.secret_names, secrets)


def install_secrets_from_release(paths: SetupPaths) -> None:
    """Decrypt the secrets of the version being installed, and write them to /etc/credstore.

    The encrypted secrets are in a signed release.json that the agent has downloaded. Raises
    `RefusalError` if that file is missing, or lacks one of the secrets that the version needs.
    """
    released = find_released_version(paths)
    if released is None:  # No release has both this version and secrets.
        # The agent deletes old releases. That is fine if the secrets are already installed.
        wanted_hash = read_version(paths)
        if read_lines(paths.secrets_version) == [wanted_hash]:
            return
        raise RefusalError(
            "release_missing",
            f"the release has no secrets for this version of the service. {PUBLISH_HINT}",
        )
    secrets = decrypt_secrets(paths, released["secrets"])
    required_names = read_lines(paths.files_dir / SECRET_NAMES_FILE)
    for name in required_names:
        if name not in secrets:
            raise RefusalError(
                "secret_missing", f"the release does not contain the secret {name}. {PUBLISH_HINT}"
            )
    write_credential_files(paths, secrets)
    version_hash = released["version"][-VERSION_HASH_CHARS:]
    write_lines(paths.secrets_version, [version_hash])


def install_secrets(paths: SetupPaths) -> None:
    """Install the secrets of the version being installed, and delete those of earlier versions.

    Raises `SetupError` with a message that is safe to publish.
    """
    try:
        version_has_secrets = SECRET_NAMES_FILE in read_checksums(paths.setup_checksums)
        if version_has_secrets:
            install_secrets_from_release(paths)
        elif paths.secret_names.exists():  # An earlier version had secrets.
            write_credential_files(paths, {})
            paths.secret_names.unlink()
    except RefusalError as refusal:
        print(format_refusal(refusal), flush=True)
        raise SetupError(f"{SECRETS_FAILURE_PREFIX}{refusal}") from None
    except RequestError as error:  # openssl could not be run.
        print(error, flush=True)
        raise SetupError(f"{SECRETS_FAILURE_PREFIX}{error}") from None
    except OSError as error:
        problem = f"{error.strerror}. Check /etc/credstore and the free disk space on the node"
        print(problem, flush=True)
        raise SetupError(f"{SECRETS_FAILURE_PREFIX}{problem}") from None
