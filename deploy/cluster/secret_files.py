"""Reads and validates the files of the `secrets` setting.

Their content travels only inside a release, encrypted (deploy/release/version_encryption.py). The
setup files, which every user on a node can read, get just a list of the names.
"""

import json
import re
from collections.abc import Iterable, Mapping

from agent.config.installed_secrets import SECRET_NAMES_FILE
from deploy import CommandError
from deploy.cluster.setup_files import SetupFiles, convert_windows_script
from deploy.util.files import expand_user_path
from deploy.util.spooled_files import SpooledFiles
from deploy.util.text import CONTROL_PATTERN, FOREIGN_BYTE_PATTERN, decode_text, describe_encoding

SecretFiles = Mapping[str, bytes]
"""The content of each secret by file name."""

SECRET_NAME_PATTERN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._@+-]{0,99}")
MAX_SECRETS_BYTES = 24 << 10
"""The limit for all secrets together. Encoded, they then take 44 KB of a release's 64 KB."""


def read_secret_files(paths: Iterable[str]) -> dict[str, bytes | None]:
    """Return the content of each secret by file name, or None for a file that does not exist.

    Raise `CommandError` if a file is unreadable, empty or badly named, or if all are too large.
    """
    secrets: dict[str, bytes | None] = {}
    total_bytes = 0
    for raw_path in paths:
        path = expand_user_path(raw_path)
        try:
            with path.open("rb") as file:
                content = file.read(MAX_SECRETS_BYTES + 1)
        except FileNotFoundError:
            content = None
        except OSError as error:
            raise CommandError(
                f"Cannot read the secret file {path}: {error.strerror}. Create a readable file"
                " that contains the secret, or correct the `secrets` setting."
            ) from error
        if not SECRET_NAME_PATTERN.fullmatch(path.name):
            raise CommandError(
                f"The secret file {path} has an invalid name. Use at most 100 letters, digits and"
                " the characters . _ - @ +, beginning with a letter, a digit or an underscore."
            )
        if path.name in secrets:
            raise CommandError(
                f"Two secrets are named {path.name}. Rename {path} or the other file."
            )
        if content is not None and not content.strip():
            raise CommandError(f"The secret file {path} is empty. Write the secret into the file.")
        total_bytes += len(path.name) + len(content or b"")
        if total_bytes > MAX_SECRETS_BYTES:
            raise CommandError(
                f"The secrets exceed the total size limit of {MAX_SECRETS_BYTES >> 10} KB when"
                f" {path} is added. Move files that are not confidential, such as certificates, to"
                " `files` in [service], or to `setup`."
            )
        secrets[path.name] = content
    return secrets


def read_present_secrets(paths: Iterable[str]) -> SecretFiles:
    """Return the secrets whose files exist on this computer."""
    return {name: content for name, content in read_secret_files(paths).items() if content}


def find_secret_encoding_problem(content: bytes) -> str:
    """Return what a Windows editor may have added to a text secret, or "" for any other content."""
    text = decode_text(content)
    if text is None or CONTROL_PATTERN.search(text):
        return ""
    encoding = json.detect_encoding(content)
    if encoding != "utf-8":
        is_printable = "".join(FOREIGN_BYTE_PATTERN.sub("", text).split()).isprintable()
        return describe_encoding(encoding) if is_printable else ""
    if "\r\n" in text and not is_pem(text) and not is_json_object(text):
        return "has Windows line endings (CR LF)"
    return ""


def is_pem(text: str) -> bool:
    """Return whether a file is in the PEM format, whose readers accept any line ending.

    A private key of OpenSSH looks the same, but OpenSSH refuses it with CR LF.
    """
    before, marker, after = text.partition("-----BEGIN ")
    begins_line = not before or before.endswith("\n")
    return bool(marker) and begins_line and not after.startswith("OPENSSH")


def is_json_object(text: str) -> bool:
    """Return whether a file is a JSON object, in which a line ending is never part of a value."""
    try:
        return isinstance(json.loads(text), dict)
    except ValueError, RecursionError:
        return False


def add_secret_names(setup: SetupFiles, secret_paths: Iterable[str]) -> SetupFiles:
    """Return the setup files by name, plus the list of the secrets' names if there are secrets.

    Raise `CommandError` if a secret is invalid, or if a setup file would give it away.
    """
    secrets = read_secret_files(secret_paths)
    if SECRET_NAMES_FILE in setup:
        raise CommandError(
            f"The file name {SECRET_NAMES_FILE} is reserved by the cluster. Rename that file in"
            " the `setup` setting."
        )
    if not secrets:
        return setup
    if not setup:
        raise CommandError(
            "The `secrets` setting requires a [service] table or the `setup` setting, because the"
            " nodes install secrets together with the service. A setup script with only the"
            " line #!/bin/sh is enough."
        )
    secret_contents = [convert_windows_script(content) for content in secrets.values() if content]
    for name, content in setup.items():
        if content in secret_contents:
            raise CommandError(
                f"The setup file {name} has the same content as a secret. Remove it from the"
                " `setup` setting, because every user on a node can read the setup files."
            )
    names = "".join(f"{name}\n" for name in sorted(secrets))
    return SpooledFiles(setup) | {SECRET_NAMES_FILE: names.encode()}
