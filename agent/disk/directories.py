"""Keep directories such as /var/lib/mysql on the shared disk, by bind mounts on the active node.

Every directory in the disk's store is mounted on whichever node is active. A node also declares the
directories that it needs, and does not start the service while one of them is missing from the
disk. From the bottom up, such a directory has the local copy, a cover, and the shared copy.
"""

import contextlib
import os
import shutil
import signal
from collections.abc import Collection, Iterator
from pathlib import Path

from agent.disk.covers import apply_covers
from agent.disk.declarations import (
    PROGRAM_PATH,
    RefusalError,
    lock_directory,
    read_declarations,
    update_declarations,
)
from agent.disk.device import is_disk_taken
from agent.disk.filesystem import DISK_CHECK_FLAG_PATH, run_disk_command
from agent.disk.holders import (
    Holder,
    describe_holders,
    find_directory_users,
    find_hidden_copy_holders,
)
from agent.disk.local_copies import expose_local_copy
from agent.disk.mounts import is_bound, read_mounts
from agent.disk.path_rules import MOUNT_POINT
from agent.disk.reservation import DiskError
from agent.disk.service_units import (
    SYSTEMCTL_TIMEOUT_SECONDS,
    call_systemctl,
    find_dependency_units,
    find_late_dependency_units,
    list_service_units,
    stop_units_alone,
)
from agent.disk.store import (
    CLAIM_PREFIX,
    FILL_PERMIT_PREFIX,
    LEFT_PREFIX,
    SHARED_PREFIX,
    STORE_DIR,
    create_store,
    get_stored_path,
    list_mistaken_declarations,
    read_store,
    remove_flags,
    sync_store,
)
from agent.disk.unmount import retry_while_busy
from agent.disk.validation import (
    SETUP_CHECKSUMS_PATH,
    find_mount_obstacles,
    list_needed_directories,
)

STAGING_DIR = STORE_DIR / ".partial"
SETUP_DONE_PATH = Path("/etc/bootstrap/setup.done")


def require_taken_disk() -> None:
    """Raise `RefusalError` unless this node has the shared disk."""
    if not is_disk_taken():
        raise RefusalError(
            f"The shared disk is not mounted at {MOUNT_POINT}. Run this command on the active node"
        )


def require_unused(directory: Path, allowed_units: Collection[str] = ()) -> None:
    """Raise `RefusalError` if a process uses a directory, or a file system is mounted inside it."""

    def list_users() -> list[Holder]:
        return [user for user in find_directory_users(directory) if user.unit not in allowed_units]

    if not retry_while_busy(lambda: not list_users()):
        raise RefusalError(
            f"{directory} is in use by {describe_holders(list_users())}. Stop these processes, and"
            " try again"
        )
    for mount in read_mounts():
        if directory in mount.mount_point.parents:
            raise RefusalError(
                f"{directory} contains the mount point {mount.mount_point}. Unmount that file"
                " system, and try again"
            )


def read_change_times(tree: Path) -> dict[str, int]:
    """Return the time of the last change of everything in a directory tree, by path."""
    times = {}
    for parent, subdirectories, files in os.walk(tree):
        for name in (".", *subdirectories, *files):
            path = f"{parent}/{name}"
            with contextlib.suppress(FileNotFoundError):  # The parent's time shows the deletion.
                times[path] = os.lstat(path).st_ctime_ns
    return times


def require_unchanged(directory: Path, tree: Path, change_times: dict[str, int]) -> None:
    """Raise `RefusalError` if `tree`, the source of a directory's copy, has changed."""
    if read_change_times(tree) != change_times:
        raise RefusalError(
            f"{directory} changed during the copy, so the copy was discarded. Stop all programs"
            " that write to the directory, including timers and cron jobs, and try again"
        )


def copy_tree(source: Path, target: Path) -> None:
    """Copy a directory with its owners and modes, and flush the copy."""
    # If this process is killed, `cp` must not go on writing.
    copy_command = ["setpriv", "--pdeathsig", "KILL", "cp", "--archive", "-T"]
    run_disk_command(*copy_command, str(source), str(target))
    run_disk_command("sync", "--file-system", str(target))


@contextlib.contextmanager
def defer_signals() -> Iterator[None]:
    """Hold back SIGINT, SIGHUP and SIGTERM until the `with` block ends."""
    signals = {signal.SIGINT, signal.SIGHUP, signal.SIGTERM}
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


@contextlib.contextmanager
def retire_local_copy(directory: Path) -> Iterator[None]:
    """Cover the local copy, let the block create the entry on the disk, and mount that entry.

    The cover comes first, so that a crash cannot leave both copies writable. If the block creates
    no entry, the local copy is in use again.
    """
    before = read_declarations()
    with defer_signals():
        try:
            directory.mkdir(parents=True, exist_ok=True)
            update_declarations(stored=[directory], dependencies=find_late_dependency_units())
            apply_covers()
            require_unused(directory)
            require_taken_disk()
            get_stored_path(directory, SHARED_PREFIX).touch()
            yield
        finally:
            if not os.path.lexists(get_stored_path(directory)):
                remove_flags(directory, SHARED_PREFIX)
                update_declarations(
                    removed=[directory], added=before.directories, stored=before.stored
                )
                apply_covers()
        # No write to the new entry may be confirmed before the entry itself survives a crash.
        sync_store()
        mount_directory(directory)


