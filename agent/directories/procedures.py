"""The operator's commands that move a directory onto or off the shared disk.

Each checks its preconditions first. Wherever it is interrupted, the service either has the current
data or cannot start, and running the command again finishes the work.
"""

import contextlib
import os
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from agent.directories.bind_mounts import (
    copy_to_shared_disk,
    copy_tree,
    defer_signals,
    mount_shared_copy,
    read_change_times,
    require_active_with_disk,
    require_unchanged,
    switch_to_shared_copy,
)
from agent.directories.conf import read_directories_conf
from agent.directories.conf_writer import update_directories_conf
from agent.directories.content import contains_files
from agent.directories.directory_state import (
    DirectoryState,
    MarkerFile,
    create_shared_copies_dir,
    get_marker_path,
    mark_as_moving_on_this_node,
    read_data_directories,
    read_data_directory,
    remove_marker_files,
    select_shared_paths,
    sync_shared_disk,
)
from agent.directories.empty_tmpfs import update_hidden_directories
from agent.directories.layout import (
    DISK_COMMAND,
    SHARED_COPIES_DIR,
    SHARED_COPIES_NAME,
    decode_directory_names,
    get_shared_copy_path,
    validate_directory,
)
from agent.directories.local_copies import enter_namespace_with_local_copy
from agent.directories.login_paths import find_hidden_login_path
from agent.directories.mounts import (
    list_bind_mount_points,
    shows_empty_tmpfs,
    shows_shared_copy,
    try_unmount,
)
from agent.directories.new_directories import is_left_to_rollout
from agent.directories.path_rules import MOUNT_POINT
from agent.directories.second_path import detach_data_from_path
from agent.directories.service_pause import is_service_paused_for, pause_service
from agent.directories.validation import (
    describe_stale_local_copy,
    describe_unmounted_directory,
    may_copy_at_promotion,
)
from agent.disk.device import is_active_with_disk, list_disk_directory
from agent.disk.filesystem import run_disk_command
from agent.disk.locks import lock_directory
from agent.disk.service_units import DISK_UNIT_LINK
from agent.disk.unmount import retry_while_busy
from agent.util.refusal import RefusalError


def require_local_directory(directory: Path) -> None:
    """Raise `RefusalError` unless the directory exists on this node."""
    if not directory.is_dir():
        raise RefusalError(
            "no_such_directory",
            f"{directory} does not exist on this node, or is not a directory. Install the package"
            " that creates the directory, or create the directory yourself",
        )


def has_been_shared(path: Path) -> bool:
    """Return whether the cluster has ever accepted a directory for the shared disk."""
    if path in read_directories_conf().directories:
        return True
    directory = read_data_directory(path)
    return directory.is_shared_or_moving or directory.state == DirectoryState.COPIED_BACK


def require_no_shared_child(directory: Path, shared: Iterable[Path]) -> None:
    """Raise `RefusalError`, with the steps that keep the data, if a subdirectory is shared."""
    run = f"active-passive shell active -- {DISK_COMMAND}"
    for child in shared:
        if directory in child.parents:
            raise RefusalError(
                "paths_overlap",
                f"{directory} contains a shared directory. Run `{run} copy-back {child}`, and then"
                f" `{run} add {directory}`",
            )


def require_shareable(directory: Path) -> None:
    """Raise `RefusalError` unless the cluster has a shared disk that can hold the directory."""
    if not DISK_UNIT_LINK.is_symlink():
        raise RefusalError(
            "no_shared_disk",
            "This node has no shared disk. To add one, set `disk_gib` in cluster.toml and follow"
            " docs/disk.md",
        )
    # The directory must not overlap with one that is configured here or is already on the disk.
    others = read_directories_conf().directories
    if is_active_with_disk() or any(directory in other.parents for other in others):
        directories = read_data_directories()
        require_no_shared_child(directory, select_shared_paths(directories))
        others = frozenset(other.path for other in directories if other.is_required)
    validate_directory(directory, others)
    # A shared directory is empty on passive nodes, so sharing /home would hide their SSH keys. A
    # cluster that already has its data in such a directory must keep working, though.
    login_path = find_hidden_login_path(directory)
    if login_path and not has_been_shared(directory):
        raise RefusalError(
            "needed_for_login",
            f"{directory} cannot be on the shared disk, because logging in to a passive node needs"
            f" {login_path}. Specify a directory that holds only the service's data instead",
        )


