"""Notice that an agent up to 0.8.0 has installed an application without its secrets."""

from agent.config.installed_secrets import has_secrets
from agent.util.files import read_optional_text
from agent.util.paths import Paths


def has_outdated_secrets(paths: Paths) -> bool:
    """Return whether the application needs secrets that are missing or from another version.

    `setup.version` names the version of the application's files, and `secrets.version` that of the
    installed secrets.
    """
    if not has_secrets(read_optional_text(paths.setup_checksums) or ""):
        return False
    secrets_version = read_optional_text(paths.config_dir / "secrets.version")
    setup_version = read_optional_text(paths.config_dir / "setup.version")
    # Files that cloud-init installed at first boot have no `setup.version` to compare with.
    return secrets_version is None or setup_version not in (None, secrets_version)
