"""Packages the operator's application for a release, encrypted because the site may be public.

The files and their checksum list are encrypted with the cluster key. The version is a keyed digest,
so nobody without that key can use it to confirm a guess at the content.
"""

import hmac
import re
from pathlib import Path

from agent.config.release import Application
from deploy.cluster.setup_files import SetupFiles, format_checksums
from deploy.release.signing import decrypt_text, encrypt_bytes, encrypt_text

VERSION_FILE_NAME = "VERSION"
"""The optional setup file whose first line is a human-readable version label."""

VERSION_HASH_CHARS = 8
MAX_VERSION_LABEL_CHARS = 40
SALT_CHARS = 32
CHECKSUM_LIST_PATTERN = rb"# [0-9a-f]{32}(?:\n[0-9a-f]{64}  [\w.@+~-]+)+"
"""Matches a decrypted checksum list: a line with the salt, then `sha256sum` output."""


def build_application(
    setup: SetupFiles, previous: Application | None, key_file: Path
) -> Application:
    """Build a release's application entry, a version and encrypted checksums, from setup files.

    The same files always get the same version. The salt is carried over from the previous entry, so
    that rotating the cluster key does not change the version.
    """
    previous_list = None
    if previous:
        previous_list = decrypt_text(previous.encrypted_checksums, key_file, CHECKSUM_LIST_PATTERN)
    if previous_list:
        salt = previous_list.removeprefix("# ")[:SALT_CHARS]
    else:
        salt = compute_hmac(key_file.read_text(encoding="utf-8"), "application")[:SALT_CHARS]
    checksums = format_checksums(setup)
    digest = compute_hmac(salt, checksums)[:VERSION_HASH_CHARS]
    version = f"{parse_version_label(setup)} {digest}".strip()
    encrypted_checksums = encrypt_text(f"# {salt}\n{checksums}".rstrip("\n"), key_file)
    if previous and previous.version == version:
        return previous._replace(encrypted_checksums=encrypted_checksums)
    return Application(version, encrypted_checksums)


def compute_hmac(key: str, text: str) -> str:
    """Return the HMAC-SHA256 of the text in hexadecimal, ignoring whitespace around the key."""
    return hmac.new(key.strip().encode(), text.encode(), "sha256").hexdigest()


def parse_version_label(setup: SetupFiles) -> str:
    """Return the VERSION file's first line as short printable ASCII, or "" without that file."""
    first_line = setup.get(VERSION_FILE_NAME, b"").decode("latin-1").strip().partition("\n")[0]
    return re.sub("[^!-~]+", " ", first_line)[:MAX_VERSION_LABEL_CHARS].strip()


def encrypt_application_files(
    setup: SetupFiles, application: Application | None, key_file: Path
) -> dict[str, bytes]:
    """Encrypt the application's files with the cluster key, and return them by release site path.

    The result is empty if `application` is None.
    """
    if not application:
        return {}
    return {
        get_application_file_path(application, name): encrypt_bytes(data, key_file)
        for name, data in setup.items()
    }


def get_application_file_path(application: Application, name: str) -> str:
    """Return the path on the release site of one file of an application version."""
    return f"bootstrap/application/{application.version[-VERSION_HASH_CHARS:]}/{name}"