def stage_local_copy(directory: Path) -> dict[str, int]:
    """Copy a local directory to the staging directory, and return its earlier change times."""
    if STAGING_DIR.exists():
        shutil.rmtree(STAGING_DIR)
    change_times = read_change_times(directory)
    # `cp` fails if a file disappears, but such a change makes the caller copy again anyway.
    try:
        copy_tree(directory, STAGING_DIR)
    except DiskError:
        if read_change_times(directory) == change_times:
            raise
    return change_times


def copy_to_disk(directory: Path) -> None:
    """Copy a local directory to the shared disk, and bind-mount the copy over the original.

    The caller holds the store's lock. An interrupted copy is discarded by the next attempt.
    """
    require_unused(directory)
    try:
        with expose_local_copy(directory):
            change_times = stage_local_copy(directory)
        with retire_local_copy(directory):
            with expose_local_copy(directory):
                # A web server or a cron job has written meanwhile. The cover now keeps it out.
                if read_change_times(directory) != change_times:
                    require_unchanged(directory, directory, stage_local_copy(directory))
            STAGING_DIR.rename(get_stored_path(directory))
    finally:
        shutil.rmtree(STAGING_DIR, ignore_errors=True)


def mount_directory(directory: Path) -> None:
    """Bind-mount a directory's copy on the shared disk over the cover, if not yet mounted."""
    with lock_directory(PROGRAM_PATH.parent):
        if not is_bound(directory):
            run_disk_command("mount", "--bind", str(get_stored_path(directory)), str(directory))
    with contextlib.suppress(OSError):  # The disk may be full.
        if not get_stored_path(directory, SHARED_PREFIX).exists():
            get_stored_path(directory, SHARED_PREFIX).touch()
    remove_flags(directory, CLAIM_PREFIX, FILL_PERMIT_PREFIX, LEFT_PREFIX)


def fill_directory(directory: Path) -> None:
    """Copy this node's local directory to the shared disk during a promotion."""
    print(f"Copying the initial content of {directory} to the shared disk.", flush=True)
    # A copy can be slow. While this flag exists, the agent gives the service more time to start.
    DISK_CHECK_FLAG_PATH.touch()
    try:
        create_store()
        with lock_directory(STORE_DIR):
            copy_to_disk(directory)
    finally:
        DISK_CHECK_FLAG_PATH.unlink(missing_ok=True)


def stop_holding_units(directories: Collection[Path], stopped: set[str]) -> None:
    """Stop the units of the service and its dependencies that hold the wrong copy of a directory.

    Their names are added to `stopped`.
    """
    holders: set[Holder] = set()
    for directory in directories:
        if not is_bound(directory):
            holders |= find_directory_users(directory)
        holders |= find_hidden_copy_holders(directory)
    if not holders:
        return
    units = {holder.unit for holder in holders} & (list_service_units() | find_dependency_units())
    for unit in sorted(units):
        print(
            f"Restarting {unit}, because it holds a local copy of a shared directory.", flush=True
        )
    stopped |= units
    stop_units_alone(units, SYSTEMCTL_TIMEOUT_SECONDS)


def mount_directories() -> None:
    """Bind-mount the service's data directories, such as /var/lib/mysql, from the shared disk.

    If a directory that this node needs is not on the disk yet, the local one is copied there first.
    Raise `RefusalError` if that is unsafe because the local directory may be stale.
    """
    require_taken_disk()
    store = read_store()
    for obstacle in find_mount_obstacles(store):
        raise RefusalError(str(obstacle))
    unmounted = sorted(path for path in list_needed_directories(store) if not is_bound(path))
    for directory in unmounted:
        directory.mkdir(parents=True, exist_ok=True)
    # From now on, this node also needs the directories that other nodes have put on the disk.
    update_declarations(stored=store.directories, removed=list_mistaken_declarations(store))
    apply_covers()
    if not unmounted:
        return
    # A process may save its stale state when it stops, so it must stop before the mount.
    stopped: set[str] = set()
    stop_holding_units(unmounted, stopped)
    for directory in unmounted:
        if directory in store.directories:
            mount_directory(directory)
        else:
            fill_directory(directory)
    # A container whose volume is the cover can be told from other processes only now.
    stop_holding_units(unmounted, stopped)
    # A dependency may have reached its start limit while its directory was covered.
    with contextlib.suppress(DiskError):
        call_systemctl("reset-failed", read_declarations().dependencies)
    call_systemctl("start --no-block", stopped)


def is_setup_pending() -> bool:
    """Return whether the operator's setup script has yet to succeed on this node."""
    return SETUP_CHECKSUMS_PATH.exists() and not SETUP_DONE_PATH.exists()


def follow_store() -> None:
    """Declare the directories that other nodes have put on the disk, and cover the local copies."""
    store = read_store()
    # On the active node, only the command that moves a directory knows which copy is current.
    is_passive = not is_disk_taken()
    added = store.directories if is_passive else frozenset()
    # A package that is installed for the first time may start its server on the local copy.
    stored = [directory for directory in added if directory.is_dir() and not is_setup_pending()]
    if added or read_declarations().directories:
        update_declarations(
            added=added,
            stored=stored,
            removed=list_mistaken_declarations(store),
            dependencies=find_late_dependency_units(),
        )
    apply_covers()