@contextlib.contextmanager
def validate_and_lock(directory: Path) -> Iterator[None]:
    """Check that this node may move a directory to or from the shared disk, and lock out others."""
    require_shareable(directory)
    require_active_with_disk()
    create_shared_copies_dir()
    with lock_directory(SHARED_COPIES_DIR):
        yield


def require_absent_from_disk(directory: Path) -> None:
    """Raise `RefusalError` if the directory is already on the shared disk."""
    if not os.path.lexists(get_shared_copy_path(directory)):
        return
    is_copy_mounted = shows_shared_copy(directory)
    if is_copy_mounted:
        raise RefusalError(
            "already_shared",
            f"{directory} is already on the shared disk and will not be overwritten. Nothing is"
            " left to do",
        )
    # An interrupted move has left a copy that is not mounted. Tell the operator how to go on.
    problem = describe_unmounted_directory(directory)
    raise RefusalError(problem.code, str(problem))


def was_interrupted_after_copy(directory: Path) -> bool:
    """Return whether a move to the shared disk was killed after the data had arrived there."""
    if read_data_directory(directory).state != DirectoryState.SHARED:
        return False
    needs_restart = shows_shared_copy(directory) and is_service_paused_for(directory)
    # Until the shared copy is mounted, an empty read-only tmpfs keeps writers out.
    needs_mount = shows_empty_tmpfs(directory)
    return needs_mount or needs_restart


def finish_interrupted_move(directory: Path) -> None:
    """Mount a directory's complete copy from the shared disk, and start the service again."""
    with pause_service(directory):  # The end of this block starts the service.
        mount_shared_copy(directory)


def require_current_local_copy(path: Path) -> None:
    """Raise `RefusalError` if this node's local copy is known to be stale."""
    directory = read_data_directory(path)
    if not may_copy_at_promotion(directory) and (problem := describe_stale_local_copy(directory)):
        raise RefusalError(problem.code, str(problem))


def copy_directory(directory: Path) -> None:
    """Move a local directory to the shared disk, with the service stopped (`disk.py copy`)."""
    with validate_and_lock(directory):
        if was_interrupted_after_copy(directory):
            finish_interrupted_move(directory)
        else:
            require_absent_from_disk(directory)
            require_local_directory(directory)
            require_current_local_copy(directory)
            with pause_service(directory):
                # If this node crashes now, a marker file keeps the others from using stale data.
                mark_as_moving_on_this_node(directory)
                try:
                    copy_to_shared_disk(directory)
                finally:
                    # Halfway through the move, an empty tmpfs covers the directory. It is no longer
                    # visible once the move has either succeeded or been rolled back.
                    is_move_over = not shows_empty_tmpfs(directory)
                    if is_move_over:
                        remove_marker_files(directory, MarkerFile.MOVING)
    print(f"{directory} is now on the shared disk, and every node mounts it while it is active.")


def require_adoptable(directory: Path, source: Path) -> None:
    """Raise `RefusalError` unless `source` is fit to be bind-mounted at `directory`.

    `disk.py adopt` sets up that mount, for data that the operator has put on the shared disk.
    """
    is_on_disk = Path(MOUNT_POINT) in source.parents
    is_reserved_for_cluster = source.is_relative_to(SHARED_COPIES_DIR)
    if not is_on_disk or is_reserved_for_cluster or not source.is_dir():
        raise RefusalError(
            "source_not_on_disk",
            f"Cannot adopt {source}. The source must be an existing directory inside"
            f" {MOUNT_POINT}, but not inside {SHARED_COPIES_DIR}",
        )
    if not any(source.iterdir()):
        raise RefusalError(
            "source_is_empty",
            f"{source} is empty, so the service's data is probably still in the local"
            f" directory {directory}. Run `{DISK_COMMAND} copy {directory}` instead",
        )


