"""Read a shared disk that agent 0.9.0 has written, whose directories have no marker files."""

from collections.abc import Collection
from pathlib import Path

from agent.directories.conf import DirectoriesConf


def looks_like_backup(directory: Path, others: Collection[Path]) -> bool:
    """Return whether a path is one of the others plus a suffix, as /var/lib/redis.bak is."""
    return any(other != directory and str(directory).startswith(str(other)) for other in others)


def guess_directories_shared_by_0_9(
    found_on_disk: Collection[Path], conf: DirectoriesConf, *, disk_has_marker_files: bool
) -> set[Path]:
    """Return which of the directories found on the shared disk were put there by version 0.9.

    Newer versions write a marker file beside each directory that they copy to the disk. Version 0.9
    did not, so its copies must be told from backups that an administrator has left there. A copy
    counts if two of three signs hold: this node's configuration lists the directory, the directory
    exists on this node, and its name does not look like that of a backup.
    """
    shared = set()
    for directory in found_on_disk:
        is_configured_here = directory in conf.directories
        # Marker files show that the cluster has been upgraded. If it later went back to 0.9 and
        # shared another directory, then this node's configuration lists that directory.
        if disk_has_marker_files and not is_configured_here:
            continue
        signs = [
            is_configured_here,
            directory.is_dir(),
            not looks_like_backup(directory, found_on_disk),
        ]
        if sum(signs) >= 2:
            shared.add(directory)
    return shared


def find_backups_configured_by_0_9(conf: DirectoriesConf, shared: Collection[Path]) -> set[Path]:
    """Return the paths that version 0.9 has wrongly added to this node's directories to mount.

    That version mistook a backup on the shared disk for a directory to mount. Such a path is one of
    the `shared` ones plus a suffix, such as /var/lib/redis.bak, and does not exist on this node.
    """
    # A local copy is recorded as stale only when its directory has really been on the shared disk.
    ever_shared = conf.stale_local_copies.union(shared)
    return {
        directory
        for directory in conf.directories - ever_shared
        if looks_like_backup(directory, shared) and not directory.exists()
    }
