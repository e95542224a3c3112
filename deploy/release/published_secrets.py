"""Compare the operator's secrets with the published ones.

Secret files stay out of version control, so the copies of several operators drift apart, and some
operators have none. No message shows a secret or a digest of one.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Protocol

from agent.config.release import PublishedVersion, Release
from deploy import CommandError
from deploy.cluster.secret_files import read_secret_files
from deploy.cluster.settings import Settings
from deploy.cluster.setup_files import SetupFiles, format_checksums
from deploy.release.signing import RECOVER_HINT
from deploy.release.version_encryption import decrypt_checksums, decrypt_secrets
from deploy.review.project.secret_mistakes import review_secret_files


class ServingCluster(Protocol):
    """Knows the version that serves, which is not the latest one after a failed rollout."""

    @property
    def proven_version(self) -> str | None:
        """The last version that has passed its trial, or None if no node reports one."""

    @property
    def serving_entry(self) -> PublishedVersion | None:
        """The release entry of that version, or the latest one if that cannot be found."""

    @property
    def has_latest_version_failed(self) -> bool:
        """Whether a node reports that the rollout of the latest version has failed."""


class UnpublishedSecretError(CommandError):
    """Raised if a secret has neither a file nor a published value."""


def load_secrets(
    paths: Iterable[str],
    release: Release | None,
    key_file: Path,
    cluster: ServingCluster | None = None,
    setup: SetupFiles | None = None,
) -> dict[str, bytes]:
    """Return the secrets by name, taking each one whose file is missing from `release`.

    The version that serves supplies those that `release` has dropped, and all of them if the files
    `setup` go back to that version, or if `release` has changed only secrets and has failed. Raise
    `CommandError` if such a secret was never published, or cannot be decrypted.
    """
    local = read_secret_files(paths)
    secrets = {name: content for name, content in local.items() if content is not None}
    missing = [name for name in local if name not in secrets]
    if not missing:
        return secrets
    latest = release.application if release else None
    published = decrypt_secrets(latest, key_file)
    if published is None:
        raise CommandError(
            f"The secret file {missing[0]} does not exist, and the published secret cannot be kept"
            f" because {key_file} does not decrypt it. {RECOVER_HINT}"
        )
    has_new_files = setup is not None and not has_files(latest, setup, key_file)
    has_failed = cluster is not None and cluster.has_latest_version_failed
    if cluster and (has_new_files or has_failed or not published.keys() >= set(missing)):
        serving = cluster.serving_entry
        serving_secrets = decrypt_secrets(serving, key_file) or {}
        is_revert = has_new_files and has_files(serving, setup or {}, key_file)
        if is_revert or (has_failed and have_same_files(latest, serving, key_file)):
            published = published | serving_secrets
        else:
            published = serving_secrets | published
    for name in missing:
        if name not in published:
            raise UnpublishedSecretError(
                f"The secret file {name} does not exist, and no secret of that name is published."
                " Create a file that contains the secret, or correct the `secrets` setting."
            )
        secrets[name] = published[name]
    return secrets


def has_files(application: PublishedVersion | None, setup: SetupFiles, key_file: Path) -> bool:
    """Return whether a published version consists of exactly these files."""
    return decrypt_checksums(application, key_file)[1] == format_checksums(setup)


def have_same_files(
    first: PublishedVersion | None, second: PublishedVersion | None, key_file: Path
) -> bool:
    """Return whether two published versions differ at most in their secrets."""
    return decrypt_checksums(first, key_file)[1] == decrypt_checksums(second, key_file)[1]


def is_serving_version_unread(cluster: ServingCluster) -> bool:
    """Return whether the nodes serve a version whose release is not at hand, as in `plan`."""
    serving = cluster.serving_entry
    return cluster.proven_version not in (None, serving.version if serving else None)


def review_secrets(
    settings: Settings, release: Release | None, key_file: Path, cluster: ServingCluster
) -> list[str]:
    """Return messages on the secrets, or raise `CommandError` for a faulty one.

    A secret without a file is faulty if neither `release` nor the version that serves can have it.
    """
    secrets = {}
    try:
        secrets = load_secrets(settings.secrets, release, key_file, cluster)
    except UnpublishedSecretError:
        if not is_serving_version_unread(cluster):
            raise

    def is_published(name: str, content: bytes) -> bool:
        versions = (release.application, cluster.serving_entry) if release else ()
        return any((decrypt_secrets(v, key_file) or {}).get(name) == content for v in versions)

    latest = decrypt_secrets(release.application if release else None, key_file) or {}
    messages = [
        f"The secret {name} keeps its published value, as its file is missing."
        if secrets.get(name) == latest.get(name)
        else f"The secret {name} returns to its value in the version that serves, as its file is"
        " missing."
        for name, content in read_secret_files(settings.secrets).items()
        if content is None
    ]
    return [*messages, *review_secret_files(settings, is_published)]