def require_no_local_data(directory: Path, source: Path) -> None:
    """Raise `RefusalError` if mounting a shared directory at a second path would hide files."""
    if not os.path.lexists(get_shared_copy_path(directory)) and has_local_files(directory):
        raise RefusalError(
            "local_copy_has_data",
            f"{directory} has files of its own, which those of {source} would hide. To keep both,"
            f" run `{DISK_COMMAND} add {directory}` instead. Otherwise move those files away",
        )


def adopt_directory(directory: Path, source: Path) -> None:
    """Make each active node bind-mount `source`, which is on the shared disk, at `directory`.

    This is the command `disk.py adopt`. It moves no data, but creates a symlink to `source` at the
    place where nodes look for the directory's copy on the shared disk. If `source` is a shared
    directory, both paths show the same files afterwards.
    """
    source = source.resolve()
    with validate_and_lock(directory):
        if source in select_shared_paths(read_data_directories()):
            require_no_local_data(directory, source)
            source = detach_data_from_path(source)
        else:
            require_adoptable(directory, source)
        link = get_shared_copy_path(directory)
        if link.resolve() == source and was_interrupted_after_copy(directory):
            finish_interrupted_move(directory)  # An earlier run has created the link.
        else:
            require_absent_from_disk(directory)
            # The switch hides the local files before the block, and mounts the link's target after.
            with pause_service(directory), switch_to_shared_copy(directory):
                link.symlink_to(os.path.relpath(source, SHARED_COPIES_DIR))
    print(f"{directory} is now on the shared disk, and every node mounts it while it is active.")


def restore_local_copy_from_shared_disk(directory: Path) -> None:
    """Replace the outdated files of a directory on this node's own disk with the shared disk's.

    The outdated files are not deleted, but moved to a new directory next to the original one.
    """
    # Within this block, the path leads to the node's own disk, and not to what is mounted over it.
    with enter_namespace_with_local_copy(directory):
        if any(directory.iterdir()):
            # Other processes see the directory as a mount point, so it cannot simply be renamed.
            stale_dir = tempfile.mkdtemp(prefix=f"{directory.name}.stale-", dir=directory.parent)
            find_command = ["find", str(directory), "-mindepth", "1", "-maxdepth", "1"]
            run_disk_command(*find_command, "-exec", "mv", "-t", stale_dir, "{}", "+")
            print(f"The stale local files are now in {stale_dir}.")
        copy_tree(get_shared_copy_path(directory).resolve(), directory)


def move_data_off_shared_disk(directory: Path) -> None:
    """Copy a directory's data from the shared disk to this node's own disk, and stop sharing it.

    The copy on the shared disk is renamed, not deleted. After a failure, it is mounted again.
    """
    shared_copy = get_shared_copy_path(directory)
    try:
        if shows_shared_copy(directory) and not retry_while_busy(lambda: try_unmount(directory)):
            message = f"{directory} is in use. Stop its users, and try again"
            raise RefusalError("directory_in_use", message)
        # Cover the stale local files with a read-only tmpfs, so that no other process writes to
        # them. The restore gets around that tmpfs in a mount namespace of its own.
        update_hidden_directories()
        times_before_copy = read_change_times(shared_copy)
        restore_local_copy_from_shared_disk(directory)
        require_unchanged(shared_copy, times_before_copy, name_in_message=directory)
        require_active_with_disk()  # The node may have been demoted during the copy.
        # Once the shared copy is gone, this marker file keeps other nodes from using stale data.
        mark_as_moving_on_this_node(directory)
        if shared_copy.is_symlink():  # Another path may have adopted the same data.
            print(f"The copy on the shared disk stays in {shared_copy.resolve()}.")
            shared_copy.unlink()
        else:
            old_dir = tempfile.mkdtemp(prefix=f"{shared_copy.name}.old-", dir=MOUNT_POINT)
            shared_copy.rename(Path(old_dir, directory.name))
            print(f"The copy on the shared disk is now in {old_dir}.")
    finally:
        has_failed = os.path.lexists(shared_copy)  # A successful move has taken this path away.
        if has_failed and is_active_with_disk():
            mount_shared_copy(directory)
    sync_shared_disk()


