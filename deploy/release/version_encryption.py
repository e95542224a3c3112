"""Packages the operator's service for a release, encrypted because the site may be public.

The files and their checksum list are encrypted with the cluster key. The version is a keyed digest,
so nobody without that key can use it to confirm a guess at the content.

The version's secrets are encrypted in the same way, but are part of the release itself. Its
signature authenticates them, and no digest of them is stored anywhere.
"""

import hmac
import json
import re
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from agent.config.release import PublishedVersion
from deploy.cluster.secret_files import SecretFiles
from deploy.cluster.setup_files import SetupFiles, format_checksums
from deploy.release.signing import (
    compute_encrypted_size,
    decrypt_text,
    derive_header,
    encrypt_bytes,
    encrypt_text,
)
from deploy.util.spooled_files import SpooledFiles

VERSION_FILE_NAME = "VERSION"
"""The optional setup file whose first line is a human-readable version label."""

VERSION_HASH_CHARS = 8
MAX_VERSION_LABEL_CHARS = 40
SALT_CHARS = 32
CHECKSUM_LIST_PATTERN = rb"# [0-9a-f]{32}(?:\n[0-9a-f]{64}  [\w.@+~-]+)+"
"""Matches a decrypted checksum list: a line with the salt, then `sha256sum` output."""

SECRETS_PATTERN = rb'\{"[ -~]+"\}'
"""Matches decrypted secrets: a JSON object on one line, which maps each name to base64."""


def build_published_version(
    setup: SetupFiles, secrets: SecretFiles, previous: PublishedVersion | None, key_file: Path
) -> PublishedVersion:
    """Build a release's entry for a version: its name, encrypted checksums and encrypted secrets.

    The version is a digest whose salt is carried over from the previous entry, so that a new
    cluster key does not change it. Unchanged files and secrets keep their version in any case.
    """
    checksums = format_checksums(setup)
    secrets_text = format_secrets(secrets) if secrets else ""
    salt, previous_checksums = decrypt_checksums(previous, key_file)
    salt = salt or derive_salt(key_file)
    digest = compute_hmac(salt, checksums + secrets_text)[:VERSION_HASH_CHARS]
    version = f"{parse_version_label(setup)} {digest}".strip()
    encrypted_checksums = encrypt_checksums(salt, checksums, key_file)
    keeps_secrets = decrypt_secrets(previous, key_file) == secrets
    if previous and keeps_secrets:
        encrypted_secrets = previous.encrypted_secrets
    else:
        encrypted_secrets = encrypt_text(secrets_text, key_file) if secrets else ""
    is_unchanged = previous_checksums == checksums and keeps_secrets
    if previous and (is_unchanged or previous.version == version):
        return previous._replace(
            encrypted_checksums=encrypted_checksums, encrypted_secrets=encrypted_secrets
        )
    return PublishedVersion(version, encrypted_checksums, encrypted_secrets=encrypted_secrets)


def derive_salt(key_file: Path) -> str:
    """Return a salt for version digests that only the holders of this cluster key know."""
    return compute_hmac(key_file.read_text(encoding="utf-8"), "application")[:SALT_CHARS]


def encrypt_checksums(salt: str, checksums: str, key_file: Path) -> str:
    """Encrypt the output of `sha256sum` together with the salt of the version digests."""
    return encrypt_text(f"# {salt}\n{checksums}".rstrip("\n"), key_file)


def decrypt_checksums(application: PublishedVersion | None, key_file: Path) -> tuple[str, str]:
    """Return a version's salt and checksums, or two empty strings if they are unreadable."""
    if application is None:
        return "", ""
    text = decrypt_text(application.encrypted_checksums, key_file, CHECKSUM_LIST_PATTERN)
    if not text:
        return "", ""
    comment, _, checksums = text.partition("\n")
    return comment.removeprefix("# "), f"{checksums}\n"


