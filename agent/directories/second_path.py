"""Prepare the data of a shared directory to be mounted at a second path as well."""

from pathlib import Path

from agent.directories.directory_state import sync_shared_disk
from agent.directories.layout import get_shared_copy_path
from agent.directories.local_copies import AT_FDCWD, call_libc

RENAME_EXCHANGE = 2  # This is from linux/fs.h.


def detach_data_from_path(directory: Path) -> Path:
    """Move a shared copy to a name of its own, leave a symlink in its place, and return that name.

    Each path can then be taken off the disk without breaking the other. Mounts follow the move.
    """
    shared_copy = get_shared_copy_path(directory)
    if not shared_copy.is_symlink():
        # An earlier copy of the same directory may have been moved too, so the inode is added.
        data = shared_copy.with_name(f".data-{shared_copy.name}-{shared_copy.stat().st_ino}")
        if not data.is_symlink():  # An interrupted run may have left the link.
            data.symlink_to(data.name)
        # The exchange is atomic, so a crash cannot leave the directory without its data.
        call_libc("renameat2", AT_FDCWD, bytes(data), AT_FDCWD, bytes(shared_copy), RENAME_EXCHANGE)
        sync_shared_disk()
    return shared_copy.resolve()
