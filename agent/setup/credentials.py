"""Installs the application's secrets in /etc/credstore, before the operator's script runs.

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
from agent.config.decryption import decrypt_bytes
from agent.config.installed_secrets import SECRET_NAMES_FILE, SECRETS_FAILURE_PREFIX
from agent.config.keys import read_keys
from agent.setup.compat_0_9 import remove_staged_secret_of_0_9
from agent.setup.state import (
    SetupError,
    SetupPaths,
    read_checksums,
    read_lines,
    read_version,
    write_lines,
)
from agent.util.files import sync_directory, write_atomic
from agent.util.http_types import RequestError

VERSION_HASH_CHARS = 8
FIRST_RELEASE_WAIT_SECONDS = 90  # A new node's agent starts within 60 s.
DECRYPTION_TIMEOUT_SECONDS = 60
SECRETS_PATTERN = re.compile(rb'\{"[ -~]+"\}\n')
PUBLISH_HINT = "Run `active-passive publish --config FILE` on a computer that has the secret files"


class SecretsError(Exception):
    """The secrets cannot be installed. The message says why, and what to do."""


def load_applications(paths: SetupPaths) -> list[dict[str, Any]]:
    """Return the `application` object from each release.json on this node, newest first.

    On a new node, wait until the agent has stored its first release.
    """
    deadline = time.monotonic() + FIRST_RELEASE_WAIT_SECONDS
    while not (release_files := list(paths.releases_dir.glob("*/release.json"))):
        if time.monotonic() > deadline:
            raise SecretsError(f"the node has not received a release yet. {PUBLISH_HINT}")
        time.sleep(0.5)
    releases = []
    for path in release_files:
        with contextlib.suppress(FileNotFoundError, ValueError):  # The agent deletes old releases.
            releases.append(json.loads(path.read_bytes()))
    releases.sort(key=lambda release: release["generation"], reverse=True)
    return [release["application"] for release in releases if release.get("application")]


def find_application(paths: SetupPaths) -> dict[str, Any] | None:
    """Return the release entry with the secrets for the version being set up, or None.

    The files of a first-boot document have no version, so they go with the newest secrets.
    """
    wanted_version = read_version(paths)
    for application in load_applications(paths):
        if application.get("secrets") and application["version"].endswith(wanted_version):
            return application
    return None


def decrypt_secrets(paths: SetupPaths, ciphertext: str) -> dict[str, bytes]:
    """Decrypt a release's secrets with any of the cluster's keys, and return them by name."""
    plaintext = None
    with contextlib.suppress(ConfigError):  # A node whose key file is damaged lacks the key.
        plaintext = decrypt_bytes(
            base64.b64decode(ciphertext),
            read_keys(paths),
            SECRETS_PATTERN.fullmatch,
            DECRYPTION_TIMEOUT_SECONDS,
        )
    if plaintext is None:
        raise SecretsError(
            f"the node lacks the cluster key that the secrets are encrypted with. {PUBLISH_HINT}"
        )
    return {name: base64.b64decode(text) for name, text in json.loads(plaintext).items()}


def is_foreign_file(path: Path, content: bytes) -> bool:
    """Return whether something other than a regular file with this content exists at a path."""
    if not os.path.lexists(path):
        return False
    if path.is_symlink() or not path.is_file():
        return True
    return path.stat().st_size != len(content) or path.read_bytes() != content


def store_secrets(paths: SetupPaths, secrets: dict[str, bytes]) -> None:
    """Make the cluster's files in /etc/credstore equal to `secrets`, and touch no other file.

    A name is recorded before its file is written, so an interrupted call can be repeated.
    """
    owned_names = set(read_lines(paths.secret_names))
    for name in sorted(secrets.keys() - owned_names):
        # A copy that the operator made by hand becomes the cluster's if it has the same content.
        if is_foreign_file(paths.credential_dir / name, secrets[name]):
            raise SecretsError(
                f"/etc/credstore/{name} exists and was not installed by the cluster. Move the file"
                " away, or rename the secret"
            )
    paths.secrets_version.unlink(missing_ok=True)
    write_lines(paths.secret_names, owned_names | secrets.keys())
    paths.credential_dir.mkdir(mode=0o700, exist_ok=True)
    for name, content in secrets.items():
        write_atomic(paths.credential_dir / name, content, sync=True, mode=0o600)
    for name in owned_names:
        if name not in secrets:
            (paths.credential_dir / name).unlink(missing_ok=True)
        # An interrupted write leaves a copy.
        (paths.credential_dir / f".{name}.tmp").unlink(missing_ok=True)
        remove_staged_secret_of_0_9(paths, name)
    sync_directory(paths.credential_dir)
    write_lines(paths.secret_names, secrets)


def install_version_secrets(paths: SetupPaths) -> None:
    """Install the secrets of a version that has some."""
    application = find_application(paths)
    if application is None:
        # The node no longer has that release. That is fine if the secrets are already installed.
        if read_lines(paths.secrets_version) == [read_version(paths)]:
            return
        raise SecretsError(
            f"the release has no secrets for this version of the service. {PUBLISH_HINT}"
        )
    secrets = decrypt_secrets(paths, application["secrets"])
    for name in read_lines(paths.files_dir / SECRET_NAMES_FILE):
        if name not in secrets:
            raise SecretsError(f"the release does not contain the secret {name}. {PUBLISH_HINT}")
    store_secrets(paths, secrets)
    write_lines(paths.secrets_version, [application["version"][-VERSION_HASH_CHARS:]])


def install_secrets(paths: SetupPaths) -> None:
    """Install the secrets of the version being set up, and delete those of earlier versions.

    Raises `SetupError`.
    """
    try:
        if SECRET_NAMES_FILE in read_checksums(paths.setup_checksums):
            install_version_secrets(paths)
        elif paths.secret_names.exists():
            store_secrets(paths, {})
            paths.secret_names.unlink()
    except (SecretsError, RequestError) as error:
        message = f"{SECRETS_FAILURE_PREFIX}{error}"
    except OSError as error:
        remedy = "Check /etc/credstore and the free disk space on the node"
        message = f"{SECRETS_FAILURE_PREFIX}{error.strerror}. {remedy}"
    else:
        return
    print(message, flush=True)
    raise SetupError(message)
