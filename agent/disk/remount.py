"""Mount a shared directory again that somebody has unmounted on the active node."""

import contextlib
from pathlib import Path

from agent.disk.device import DISK_RUNTIME_DIR, is_active_with_disk
from agent.disk.directories import mount_shared_copy
from agent.disk.directories_conf import read_directories_conf
from agent.disk.layout import SHARED_COPIES_DIR, encode_directory_name
from agent.disk.life_cycle import DirectoryState, read_data_directory
from agent.disk.locks import lock_directory
from agent.disk.mounts import shows_empty_tmpfs, shows_shared_copy
from agent.disk.validation import describe_broken_shared_copy, read_disk_unit_state
from agent.util.refusal import RefusalError


def track_exposure(directory: Path) -> bool:
    """Return whether this active node has shown a shared directory's local copy.

    The service may have written there. The empty tmpfs is soon back, so a flag remembers that.
    """
    flag = DISK_RUNTIME_DIR / f"exposed-{encode_directory_name(directory)}"
    if not is_active_with_disk() or shows_shared_copy(directory):
        flag.unlink(missing_ok=True)
    elif not shows_empty_tmpfs(directory):
        flag.touch()
    return flag.exists()


def can_remount(directory: Path) -> bool:
    """Return whether a directory has shown only its read-only tmpfs in place of its shared copy."""
    return (
        not track_exposure(directory)
        and is_active_with_disk()
        and shows_empty_tmpfs(directory)
        and read_data_directory(directory).state == DirectoryState.SHARED
        and not describe_broken_shared_copy(directory)
        and read_disk_unit_state() == "active"  # Otherwise the node is changing its role.
    )


def remount_shared_directories() -> None:
    """Mount each shared directory that the active node is missing, unless a command moves one."""
    for directory in filter(can_remount, sorted(read_directories_conf().stale_local_copies)):
        with contextlib.suppress(RefusalError), lock_directory(SHARED_COPIES_DIR, 1):
            if can_remount(directory) and is_active_with_disk():
                print(f"Mounting {directory} again, because it was unmounted.", flush=True)
                mount_shared_copy(directory)