def parse_checksums(checksums: str) -> dict[str, str]:
    """Return the digest of each file in the output of `sha256sum`, by file name."""
    return {name: digest for digest, name in map(str.split, checksums.splitlines())}


def decrypt_secrets(
    application: PublishedVersion | None, key_file: Path
) -> dict[str, bytes] | None:
    """Return a version's secrets by name, or None if the key does not decrypt them."""
    if application is None or not application.encrypted_secrets:
        return {}
    text = decrypt_text(application.encrypted_secrets, key_file, SECRETS_PATTERN)
    if not text:
        return None
    return {name: b64decode(encoded) for name, encoded in json.loads(text).items()}


def format_secrets(secrets: SecretFiles) -> str:
    """Format the secrets as the JSON text that agent/version/download/store_secrets.py decrypts."""
    encoded = {name: b64encode(content).decode() for name, content in secrets.items()}
    return json.dumps(encoded, sort_keys=True)


def renew_salt(application: PublishedVersion, key_file: Path) -> PublishedVersion:
    """Return the version entry with a salt for later versions that derives from this key."""
    _, checksums = decrypt_checksums(application, key_file)
    if not checksums:
        return application
    encrypted = encrypt_checksums(derive_salt(key_file), checksums, key_file)
    return application._replace(encrypted_checksums=encrypted)


def compute_hmac(key: str, text: str) -> str:
    """Return the HMAC-SHA256 of the text in hexadecimal, ignoring whitespace around the key."""
    return hmac.new(key.strip().encode(), text.encode(), "sha256").hexdigest()


def parse_version_label(setup: SetupFiles) -> str:
    """Return the VERSION file's first line as short printable ASCII, or "" without that file."""
    first_line = setup.get(VERSION_FILE_NAME, b"").decode("latin-1").strip().partition("\n")[0]
    return re.sub("[^!-~]+", " ", first_line)[:MAX_VERSION_LABEL_CHARS].strip()


class EarlierCopy(NamedTuple):
    """A file that the release site should already have, and what shows that it is the right one."""

    path: str
    header: bytes
    size_bytes: int


class EncryptedVersion(Mapping[str, bytes]):
    """A version's files by release site path. Each is encrypted when it is first read."""

    def __init__(
        self,
        setup: SetupFiles,
        application: PublishedVersion | None,
        key_file: Path,
        previous: PublishedVersion | None = None,
    ) -> None:
        """Take the files of `application`, which has none if it is None, and follows `previous`."""
        self._setup = SpooledFiles(setup)
        self._key_file = key_file
        self._previous = previous
        self._names = {get_version_file_path(application, n): n for n in setup if application}
        self._encrypted = SpooledFiles()

    def find_earlier_copy(self, path: str) -> EarlierCopy | None:
        """Return the previous version's file with the same content, or None if it has none."""
        extent = self._setup.extents[self._names[path]]
        _, checksums = decrypt_checksums(self._previous, self._key_file)
        for name, digest in parse_checksums(checksums).items():
            if self._previous and digest == extent.checksum:
                source = get_version_file_path(self._previous, name)
                header = derive_header(extent.read(), self._key_file)
                return EarlierCopy(source, header, compute_encrypted_size(extent.size_bytes))
        return None

    def __getitem__(self, path: str) -> bytes:
        if path not in self._encrypted:
            data = self._setup[self._names[path]]
            self._encrypted.add(path, [encrypt_bytes(data, self._key_file)])
        return self._encrypted[path]

    def __contains__(self, path: object) -> bool:
        return path in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def encrypt_version_files(
    setup: SetupFiles, application: PublishedVersion | None, key_file: Path
) -> SpooledFiles:
    """Encrypt all files of a version at once, and return them by release site path."""
    return SpooledFiles(EncryptedVersion(setup, application, key_file))


def get_version_file_path(application: PublishedVersion, name: str) -> str:
    """Return the path on the release site of one file of a version."""
    return f"bootstrap/application/{application.version[-VERSION_HASH_CHARS:]}/{name}"
