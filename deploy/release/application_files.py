"""The application in a release. Outsiders may read the web site, and learn nothing of its files.

Each file is there encrypted with the cluster's key, and so is the list of their digests in the
release. The version is a keyed digest: without the cluster's key nobody can check a guess.
"""

import hmac
import re
from pathlib import Path

from agent.config.release import Application
from deploy.cluster.setup_files import SetupFiles, format_checksums
from deploy.release.signing import decrypt_text, encrypt_bytes, encrypt_text

VERSION_FILE_NAME = "VERSION"
"""The file whose first line is the name that people give a version."""

VERSION_HASH_CHARS, MAX_VERSION_LABEL_CHARS = 8, 40
CHECKSUM_LIST_PATTERN = rb"# [0-9a-f]{32}(?:\n[0-9a-f]{64}  [\w.@+~-]+)+"


def build_application(setup: SetupFiles, before: Application | None, key_file: Path) -> Application:
    """These files as a release names them. The same ones always get the same version."""
    known = (
        decrypt_text(before.encrypted_checksums, key_file, CHECKSUM_LIST_PATTERN)
        if before
        else None
    )
    # Kept from release to release, so that a new key of the cluster makes no new versions.
    salt = (
        known[2:34]
        if known
        else compute_hmac(key_file.read_text(encoding="utf-8"), "application")[:32]
    )
    files = format_checksums(setup)
    version = (
        f"{parse_version_label(setup)} {compute_hmac(salt, files)[:VERSION_HASH_CHARS]}".strip()
    )
    application = before if before and before.version == version else Application(version, "")
    return application._replace(
        encrypted_checksums=encrypt_text(f"# {salt}\n{files}".rstrip("\n"), key_file)
    )


def compute_hmac(key: str, text: str) -> str:
    """A digest that says nothing to those without the key."""
    return hmac.new(key.strip().encode(), text.encode(), "sha256").hexdigest()


def parse_version_label(setup: SetupFiles) -> str:
    """What people call this version, "" if they don't say."""
    first = setup.get(VERSION_FILE_NAME, b"").decode("latin-1").strip().partition("\n")[0]
    return re.sub("[^!-~]+", " ", first)[:MAX_VERSION_LABEL_CHARS].strip()


def encrypt_application_files(
    setup: SetupFiles, application: Application | None, key_file: Path
) -> dict[str, bytes]:
    """The files of that version as the web site serves them, by their names there."""
    if not application:
        return {}
    return {
        get_application_file_path(application, name): encrypt_bytes(data, key_file)
        for name, data in setup.items()
    }


def get_application_file_path(application: Application, name: str) -> str:
    """Where the web site has a file of that version."""
    return f"bootstrap/application/{application.version[-VERSION_HASH_CHARS:]}/{name}"