def require_can_copy_back(directory: Path, state: DirectoryState) -> None:
    """Raise `RefusalError` unless a directory can be moved from the shared disk to this node.

    A move that was interrupted may be repeated, even though the data has already left the disk.
    Halfway through a move, an empty read-only tmpfs covers the directory, to keep writers out.
    """
    if state == DirectoryState.MOVING_ON_THIS_NODE:
        return
    if state == DirectoryState.SHARED:
        # Under either mount, the service cannot have written newer data to the local files.
        if shows_shared_copy(directory) or shows_empty_tmpfs(directory):
            return
        problem = describe_unmounted_directory(directory)
        raise RefusalError(problem.code, str(problem))
    # An interrupted move may have removed the tmpfs already, and only has to start the service.
    if is_service_paused_for(directory) and not shows_empty_tmpfs(directory):
        return
    raise RefusalError(
        "not_shared", f"{directory} is not on the shared disk. Nothing is left to do"
    )


def switch_to_local_copy(directory: Path) -> None:
    """Remove a directory from this node's configuration, and stop hiding its local files."""
    update_directories_conf(remove=[directory])
    update_hidden_directories()


def copy_directory_back(directory: Path) -> None:
    """Move a directory from the shared disk back to this node's own disk (`disk.py copy-back`)."""
    with validate_and_lock(directory):
        state = read_data_directory(directory).state
        require_can_copy_back(directory, state)
        with pause_service(directory):
            if state == DirectoryState.SHARED:  # Otherwise an interrupted run has done this.
                move_data_off_shared_disk(directory)
            with defer_signals():
                switch_to_local_copy(directory)
                # The marker files on the shared disk tell the other nodes the directory's state.
                get_marker_path(directory, MarkerFile.COPIED_BACK).touch()
                remove_marker_files(
                    directory, MarkerFile.SHARED, MarkerFile.MOVING, MarkerFile.ADDED_BY_VERSION
                )
    print(
        f"{directory} is now on this node's own disk. The other nodes have stale copies, and do not"
        " take over until you share it or its parent again. To keep it off the disk, remove it"
        f" from `directories` or your setup script, and run `{DISK_COMMAND} unbind {directory}` on"
        " them."
    )


def bind_directory(directory: Path) -> None:
    """Configure this node to mount a directory from the shared disk whenever the node is active.

    This is the command `disk.py bind`. It only edits the configuration, and copies no data.
    """
    if not read_directories_conf().stale_local_copies.isdisjoint(directory.parents):
        return  # A version from before the parent was shared finds its data through that mount.
    require_shareable(directory)
    require_local_directory(directory)
    if is_active_with_disk() and not shows_shared_copy(directory):
        raise RefusalError(
            "local_copy_has_data",
            f"Cannot bind {directory} on the active node, because the local directory may contain"
            f" live data. Run `{DISK_COMMAND} copy {directory}` instead",
        )
    update_directories_conf(add=[directory])


