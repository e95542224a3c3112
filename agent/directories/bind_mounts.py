"""Keep directories such as /var/lib/mysql on the shared disk, by bind mounts on the active node.

Every shared copy is mounted on whichever node is active. A node also lists the directories that it
needs in directories.conf, and does not start the service while one of them is missing from the
disk. From the bottom up, a shared directory has the local copy, an empty tmpfs and the shared copy.
"""

import contextlib
import os
import shutil
import signal
from collections.abc import Collection, Iterator
from pathlib import Path

from agent.directories.conf import read_directories_conf
from agent.directories.conf_writer import update_directories_conf
from agent.directories.directory_state import (
    MarkerFile,
    create_shared_copies_dir,
    find_obsolete_entries,
    get_marker_path,
    read_data_directories,
    remove_marker_files,
    select_shared_paths,
    sync_shared_disk,
)
from agent.directories.empty_tmpfs import update_hidden_directories
from agent.directories.layout import PROGRAM_PATH, SHARED_COPIES_DIR, get_shared_copy_path
from agent.directories.local_copies import enter_namespace_with_local_copy
from agent.directories.mounts import EMPTY_TMPFS_SOURCE, read_mounts, shows_shared_copy
from agent.directories.new_directories import require_unused_on_peers
from agent.directories.path_rules import MOUNT_POINT
from agent.directories.validation import (
    SETUP_CHECKSUMS_PATH,
    find_mount_obstacles,
    list_new_directories,
)
from agent.disk.device import is_active_with_disk
from agent.disk.filesystem import SLOW_START_FLAG_PATH, run_disk_command
from agent.disk.locks import lock_directory
from agent.disk.processes import (
    find_directory_users,
    find_users_of_hidden_files,
)
from agent.disk.reservation import DiskError
from agent.disk.service_units import (
    SYSTEMCTL_TIMEOUT_SECONDS,
    call_systemctl,
    find_service_units,
    find_units_to_start_after_mounts,
    stop_units_ignoring_dependencies,
)
from agent.disk.unmount import retry_while_busy
from agent.util.process_scan import Process, describe_processes
from agent.util.refusal import RefusalError

STAGING_DIR = SHARED_COPIES_DIR / ".partial"
SETUP_DONE_PATH = Path("/etc/bootstrap/setup.done")


def require_active_with_disk() -> None:
    """Raise `RefusalError` unless this node is active and has mounted the shared disk."""
    if not is_active_with_disk():
        raise RefusalError(
            "node_is_passive",
            f"The shared disk is not mounted at {MOUNT_POINT}. Run this command on the active node",
        )


