"""Cope with agent 0.9.0, which wrote no marker files and mounted whatever it found on the disk."""

from collections.abc import Collection
from pathlib import Path

from agent.disk.directories_conf import DirectoriesConf


def looks_like_backup(directory: Path, others: Collection[Path]) -> bool:
    """Return whether a path extends one of the others, as /var/lib/redis.bak does."""
    return any(other != directory and str(directory).startswith(str(other)) for other in others)


def guess_directories_shared_by_0_9(
    found_on_disk: Collection[Path], conf: DirectoriesConf, *, disk_has_marker_files: bool
) -> set[Path]:
    """Return which of the directories found on the shared disk were put there by version 0.9.

    Newer versions write a marker file beside each directory that they copy to the disk. Version 0.9
    did not, so its copies must be told from backups that an administrator has left there. No single
    sign is reliable, so two of three signs must agree.
    """
    shared = set()
    for directory in found_on_disk:
        is_configured_here = directory in conf.directories
        # If a newer version has already marked the disk, only a downgrade can have added an
        # unmarked copy, and this node's configuration then lists that directory.
        if disk_has_marker_files and not is_configured_here:
            continue
        exists_here = directory.is_dir()
        has_own_name = not looks_like_backup(directory, found_on_disk)
        if sum([is_configured_here, exists_here, has_own_name]) >= 2:
            shared.add(directory)
    return shared


def find_backups_configured_by_0_9(conf: DirectoriesConf, shared: Collection[Path]) -> set[Path]:
    """Return the paths that version 0.9 has wrongly added to this node's directories to mount.

    That version took a backup on the shared disk, such as `var-lib-redis.bak`, for a directory that
    it must mount. Such a path extends one of the really `shared` ones, and does not exist here.
    """
    never_shared = conf.directories.difference(conf.stale_local_copies, shared)
    return {
        directory
        for directory in never_shared
        if looks_like_backup(directory, shared) and not directory.exists()
    }
