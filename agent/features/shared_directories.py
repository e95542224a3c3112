"""Reports the shared directories, so that `publish` can compare a new version with them."""

import contextlib
import os
import stat
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from agent.directories.conf import read_directories_conf
from agent.directories.content import contains_files, read_listed_directories
from agent.directories.shared_directory import MountedDirectory, Ownership, SharedDirectory
from agent.protocol.state import STARTING_OR_SERVING
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.util.account_names import name_owner
from agent.util.background import BackgroundWorker
from agent.util.paths import Paths

MAX_INSPECTED_ENTRIES = 50


def describe_ownership(status: os.stat_result) -> Ownership:
    """Return the owner and the group of a file, by name if they have one, and its mode."""
    owner, group = name_owner(status.st_uid, status.st_gid)
    return Ownership(owner, status.st_uid, group, stat.S_IMODE(status.st_mode))


def list_ownerships(directory: Path) -> tuple[Ownership, ...]:
    """Return the ownership of a directory, and of one subdirectory for each user below root's."""
    by_uid: dict[int, os.stat_result] = {}
    pending = deque([str(directory)])
    entries_left = MAX_INSPECTED_ENTRIES
    while pending:
        path = pending.popleft()
        with contextlib.suppress(OSError):  # The service may delete directories meanwhile.
            status = os.lstat(path)
            by_uid.setdefault(status.st_uid, status)
            if status.st_uid == 0 and entries_left:
                with os.scandir(path) as scan:
                    entries = list(islice(scan, entries_left))
                entries_left -= len(entries)
                pending += [entry.path for entry in entries if entry.is_dir(follow_symlinks=False)]
    return tuple(map(describe_ownership, by_uid.values()))


def inspect_mounted_directories(
    paths: Paths, directories: Iterable[Path], earlier: Mapping[Path, MountedDirectory]
) -> dict[Path, MountedDirectory]:
    """Describe those of the directories that are mounted from the shared disk.

    A directory that had files `earlier` is not searched again.
    """
    found = {}
    for directory in directories:
        path = Path(paths.root, directory.relative_to("/"))
        with contextlib.suppress(OSError):
            status = path.stat()
            if status.st_dev != paths.shared_disk.stat().st_dev:
                continue
            had_files = directory in earlier and earlier[directory].has_files
            has_files = had_files or contains_files(path)
            found[directory] = MountedDirectory(has_files, status.st_ino, list_ownerships(path))
    return found


class SharedDirectoriesFeature(Feature):
    """Looks at the directories in every cycle, because `publish` may directly follow a `chown`."""

    def start_run(self) -> None:
        """Read which directories the installed version lists."""
        self.listed = read_listed_directories(self.paths.root)
        self.inspector: BackgroundWorker[dict[Path, MountedDirectory]] = self.create_worker()
        self.mounted: dict[Path, MountedDirectory] = {}

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Return the shared directories for status.json, if the node has a shared disk."""
        directories = read_directories_conf(self.paths.root).stale_local_copies
        has_disk = result.state.role in STARTING_OR_SERVING and os.path.ismount(
            self.paths.shared_disk
        )
        if not has_disk:
            self.mounted = {}
        elif directories:
            earlier = self.mounted
            if not self.inspector.is_pending:
                self.inspector.submit(
                    lambda _: inspect_mounted_directories(self.paths, directories, earlier)
                )
            found = self.inspector.result(self.settings.timing.optional_wait_seconds)
            self.mounted = found if isinstance(found, dict) else earlier
        if not directories and not has_disk:
            return {}
        return {
            "shared_directories": {
                str(path): SharedDirectory(path in self.listed, self.mounted.get(path))
                for path in sorted(directories)
            }
        }