def unbind_directory(path: Path) -> None:
    """Configure this node to use its own directory again, instead of one on the shared disk.

    This is the command `disk.py unbind`. It copies no data, so it refuses if the service would then
    run with stale local files in place of the current ones.
    """
    directory = read_data_directory(path)
    if directory.is_shared_or_moving or path in list_bind_mount_points():
        raise RefusalError(
            "already_shared",
            f"Cannot unbind {path}, because the data is on the shared disk and the local copy"
            f" is stale. Run `{DISK_COMMAND} copy-back {path}` on the active node",
        )
    if is_active_with_disk() and directory.is_local_copy_stale:
        raise RefusalError(
            "local_copy_is_stale",
            f"Cannot unbind {path} on the active node, because the local copy is stale. Move"
            f" the data back to {get_shared_copy_path(path)}, and run"
            f" `{DISK_COMMAND} copy-back {path}`",
        )
    configured = read_directories_conf().directories
    if path not in configured:
        names = ", ".join(map(str, sorted(configured))) or "none"
        message = f"{path} is not bound on this node. The bound directories are: {names}"
        # Repeating the command is no error, but a path that does not exist is probably mistyped.
        if not path.is_absolute() or not path.is_dir():
            raise RefusalError("no_such_directory", message)
        print(f"{message}.")
    if directory.is_local_copy_stale:
        switch_to_local_copy(path)
    else:  # During an installation, the other local copies must stay visible.
        update_directories_conf(remove=[path])


def has_local_files(directory: Path) -> bool:
    """Return whether the local copy of a directory has data."""
    with enter_namespace_with_local_copy(directory):
        return contains_files(directory)


def allow_initial_copy(directory: Path) -> None:
    """Allow the next active node to copy a new directory to the shared disk (`disk.py allow-fill`).

    Once a service has run, nodes refuse to copy their local directories to the disk, because the
    data may be stale. An operator lifts that refusal with this command, for example before adding a
    database to the service.
    """
    with validate_and_lock(directory):
        require_absent_from_disk(directory)
        # This command is for software that is not installed yet. Existing data needs `copy`.
        if has_local_files(directory):
            raise RefusalError(
                "local_copy_has_data",
                f"{directory} is not empty on this node and may contain the service's data. Run"
                f" `{DISK_COMMAND} copy {directory}` instead",
            )
        # The next active node that needs the directory finds this file and makes the copy.
        get_marker_path(directory, MarkerFile.INITIAL_COPY_ALLOWED).touch()
        sync_shared_disk()
    print(
        f"This node has no data in {directory}. The first node to run a version that shares the"
        " directory will copy its initial files to the shared disk."
    )


def add_directories(directories: Iterable[Path]) -> None:
    """Put directories on the shared disk (`disk.py add`).

    An existing directory is copied at once. One that a future version of the service will create is
    copied later, by the first active node that has it.
    """
    for directory in directories:
        is_unshared = not read_data_directory(directory).is_shared_or_moving
        # If the service is still paused, an earlier copy was interrupted and must be finished.
        if shows_shared_copy(directory) and not is_service_paused_for(directory):
            print(f"{directory} is already on the shared disk.")
        elif is_unshared and is_left_to_rollout(directory):
            print(f"No node has files in {directory}, so the rollout shares it by itself.")
        elif os.path.lexists(directory):
            copy_directory(directory)
        else:
            allow_initial_copy(directory)


def revoke_unsafe_initial_copies() -> None:
    """Undo `disk.py allow-fill` for each directory in which the active node now has local data.

    That command declares a directory empty, so that the next active node may copy its own version
    to the shared disk. Once the service has written data here, that copy would hide the data.
    """
    if not is_active_with_disk():
        return
    file_names = list_disk_directory(SHARED_COPIES_NAME)
    permitted = decode_directory_names(file_names, MarkerFile.INITIAL_COPY_ALLOWED)
    # `allow-fill` configures no mount. Until something else does, the service writes locally.
    still_local = permitted - read_directories_conf().directories
    for directory in still_local:
        if has_local_files(directory):
            remove_marker_files(directory, MarkerFile.INITIAL_COPY_ALLOWED)
