"""Compare the operator's secrets and application files with the published ones.

Secret files stay out of version control, so the copies of several operators drift apart, and some
operators have none. No message shows a secret or a digest of one.
"""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from agent.config.installed_secrets import SECRET_NAMES_FILE
from agent.config.release import Application, Release
from deploy import CommandError
from deploy.cluster.secret_files import find_secret_encoding_problem, read_secret_files
from deploy.cluster.settings import Settings
from deploy.release.application_files import decrypt_checksums, decrypt_secrets, parse_checksums
from deploy.release.parts import merge_digests_of_parts
from deploy.release.signing import RECOVER_HINT


class ApplicationChanges(NamedTuple):
    """How the files and secrets of two releases differ."""

    lines: list[str]
    replaces_secret: bool  # A published secret is changed or removed.


def load_secrets(paths: Iterable[str], release: Release | None, key_file: Path) -> dict[str, bytes]:
    """Return the secrets by name, taking each one whose file is missing from `release`.

    Raise `CommandError` if such a secret was never published, or cannot be decrypted.
    """
    local = read_secret_files(paths)
    secrets = {name: content for name, content in local.items() if content is not None}
    missing = [name for name in local if name not in secrets]
    if not missing:
        return secrets
    published = decrypt_secrets(release.application if release else None, key_file)
    if published is None:
        raise CommandError(
            f"The secret file {missing[0]} does not exist, and the published secret cannot be kept"
            f" because {key_file} does not decrypt it. {RECOVER_HINT}"
        )
    for name in missing:
        if name not in published:
            raise CommandError(
                f"The secret file {name} does not exist, and no secret of that name is published."
                " Create a file that contains the secret, or correct the `secrets` setting."
            )
        secrets[name] = published[name]
    return secrets


def review_secrets(settings: Settings, release: Release | None, key_file: Path) -> list[str]:
    """Return messages on missing and oddly encoded secrets.

    Raise `CommandError` as `load_secrets` does.
    """
    load_secrets(settings.secrets, release, key_file)
    messages = []
    for name, content in read_secret_files(settings.secrets).items():
        if content is None:
            messages.append(f"The secret {name} keeps its published value, as its file is missing.")
        elif problem := find_secret_encoding_problem(content):
            messages.append(
                f"warning: the secret {name} {problem}, and the nodes receive it unchanged. If your"
                " service expects plain text, save the file as UTF-8 without a byte-order mark, and"
                " with Unix line endings (LF)."
            )
    return messages


def compare_applications(
    before: Release | None, after: Release, key_file: Path
) -> ApplicationChanges:
    """Name the application files and the secrets that a release adds, changes or removes."""
    old = before.application if before else None
    new = after.application
    if (old and old.version) == (new and new.version):
        return ApplicationChanges([], replaces_secret=False)
    old_files = read_file_digests(old, key_file)
    old_secrets = decrypt_secrets(old, key_file)
    new_secrets = decrypt_secrets(new, key_file) or {}
    lines = [
        *describe_entries("file", old_files, read_file_digests(new, key_file)),
        *describe_entries("secret", old_secrets or {}, new_secrets),
    ]
    if old_secrets is None or (old and not old_files):
        lines.append(
            "warning: this release replaces all published files and secrets, which"
            " this computer cannot decrypt."
        )
    keeps_secrets = old_secrets is not None and old_secrets.items() <= new_secrets.items()
    return ApplicationChanges(lines, replaces_secret=not keeps_secrets)


def read_file_digests(application: Application | None, key_file: Path) -> dict[str, str]:
    """Return the digests of the operator's setup files by name, or {} if they are unreadable."""
    _, checksums = decrypt_checksums(application, key_file)
    digests = merge_digests_of_parts(parse_checksums(checksums))
    digests.pop(SECRET_NAMES_FILE, None)
    return digests


def describe_entries(
    kind: str, before: Mapping[str, object], after: Mapping[str, object]
) -> Iterator[str]:
    """Yield a line such as "secret db-password: changed" for each entry that differs."""
    for name in sorted({*before, *after}):
        if name not in before:
            yield f"{kind} {name}: added"
        elif name not in after:
            yield f"{kind} {name}: removed"
        elif before[name] != after[name]:
            yield f"{kind} {name}: changed"
