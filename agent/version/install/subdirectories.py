"""Removes the subdirectories that a directory in `files` no longer has.

An empty directory is not harmless. Python imports it as a package, for example. A package may need
one too, such as `conf.d`, so the state file lists those that the installer has created.
"""

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from agent.version.install.description import NodeService
from agent.version.install.own_files import list_parent_directories
from agent.version.install.state_files import load_state_file, save_state_file

SUBDIRECTORIES_STATE_FILE = "subdirectories.json"


def read_created_subdirectories(root: Path) -> set[str]:
    """Return the subdirectories that the installer has created."""
    return set(load_state_file(root, SUBDIRECTORIES_STATE_FILE).get("created", ()))


def select_obsolete_subdirectories(service: NodeService, unneeded: Iterable[str]) -> list[str]:
    """Return those of the unneeded subdirectories that are not on the shared disk."""
    shared_prefixes = tuple(f"{directory}/" for directory in service.directories)
    return [name for name in unneeded if not f"{name}/".startswith(shared_prefixes)]


def select_own_subdirectories(service: NodeService, added: Iterable[str]) -> set[str]:
    """Return those of the added directories that are inside a directory in `files`."""
    destinations = tuple(f"{directory}/" for directory in service.archives)
    return {name for name in added if name.startswith(destinations)}


def update_subdirectories(root: Path, service: NodeService, files: Iterable[str]) -> None:
    """Remove the installer's obsolete subdirectories, and record those that `files` will add.

    They are recorded before they exist, so that a power cut cannot make them look like a package's.
    """
    needed = set(list_parent_directories(files))
    recorded = read_created_subdirectories(root)
    obsolete = select_obsolete_subdirectories(service, recorded - needed)
    for name in sorted(obsolete, reverse=True):  # A directory comes before its parent.
        remove_unused_directory(root / name.lstrip("/"))

    existing = {name for name in recorded | needed if os.path.lexists(root / name.lstrip("/"))}
    created = (recorded & existing) | select_own_subdirectories(service, needed - existing)
    save_state_file(root, SUBDIRECTORIES_STATE_FILE, {"created": sorted(created)})


def remove_unused_directory(directory: Path) -> None:
    """Remove a directory unless it has more than the bytecode that Python has cached there."""
    cache = directory / "__pycache__"
    with contextlib.suppress(OSError):
        has_link = directory.is_symlink() or cache.is_symlink()
        if not has_link and list(directory.iterdir()) == [cache]:
            for path in cache.glob("*.pyc"):
                path.unlink()
            cache.rmdir()
        directory.rmdir()
