"""Tells which version a node's secrets belong to.

agent/version/download/store_secrets.py installs the secrets, and writes the files that are read
here.
"""

from agent.util.files import read_optional_text
from agent.util.paths import Paths

SECRET_NAMES_FILE = "active-passive.secrets"  # noqa: S105 - This is a file name.
"""A version with secrets has this additional setup file, which lists only their names."""

SECRETS_FAILURE_PREFIX = "could not install the secrets: "
"""setup.py begins its message in `setup.failed` with this text, so it must not change."""


def has_secrets(checksums: str) -> bool:
    """Return whether the text of a `setup.sha256` describes a version with secrets."""
    return SECRET_NAMES_FILE in checksums.split()


def read_setup_checksums(paths: Paths, version: str) -> str:
    """Return the checksums of the version's files, or "" if the node has the wrong secrets.

    The checksums are the text of `setup.sha256`, which does not cover the content of secrets. So
    two versions that differ only in a password have the same checksums. The result "" tells the
    caller that `version` still has to be installed.
    """
    checksums = read_optional_text(paths.setup_checksums) or ""
    if not has_secrets(checksums):
        return checksums
    # This file names the version whose secrets are installed.
    secrets_version = read_optional_text(paths.config_dir / "secrets.version")
    if not (paths.config_dir / "setup.done").exists():
        # setup.py is not done. It will install the secrets of the version in `setup.version`.
        secrets_version = read_optional_text(paths.config_dir / "setup.version") or secrets_version
        if not secrets_version:
            return checksums  # A first boot installs the secrets of the newest release.
    # A version's name ends with a hash, and the two `.version` files hold only that hash.
    if secrets_version and version.endswith(secrets_version.strip()):
        return checksums
    return ""
