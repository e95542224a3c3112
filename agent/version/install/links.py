"""Installs the symlinks of the directories in `files`.

The installers up to 0.13.3 know no links, but must remove them instead of writing through them. So
links are recorded like files, in a form that those installers take for obsolete and unedited:

- The path has a prefix that changes only its spelling, so no version wants it, and it sorts first.
- The record has what they read through the link: the target's checksum, or "" for a directory.
"""

import os
from collections.abc import Mapping
from pathlib import Path

from agent.util.files import hash_file
from agent.version.install.installed_paths import LINK_PATH_PREFIX, LINK_TARGET_PREFIX, is_link_path
from agent.version.install.own_files import (
    FILES_STATE_FILE,
    record_destinations,
    uninstall_files,
    validate_destinations,
)
from agent.version.install.sources import Link
from agent.version.install.state_files import load_state_file


def uninstall_links(root: Path) -> None:
    """Remove all links of the installer, so that no file is written or deleted through one."""
    if recorded_paths := list(filter(is_link_path, load_state_file(root, FILES_STATE_FILE))):
        uninstall_files(root, recorded_paths)


def install_links(root: Path, links: Mapping[str, Link]) -> None:
    """Create the links again after `uninstall_links`. Raises `RefusalError` or `OSError`."""
    if not links:
        return
    uninstall_files(root, links)  # An earlier version may have had a file there.
    paths = {destination: root / destination.lstrip("/") for destination in links}
    validate_destinations(root, [name for name, path in paths.items() if not path.is_symlink()])
    targets = {}
    records = {}
    for destination, link in links.items():
        directory = paths[destination].parent
        target = Path(os.path.normpath(directory / link.target)).resolve()
        # On this node, one of the directories may be the operator's link to another place.
        targets[destination] = os.path.relpath(target, directory.resolve())
        entries = [LINK_TARGET_PREFIX + targets[destination], hash_file(target)]
        records[LINK_PATH_PREFIX + destination] = entries
    record_destinations(root, records.items())
    for destination, path in paths.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.symlink_to(targets[destination])
