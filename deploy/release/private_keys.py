"""Find private keys among the application's ordinary files, which every user on a node can read."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from deploy.cluster.settings import Settings
from deploy.cluster.setup_files import MAX_SETUP_FILE_BYTES
from deploy.release.service_files import walk_source_directory
from deploy.util.files import expand_user_path

PRIVATE_KEY_PATTERN = re.compile(rb"-----BEGIN [A-Z0-9 ]{0,20}PRIVATE KEY( BLOCK)?-----(\s|\\[rn])")
"""Matches the start of a PEM, OpenSSH or OpenPGP key, also inside a JSON string."""


def describe_private_keys(settings: Settings) -> Iterator[str]:
    """Yield a warning for each file in `files` or `setup` that contains a private key."""
    for setting, path in list_application_sources(settings):
        if contains_private_key(path):
            yield (
                f"warning: {path} in `{setting}` contains a private key, which every user on a node"
                " can read. List the key's file in `secrets` instead. The nodes then have it in"
                " /etc/credstore, where only root can read it."
            )


def list_application_sources(settings: Settings) -> Iterator[tuple[str, Path]]:
    """Yield each local file of the application, with the name of the setting that lists it."""
    for name in settings.setup:
        yield "setup", expand_user_path(name)
    if not settings.service:
        return
    for name in settings.service.files.values():
        source = settings.service.config.path.parent / expand_user_path(name)
        paths = sorted(walk_source_directory(source)) if source.is_dir() else [source]
        yield from (("files", path) for path in paths)


def contains_private_key(path: Path) -> bool:
    """Return whether a regular file contains a private key. Other code reports unreadable files."""
    if path.is_file():
        with suppress(OSError), path.open("rb") as file:
            return bool(PRIVATE_KEY_PATTERN.search(file.read(MAX_SETUP_FILE_BYTES)))
    return False
