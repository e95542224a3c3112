"""Load settings from text, as if an operator had written that text to `cluster.toml`."""

from deploy.cluster.settings import load_settings


def load_settings_text(directory, text):
    """Write `text` to `cluster.toml` in the directory, and return the settings loaded from it."""
    path = directory / "cluster.toml"
    path.write_text(text, encoding="utf-8")
    return load_settings(path, {})
