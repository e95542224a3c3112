"""Compares a path with its record in the installer's files.json. The agent reads that file too."""

from collections.abc import Collection
from pathlib import Path

from agent.util.files import hash_file

LINK_PATH_PREFIX = "/."  # agent/version/install/links.py explains why a link is recorded like this.
LINK_TARGET_PREFIX = "link to "


def is_link_path(recorded_path: str) -> bool:
    """Return whether a key of files.json stands for a link, as /./opt/shop/current does."""
    return recorded_path.startswith(f"{LINK_PATH_PREFIX}/")


def find_installed_entry(path: Path, record: Collection[str]) -> str | None:
    """Return the entry of a record that a path still matches, or None if it is edited or gone."""
    if path.is_symlink() and (entry := f"{LINK_TARGET_PREFIX}{path.readlink()}") in record:
        return entry
    checksum = hash_file(path)
    return checksum if checksum and checksum in record else None
