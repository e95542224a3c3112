"""Tells which application version a node's secrets belong to.

agent/scripts/install_secrets.py installs the secrets, and describes the files that are read here.
"""

from agent.util.files import read_optional_text
from agent.util.paths import Paths

SECRET_NAMES_FILE = "active-passive.secrets"  # noqa: S105 - This is a file name.
"""A version with secrets has this additional setup file, which lists only their names."""

SECRETS_FAILURE_PREFIX = "could not install the secrets: "
"""install_secrets.py begins its message in `setup.failed` with this text."""


def has_secrets(checksums: str) -> bool:
    """Return whether the text of a `setup.sha256` describes an application with secrets."""
    return SECRET_NAMES_FILE in checksums.split()


def read_setup_checksums(paths: Paths, version: str) -> str:
    """Return the text of `setup.sha256`, or "" if the node's secrets are not those of `version`.

    That file has no digests of secrets, so two versions that differ only in a secret have the same
    text. Returning "" makes the node install the version anyway.
    """
    checksums = read_optional_text(paths.setup_checksums) or ""
    if not has_secrets(checksums):
        return checksums
    secrets_version = read_optional_text(paths.config_dir / "secrets.version")
    if not (paths.config_dir / "setup.done").exists():
        # The setup that is under way installs the secrets of `setup.version`.
        secrets_version = read_optional_text(paths.config_dir / "setup.version") or secrets_version
        if not secrets_version:
            return checksums  # A first boot installs the secrets of the newest release.
    if secrets_version and version.endswith(secrets_version.strip()):
        return checksums
    return ""


def has_outdated_secrets(paths: Paths) -> bool:
    """Return whether the installed application lacks its secrets, as an older agent leaves it."""
    if not has_secrets(read_optional_text(paths.setup_checksums) or ""):
        return False
    secrets_version = read_optional_text(paths.config_dir / "secrets.version")
    setup_version = read_optional_text(paths.config_dir / "setup.version")
    # The files of a first-boot document have no version.
    return secrets_version is None or setup_version not in (None, secrets_version)
