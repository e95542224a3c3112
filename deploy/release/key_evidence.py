"""Tell from a cluster's releases whether its nodes have a given cluster key."""

from contextlib import suppress
from pathlib import Path

from agent.config.release import Release
from deploy import CommandError
from deploy.release.edit import WEBHOOK_URL_PATTERN
from deploy.release.signing import compute_key_fingerprint, decrypt_text
from deploy.release.site_releases import (
    MAX_SCANNED_GENERATIONS,
    ReleaseSite,
    get_release_path,
    read_unverified_release,
)
from deploy.release.version_encryption import decrypt_checksums
from deploy.util.files import read_text_file


def confirms_key(release: Release, key_file: Path) -> bool:
    """Return whether a release has the key's fingerprint, or else was encrypted with the key."""
    if release.key_fingerprint:
        return compute_key_fingerprint(read_text_file(key_file).strip()) == release.key_fingerprint
    _, checksums = decrypt_checksums(release.application, key_file)
    url = release.encrypted_webhook_url
    return bool(checksums or (url and decrypt_text(url, key_file, WEBHOOK_URL_PATTERN)))


def contradicts_key(release: Release, key_file: Path) -> bool:
    """Return whether a key file exists, but a release was made with another key."""
    return depends_on_key(release) and key_file.exists() and not confirms_key(release, key_file)


def depends_on_key(release: Release) -> bool:
    """Return whether a release shows which cluster key it was made with."""
    return bool(release.key_fingerprint or release.application or release.encrypted_webhook_url)


def is_key_of_site(site: ReleaseSite, release: Release, key_file: Path) -> bool:
    """Return whether a key fits the site's current `release`, or was rotated or replaced there."""
    if confirms_key(release, key_file):
        return True
    for generation in range(release.generation, 0, -1)[:MAX_SCANNED_GENERATIONS]:
        with suppress(CommandError):
            earlier = read_unverified_release(site, get_release_path(generation))
            if earlier and earlier.cluster_key and decrypt_text(earlier.cluster_key, key_file):
                return True
            if earlier and release.key_fingerprint and confirms_key(earlier, key_file):
                return True
    return False
