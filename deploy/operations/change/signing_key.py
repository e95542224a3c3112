"""Choose the SSH key with which a command signs a release."""

from contextlib import suppress
from pathlib import Path

from deploy import CommandError
from deploy.cluster.settings import SETTINGS_FILE, read_cluster_toml
from deploy.lab import LAB_STATE_DIR
from deploy.release.edit import is_allowed_signer
from deploy.release.signing import find_signing_key, format_allowed_signers, read_public_key
from deploy.release.site_releases import load_cached_release
from deploy.state_dir import StateDir


def resolve_signing_key(
    key_option: str, state_dir: Path | None, config_key: str = "", signers: str = ""
) -> Path:
    """Return the key of `--key`, or else the first of the operator's keys that the nodes trust.

    `config_key` is the `signing_key` of settings that the command has loaded. `signers` says whom
    the nodes trust, if the state directory does not.
    """
    if key_option:
        return find_signing_key(key_option)
    saved_key = StateDir(state_dir).read_signing_key_path() if state_dir else None
    if not signers and (release := load_cached_release(state_dir)):
        signers = release.allowed_signers
    if not signers and saved_key:
        # Nodes that booted from earlier user data trust only that key.
        signers = format_allowed_signers([read_public_key(saved_key)])

    candidates = []  # An empty path stands for the default SSH key.
    try:
        candidates.append(read_key_setting(state_dir))
    except CommandError:
        if not config_key and not saved_key:
            raise
    if saved_key:
        candidates.append(str(saved_key))
    if config_key:
        candidates = [config_key, *candidates, ""]
    for candidate in candidates:
        with suppress(CommandError):
            key = find_signing_key(candidate, state_dir)
            if signers and is_allowed_signer(key, signers):
                return key
    return find_signing_key(candidates[0], state_dir)


def read_key_setting(state_dir: Path | None) -> str:
    """Return the `signing_key` of cluster.toml, or "" if that file is not for this cluster."""
    if not SETTINGS_FILE.exists():
        return ""
    config = read_cluster_toml(SETTINGS_FILE)
    is_for_other_cluster = state_dir and config.get("name", state_dir.name) != state_dir.name
    if state_dir == LAB_STATE_DIR or is_for_other_cluster:
        return ""
    return str(config.get("signing_key", ""))
