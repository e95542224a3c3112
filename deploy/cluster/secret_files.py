"""Reads and validates the files of the `secrets` setting.

Their content travels only inside a release, encrypted (deploy/release/application_files.py). The
setup files, which may be public, get just a list of the names.
"""

import re
from collections.abc import Iterable, Mapping

from agent.config.installed_secrets import SECRET_NAMES_FILE
from deploy import CommandError
from deploy.cluster.setup_files import read_setup_files
from deploy.util.files import expand_user_path

SecretFiles = Mapping[str, bytes]
"""The content of each secret by file name."""

SECRET_NAME_PATTERN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._@+-]{0,99}")
MAX_SECRETS_BYTES = 24 << 10
"""The limit for all secrets together. Encoded, they then take 44 KB of a release's 64 KB."""


def read_secret_files(paths: Iterable[str]) -> dict[str, bytes]:
    """Read the application's secrets and return their contents by file name.

    Raise `CommandError` if a file is unreadable, empty or badly named, or if all are too large.
    """
    secrets: dict[str, bytes] = {}
    total_bytes = 0
    for raw_path in paths:
        path = expand_user_path(raw_path)
        try:
            with path.open("rb") as file:
                content = file.read(MAX_SECRETS_BYTES + 1)
        except OSError as error:
            raise CommandError(
                f"secrets: {path}: {error.strerror}: create this file, with the secret as its"
                " content."
            ) from error
        if not SECRET_NAME_PATTERN.fullmatch(path.name):
            raise CommandError(
                f"secrets: {path}: use a name of at most 100 letters, digits and the signs"
                " . _ - @ + that begins with a letter, a digit or _."
            )
        if path.name in secrets:
            raise CommandError(f"secrets: {path}: two secrets are named {path.name}: rename one.")
        if not content.strip():
            raise CommandError(f"secrets: {path}: the file is empty: write the secret into it.")
        total_bytes += len(path.name) + len(content)
        if total_bytes > MAX_SECRETS_BYTES:
            raise CommandError(
                f"secrets: {path}: with this file, the secrets exceed {MAX_SECRETS_BYTES >> 10} KB:"
                " move what is public, such as certificates, to `setup`."
            )
        secrets[path.name] = content
    return secrets


def read_application_files(
    setup_paths: Iterable[str], secret_paths: Iterable[str]
) -> dict[str, bytes]:
    """Return the setup files by name, plus the list of the secrets' names if there are secrets.

    Raise `CommandError` if a setup file or a secret is invalid, or if a setup file would give a
    secret away.
    """
    setup = read_setup_files(setup_paths)
    secrets = read_secret_files(secret_paths)
    if SECRET_NAMES_FILE in setup:
        raise CommandError(f"setup: the cluster needs the name {SECRET_NAMES_FILE}: rename yours.")
    if not secrets:
        return setup
    if not setup:
        raise CommandError(
            "secrets: nodes install them together with the files of `setup`: set `setup` too."
            " A script with only the line #!/bin/sh is enough."
        )
    for name, content in setup.items():
        if content in secrets.values():
            raise CommandError(
                f"setup: {name} is also among the secrets, and any user of a node can read the"
                " files of `setup`: remove it from `setup`."
            )
    names = "".join(f"{name}\n" for name in sorted(secrets))
    return {**setup, SECRET_NAMES_FILE: names.encode()}
