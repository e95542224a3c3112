"""Keep an outdated secret file from bringing back a password that a colleague has changed."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from agent.config.release import Release
from deploy import CommandError
from deploy.cluster.secret_files import SecretFiles, read_present_secrets
from deploy.release.site_releases import (
    MAX_SCANNED_GENERATIONS,
    ReleaseSite,
    get_release_path,
    read_unverified_release,
)
from deploy.release.version_encryption import decrypt_secrets
from deploy.state_dir import StateDir
from deploy.status.judging.running_cluster import RunningCluster
from deploy.status.judging.version_state import has_version_failed


def review_outdated_secrets(
    cluster: RunningCluster, secret_paths: Iterable[str], *, will_confirm: bool
) -> list[str]:
    """Return a warning for each secret file whose value a later release has replaced.

    Raise `CommandError` instead, unless the operator will be asked to confirm the change.
    """
    problems = [
        f"the file of the secret {name} has the value of release {generation}, which a later"
        " release has replaced."
        for name, generation in find_outdated_secrets(cluster, secret_paths).items()
    ]
    if problems and not will_confirm:
        raise CommandError(
            f"Nothing was published, because {' Likewise, '.join(problems)} If your copy is"
            " outdated, delete the file, so that the cluster keeps the published value. To go back"
            " on purpose, run `active-passive publish` at a terminal, and confirm the change."
        )
    return [f"warning: {problem}" for problem in problems]


def find_outdated_secrets(cluster: RunningCluster, secret_paths: Iterable[str]) -> dict[str, int]:
    """Return the last release that had the value of each outdated secret file, by its name."""
    local = read_present_secrets(secret_paths)
    if not (local and cluster.site and cluster.release):
        return {}
    key_file = StateDir(cluster.folder or Path()).key_file
    latest = cluster.release.application
    published = decrypt_secrets(latest, key_file) or {}
    pending = {name: value for name, value in local.items() if value != published.get(name)}
    if pending and any(has_version_failed(node, latest) for node in cluster.nodes):
        # The failed version has replaced nothing on the nodes that serve.
        serving = decrypt_secrets(cluster.serving_entry, key_file) or {}
        pending = {name: value for name, value in pending.items() if value != serving.get(name)}
    if not pending:
        return {}
    outdated = {}
    newer_names = set(published)  # A removed secret may return with its last value.
    for generation, secrets in read_earlier_secrets(cluster.site, cluster.release, key_file):
        for name in [name for name, value in pending.items() if value == secrets.get(name)]:
            del pending[name]
            if name in newer_names:
                outdated[name] = generation
        if not pending:
            break
        newer_names.update(secrets)
    return outdated


def read_earlier_secrets(
    site: ReleaseSite, latest: Release, key_file: Path
) -> Iterator[tuple[int, SecretFiles]]:
    """Yield the number and the secrets of the recent releases whose secrets differ, newest first.

    No signature is checked, because a removed operator's release counts too, and can only refuse.
    """
    ciphertexts = {latest.application.encrypted_secrets} if latest.application else set()
    for generation in range(latest.generation - 1, 0, -1)[:MAX_SCANNED_GENERATIONS]:
        application = None
        with suppress(CommandError):  # A damaged release says nothing about the secrets.
            release = read_unverified_release(site, get_release_path(generation))
            application = release.application if release else None
        if application and application.encrypted_secrets not in ciphertexts:
            ciphertexts.add(application.encrypted_secrets)
            yield generation, decrypt_secrets(application, key_file) or {}
