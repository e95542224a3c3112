"""Compare the operator's secrets with the published ones.

Secret files stay out of version control, so the copies of several operators drift apart, and some
operators have none. No message shows a secret or a digest of one.
"""

from collections.abc import Iterable
from pathlib import Path

from agent.config.release import Release
from deploy import CommandError
from deploy.cluster.secret_files import find_secret_encoding_problem, read_secret_files
from deploy.cluster.settings import Settings
from deploy.release.application_files import decrypt_secrets
from deploy.release.signing import RECOVER_HINT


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
