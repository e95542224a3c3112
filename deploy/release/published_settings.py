"""Read the values of the settings that a release carries."""

from pathlib import Path
from typing import Any

from agent.config.release import Release
from agent.config.timing import choose_default_cycle_seconds
from deploy.cluster.omitted_settings import HIDDEN_WEBHOOK
from deploy.cluster.settings import Settings
from deploy.release.edit import RELEASE_SETTINGS
from deploy.release.version_encryption import decrypt_secrets


def read_published_settings(
    release: Release | None, settings: Settings, key_file: Path | None
) -> dict[str, Any]:
    """Return a release's settings by name, to compare them with those that `settings` omits."""
    if release is None:
        return {}
    values = release.settings.select(RELEASE_SETTINGS)
    if values["look_seconds"] == choose_default_cycle_seconds(values["period_seconds"]):
        del values["look_seconds"]  # This default follows a new period.
    if release.encrypted_webhook_url:
        values["notify"] = HIDDEN_WEBHOOK
    # Decrypting is slow. A secret whose file is missing keeps its value, so its name is enough.
    if key_file and settings.has_service and "secrets" not in settings.explicit_names:
        values["secrets"] = tuple(decrypt_secrets(release.application, key_file) or ())
    return values