def require_unused(directory: Path, allowed_units: Collection[str] = ()) -> None:
    """Raise `RefusalError` if a process uses a directory, or a file system is mounted inside it.

    Processes of the systemd units in `allowed_units` do not count.
    """

    def list_users() -> list[Process]:
        return [user for user in find_directory_users(directory) if user.unit not in allowed_units]

    if not retry_while_busy(lambda: not list_users()):
        raise RefusalError(
            "directory_in_use",
            f"{directory} is in use by {describe_processes(list_users())}. Stop these processes,"
            " and try again",
        )
    is_shared = directory in read_directories_conf().stale_local_copies
    for mount in read_mounts():
        # The tmpfs of a subdirectory that was shared earlier goes away before the directory's own.
        is_leftover = is_shared and mount.source == EMPTY_TMPFS_SOURCE
        if directory in mount.mount_point.parents and not is_leftover:
            raise RefusalError(
                "contains_mount_point",
                f"{directory} contains the mount point {mount.mount_point}. Unmount that file"
                " system, and try again",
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


def require_unchanged(
    source: Path, times_before_copy: dict[str, int], *, name_in_message: Path | None = None
) -> None:
    """Raise `RefusalError` if a file in `source` has changed while it was being copied."""
    if read_change_times(source) != times_before_copy:
        raise RefusalError(
            "changed_during_copy",
            f"{name_in_message or source} changed during the copy, so the copy was discarded. Stop"
            " all programs that write to the directory, including timers and cron jobs, and try"
            " again",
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
def switch_to_shared_copy(directory: Path) -> Iterator[None]:
    """Switch a directory from this node's own disk to a copy on the shared disk.

    The caller creates that copy in the `with` block. Before the block, the local files are hidden
    under a read-only mount, so that a crash cannot leave both copies writable. After the block, the
    shared copy is bind-mounted on top. If the block creates no copy, the local files come back.
    """
    old_conf = read_directories_conf()
    with defer_signals():
        try:
            directory.mkdir(parents=True, exist_ok=True)
            dependency_units = find_units_to_start_after_mounts()
            # A local copy that the configuration lists as stale gets hidden.
            update_directories_conf(add_as_stale=[directory], dependency_units=dependency_units)
            update_hidden_directories()
            require_unused(directory)
            require_active_with_disk()
            # Without this marker file, nodes would ignore the copy as somebody's backup.
            get_marker_path(directory, MarkerFile.SHARED).touch()
            yield
        finally:
            if not os.path.lexists(get_shared_copy_path(directory)):  # Roll back.
                remove_marker_files(directory, MarkerFile.SHARED)
                # Drop the directory's new entry, and restore the one that it had before, if any.
                update_directories_conf(
                    remove=[directory],
                    add=old_conf.directories,
                    add_as_stale=old_conf.stale_local_copies,
                )
                update_hidden_directories()
        # Flush before mounting, or a crash could lose the copy after the service has written to it.
        sync_shared_disk()
        mount_shared_copy(directory)


def copy_to_staging_dir(directory: Path) -> dict[str, int]:
    """Copy a local directory to a temporary place on the shared disk.

    Return the change times that its files had before the copy. The caller compares them with the
    current ones, to detect a write that the copy may have missed.
    """
    if STAGING_DIR.exists():
        shutil.rmtree(STAGING_DIR)
    times_before_copy = read_change_times(directory)
    try:
        copy_tree(directory, STAGING_DIR)
    except DiskError:
        # `cp` fails if a file disappears, but the caller notices such a change anyway.
        if read_change_times(directory) == times_before_copy:
            raise
    return times_before_copy


def copy_to_shared_disk(directory: Path) -> None:
    """Copy a local directory to the shared disk, and bind-mount the copy over the original.

    The copy gets its final name by a rename, so an interrupted copy is never used. The caller must
    hold the lock on `SHARED_COPIES_DIR`, because all copies use the same staging directory.
    """
    require_unused(directory)
    try:
        with enter_namespace_with_local_copy(directory):
            times_before_copy = copy_to_staging_dir(directory)
        # This hides the local files from all processes, and mounts the copy when the block ends.
        with switch_to_shared_copy(directory):
            # A web server or a cron job may have written during the first copy. To check, look at
            # the hidden files in a private mount namespace.
            with enter_namespace_with_local_copy(directory):
                if read_change_times(directory) != times_before_copy:
                    times_before_copy = copy_to_staging_dir(directory)
                    require_unchanged(directory, times_before_copy)
            STAGING_DIR.rename(get_shared_copy_path(directory))
    finally:
        shutil.rmtree(STAGING_DIR, ignore_errors=True)


def mount_shared_copy(directory: Path) -> None:
    """Bind-mount a directory's copy on the shared disk at the directory, unless that is done.

    Marker files beside the copy tell all nodes the directory's state. They are updated to say that
    the directory is shared, and those of earlier states are deleted.
    """
    with lock_directory(PROGRAM_PATH.parent):  # Another run of this program may be mounting, too.
        if not shows_shared_copy(directory):
            shared_copy = get_shared_copy_path(directory)
            run_disk_command("mount", "--bind", str(shared_copy), str(directory))
    shared_marker = get_marker_path(directory, MarkerFile.SHARED)
    with contextlib.suppress(OSError):  # The disk may be full.
        if not shared_marker.exists():
            shared_marker.touch()
    remove_marker_files(
        directory, MarkerFile.MOVING, MarkerFile.INITIAL_COPY_ALLOWED, MarkerFile.COPIED_BACK
    )


def make_initial_copy(directory: Path) -> None:
    """Copy this node's local directory to the shared disk during a promotion, and mount it."""
    print(f"Copying the initial content of {directory} to the shared disk.", flush=True)
    # A copy can be slow. While this flag exists, the agent gives the service more time to start.
    SLOW_START_FLAG_PATH.touch()
    try:
        create_shared_copies_dir()
        with lock_directory(SHARED_COPIES_DIR):
            copy_to_shared_disk(directory)
    finally:
        SLOW_START_FLAG_PATH.unlink(missing_ok=True)


def find_units_using_local_copies(directories: Collection[Path]) -> set[str]:
    """Return the systemd units that use this node's copy of a directory instead of the shared one.

    Only the service and its dependencies count, because no other unit may be restarted.
    """
    processes: set[Process] = set()
    for directory in directories:
        if not shows_shared_copy(directory):
            processes |= find_directory_users(directory)
        # A process keeps the files that it had opened before a mount hid them.
        processes |= find_users_of_hidden_files(directory)
    if not processes:
        return set()
    units, dependencies = find_service_units()
    return {process.unit for process in processes} & (units | dependencies)


@contextlib.contextmanager
def restart_units_using_local_copies(directories: Collection[Path]) -> Iterator[None]:
    """Stop the units that use this node's copy of a directory, and start them after the block.

    The caller mounts the directories from the shared disk in the `with` block.
    """

    def stop_units() -> set[str]:
        units = find_units_using_local_copies(directories)
        for unit in sorted(units):
            message = f"Restarting {unit}, because it holds a local copy of a shared directory."
            print(message, flush=True)
        stop_units_ignoring_dependencies(units, SYSTEMCTL_TIMEOUT_SECONDS)
        return units

    # A process may save its stale state when it stops, so it must stop before the mount.
    stopped_units = stop_units()
    yield
    # A running container's volume stays on the local copy. That can be detected only after the
    # mount, when the volume and the directory are on different devices.
    stopped_units |= stop_units()
    # A dependency may have hit systemd's start limit while its directory was unavailable.
    with contextlib.suppress(DiskError):
        call_systemctl("reset-failed", read_directories_conf().dependency_units)
    call_systemctl("start --no-block", stopped_units)


def mark_local_copies_as_stale(shared: Collection[Path]) -> None:
    """Record on this node that directories are on the shared disk, and hide their local copies."""
    obsolete = find_obsolete_entries(read_directories_conf(), shared)
    update_directories_conf(add_as_stale=shared, remove=obsolete)
    update_hidden_directories()


def mount_directories() -> None:
    """Bind-mount the service's data directories, such as /var/lib/mysql, from the shared disk.

    If a directory that this node needs is not on the disk yet, the local one is copied there first.
    Raise `RefusalError` if that is unsafe because the local directory may be stale.
    """
    require_active_with_disk()
    directories = read_data_directories()
    new = list_new_directories(directories)
    require_unused_on_peers(new)
    if obstacle := next(find_mount_obstacles(directories, new), None):
        raise RefusalError(obstacle.code, str(obstacle))
    needed = [directory.path for directory in directories if directory.is_required]
    unmounted = [path for path in needed if not shows_shared_copy(path)]
    for path in unmounted:
        path.mkdir(parents=True, exist_ok=True)
    already_on_disk = select_shared_paths(directories)
    mark_local_copies_as_stale(already_on_disk)
    if not unmounted:
        return
    with restart_units_using_local_copies(unmounted):
        for path in unmounted:
            if path in already_on_disk:
                mount_shared_copy(path)
            else:
                make_initial_copy(path)
                if path in new:
                    get_marker_path(path, MarkerFile.ADDED_BY_VERSION).touch()


def is_setup_pending() -> bool:
    """Return whether the operator's setup script has yet to succeed on this node."""
    return SETUP_CHECKSUMS_PATH.exists() and not SETUP_DONE_PATH.exists()


def learn_directories_from_shared_disk() -> None:
    """Add the directories that other nodes have put on the shared disk to this node's settings.

    This node's own copies of these directories are stale, so they are hidden from all programs.
    The same write refreshes the list of the service's dependencies, and drops obsolete entries.
    """
    shared = select_shared_paths(read_data_directories())
    # On the active node, `disk.py copy` or `copy-back` may be changing these settings right now.
    to_add = [] if is_active_with_disk() else shared
    # While the setup script installs a package, the package may start its server, which would fail
    # if its data directory were hidden.
    to_hide = [path for path in to_add if path.is_dir() and not is_setup_pending()]
    conf = read_directories_conf()
    if to_add or conf.directories:
        update_directories_conf(
            add=to_add,
            add_as_stale=to_hide,
            remove=find_obsolete_entries(conf, shared),
            dependency_units=find_units_to_start_after_mounts(),
        )
    update_hidden_directories()
