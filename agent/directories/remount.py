"""Mount a shared directory again that somebody has unmounted on the active node."""

import contextlib
from pathlib import Path

from agent.directories.bind_mounts import mount_shared_copy
from agent.directories.conf import read_directories_conf
from agent.directories.directory_state import DirectoryState, read_data_directory
from agent.directories.empty_tmpfs import update_hidden_directories
from agent.directories.layout import SHARED_COPIES_DIR, encode_directory_name
from agent.directories.mounts import shows_empty_tmpfs, shows_shared_copy
from agent.directories.service_pause import pause_service
from agent.directories.validation import (
    describe_broken_shared_copy,
    get_exposure_notice_path,
    read_disk_unit_state,
)
from agent.disk.device import DISK_RUNTIME_DIR, is_active_with_disk
from agent.disk.locks import lock_directory
from agent.util.refusal import RefusalError


def track_exposure(directory: Path) -> bool:
    """Return whether this active node has shown a shared directory's local copy.

    The service may have used it. The empty tmpfs is soon back, so a flag remembers that.
    """
    flag = DISK_RUNTIME_DIR / f"exposed-{encode_directory_name(directory)}"
    if not is_active_with_disk() or shows_shared_copy(directory):
        flag.unlink(missing_ok=True)
    elif not shows_empty_tmpfs(directory):
        flag.touch()
    return flag.exists()


def can_remount(directory: Path) -> bool:
    """Return whether this active node lacks the mount of a directory's intact shared copy."""
    return (
        is_active_with_disk()
        and not shows_shared_copy(directory)
        and read_data_directory(directory).state == DirectoryState.SHARED
        and not describe_broken_shared_copy(directory)
        and read_disk_unit_state() == "active"  # Otherwise the node is changing its role.
    )


def remount(directory: Path) -> None:
    """Mount a shared copy again. Raise `RefusalError` if the service cannot be restarted yet."""
    print(f"Mounting {directory} again, because it was unmounted.", flush=True)
    if not track_exposure(directory):
        mount_shared_copy(directory)
        return
    get_exposure_notice_path(directory).touch()
    update_hidden_directories()
    # A server that has read the stale local copy must not write what it knows to the shared one.
    with pause_service(directory):
        if is_active_with_disk():
            mount_shared_copy(directory)
    track_exposure(directory)


def remount_shared_directories() -> None:
    """Mount each shared directory that the active node is missing, unless a command moves one."""
    for directory in sorted(read_directories_conf().stale_local_copies):
        track_exposure(directory)
        if can_remount(directory):
            with contextlib.suppress(RefusalError), lock_directory(SHARED_COPIES_DIR, 1):
                if can_remount(directory) and is_active_with_disk():
                    remount(directory)
