"""The operator's commands that move a directory onto or off the shared disk.

Each checks its preconditions first. Wherever it is interrupted, the service either has the current
data or cannot start, and running the command again finishes the work.
"""

import contextlib
import os
import signal
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from agent.disk.covers import apply_covers, is_covered
from agent.disk.declarations import (
    DISK_COMMAND,
    PROGRAM_PATH,
    RefusalError,
    encode_directory_name,
    lock_directory,
    read_declarations,
    replace_file,
    update_declarations,
    validate_directory,
)
from agent.disk.device import DISK_RUNTIME_DIR, is_disk_taken
from agent.disk.directories import (
    copy_to_disk,
    copy_tree,
    defer_signals,
    mount_directory,
    read_change_times,
    require_taken_disk,
    require_unchanged,
    require_unused,
    retire_local_copy,
)
from agent.disk.filesystem import run_disk_command
from agent.disk.holders import find_directory_users
from agent.disk.local_copies import expose_local_copy
from agent.disk.login_paths import find_hidden_login_path
from agent.disk.mounts import is_bound, try_unmount
from agent.disk.path_rules import MOUNT_POINT
from agent.disk.service_units import (
    DISK_UNIT_LINK,
    call_systemctl,
    find_dependency_units,
    list_service_units,
    query_units,
)
from agent.disk.store import (
    CLAIM_PREFIX,
    FILL_PERMIT_PREFIX,
    LEFT_PREFIX,
    SHARED_PREFIX,
    STORE_DIR,
    claim_directory,
    create_store,
    get_stored_path,
    list_named_directories,
    read_store,
    remove_flags,
    sync_store,
)
from agent.disk.unmount import list_bound_directories, retry_while_busy
from agent.disk.validation import describe_unmounted_directory, find_fill_obstacle

PAUSED_PREFIX = "paused-for-"
HELD_UNITS_DIR = DISK_RUNTIME_DIR / "held"


def get_paused_units_path(directory: Path) -> Path:
    """Return the file that lists the units which a command has stopped and must start again."""
    return PROGRAM_PATH.with_name(f"{PAUSED_PREFIX}{encode_directory_name(directory)}")


def read_paused_units(directory: Path) -> set[str]:
    """Return the units that a command has stopped in order to move a directory."""
    with contextlib.suppress(FileNotFoundError):
        return set(get_paused_units_path(directory).read_text(encoding="utf-8").split())
    return set()


def resume_service(directory: Path) -> None:
    """Start the units that were stopped in order to move a directory, if it is usable again."""
    units = read_paused_units(directory)
    # During a promotion, systemd skips the units that were stopped. The next check starts them.
    is_held = any((HELD_UNITS_DIR / unit).exists() for unit in units)
    if is_disk_taken() and not is_covered(directory) and not is_held:
        call_systemctl("start", units)
        get_paused_units_path(directory).unlink(missing_ok=True)


def list_paused_directories() -> set[Path]:
    """Return the directories for whose move this active node has stopped the service."""
    names = [path.name for path in PROGRAM_PATH.parent.iterdir()]
    return list_named_directories(names, PAUSED_PREFIX) if is_disk_taken() else set()


def resume_after_killed_commands() -> None:
    """End the outage that a killed command or a reboot in the middle of a command has left."""
    if not list_paused_directories():
        return
    # The lock is refused while the command is still running.
    with contextlib.suppress(RefusalError), lock_directory(STORE_DIR, timeout_seconds=1):
        for directory in list_paused_directories():
            if is_covered(directory) and directory in read_store().directories:
                mount_directory(directory)
            resume_service(directory)


def require_local_directory(directory: Path) -> None:
    """Raise `RefusalError` unless the directory exists on this node."""
    if not directory.is_dir():
        raise RefusalError(
            f"{directory} does not exist on this node, or is not a directory. Install the package"
            " that creates the directory, or create the directory yourself"
        )


def has_been_shared(directory: Path) -> bool:
    """Return whether the cluster has ever accepted a directory for the shared disk."""
    if directory in read_declarations().directories:
        return True
    store = read_store()
    return directory in {*store.directories, *store.claims, *store.copied_back}


def validate_request(directory: Path) -> None:
    """Raise `RefusalError` unless the cluster has a shared disk that can hold the directory."""
    if not DISK_UNIT_LINK.is_symlink():
        raise RefusalError(
            "This node has no shared disk. To add one, set `disk_gib` in cluster.toml and follow"
            " docs/disk.md"
        )
    # The directory must not overlap with one that this node expects on the disk (declared), or with
    # one that is already there (stored).
    others = read_declarations().directories
    if is_disk_taken():
        others |= read_store().directories
    validate_directory(directory, others)
    login_path = find_hidden_login_path(directory)
    if login_path and not has_been_shared(directory):
        raise RefusalError(
            f"{directory} cannot be on the shared disk, because logging in to a passive node needs"
            f" {login_path}. Specify a directory that holds only the service's data instead"
        )


@contextlib.contextmanager
def lock_store_for(directory: Path) -> Iterator[None]:
    """Check that this node may change a directory's entry, and keep other commands out."""
    validate_request(directory)
    require_taken_disk()
    create_store()
    with lock_directory(STORE_DIR):
        yield


def require_absent_from_disk(directory: Path) -> None:
    """Raise `RefusalError` if the directory is already on the shared disk."""
    if not os.path.lexists(get_stored_path(directory)):
        return
    if not is_bound(directory):
        raise RefusalError(str(describe_unmounted_directory(directory)))
    raise RefusalError(
        f"{directory} is already on the shared disk and will not be overwritten. Nothing is left to"
        " do"
    )


@contextlib.contextmanager
def pause_service(directory: Path) -> Iterator[None]:
    """Stop the service, and its dependencies that use a directory, until the block ends.

    Units that were stopped before stay stopped.
    """
    users = find_directory_users(directory)
    units = list_service_units() | (find_dependency_units() & {user.unit for user in users})
    require_unused(directory, units)
    states = {name: unit["ActiveState"] for name, unit in query_units(units, "ActiveState").items()}
    for name, state in states.items():
        if state not in ("active", "inactive", "failed"):
            raise RefusalError(f"{name} is {state}. Try again when that has finished")
    running = {name for name, state in states.items() if state == "active"}
    paused = running | read_paused_units(directory)
    for number in (signal.SIGHUP, signal.SIGTERM):  # A lost SSH session must not cause an outage.
        signal.signal(number, lambda *_: sys.exit("The command was interrupted. Run it again."))
    replace_file(get_paused_units_path(directory), " ".join(sorted(paused)).encode())
    try:
        call_systemctl("stop", running)
        yield
    finally:
        resume_service(directory)


def finish_interrupted_move(directory: Path) -> bool:
    """Finish a command that was killed after it had created the entry. Return whether one was."""
    if directory not in read_store().directories:
        return False
    is_unfinished = is_bound(directory) and get_paused_units_path(directory).exists()
    if not is_covered(directory) and not is_unfinished:
        return False
    with pause_service(directory):
        mount_directory(directory)
    return True


def require_current_local_copy(directory: Path) -> None:
    """Raise `RefusalError` if this node's local copy is known to be stale."""
    obstacle = find_fill_obstacle(directory, read_store())
    if obstacle and obstacle.code != "disk_directory_missing":
        raise RefusalError(str(obstacle))


def copy_directory(directory: Path) -> None:
    """Move a local directory to the shared disk. This is the command `disk.py copy`."""
    with lock_store_for(directory):
        if not finish_interrupted_move(directory):
            require_absent_from_disk(directory)
            require_local_directory(directory)
            require_current_local_copy(directory)
            with pause_service(directory):
                claim_directory(directory)
                try:
                    copy_to_disk(directory)
                finally:
                    if not is_covered(directory):
                        remove_flags(directory, CLAIM_PREFIX)
    print(f"{directory} is now on the shared disk, and every node mounts it while it is active.")


def adopt_directory(directory: Path, source: Path) -> None:
    """Bind-mount `source`, which is on the shared disk, at `directory` on every active node.

    This is the command `disk.py adopt`. It moves no data.
    """
    source = source.resolve()
    with lock_store_for(directory):
        # The source gets a symlink in `STORE_DIR`, so it must be outside that directory.
        is_on_disk = Path(MOUNT_POINT) in source.parents and not source.is_relative_to(STORE_DIR)
        if not is_on_disk or not source.is_dir():
            raise RefusalError(
                f"Cannot adopt {source}. The source must be an existing directory inside"
                f" {MOUNT_POINT}, but not inside {STORE_DIR}"
            )
        if not any(source.iterdir()):
            raise RefusalError(
                f"{source} is empty, so the service's data is probably still in the local"
                f" directory {directory}. Run `{DISK_COMMAND} copy {directory}` instead"
            )
        stored_path = get_stored_path(directory)
        if stored_path.resolve() != source or not finish_interrupted_move(directory):
            require_absent_from_disk(directory)
            with pause_service(directory), retire_local_copy(directory):
                stored_path.symlink_to(os.path.relpath(source, STORE_DIR))
    print(f"{directory} is now on the shared disk, and every node mounts it while it is active.")


def replace_local_copy(directory: Path) -> None:
    """Copy a directory from the shared disk into its local copy, whose stale files are kept."""
    with expose_local_copy(directory):
        # The local copy cannot be renamed, because it is a mount point for the rest of the node.
        if any(directory.iterdir()):
            stale_dir = tempfile.mkdtemp(prefix=f"{directory.name}.stale-", dir=directory.parent)
            find_command = ["find", str(directory), "-mindepth", "1", "-maxdepth", "1"]
            run_disk_command(*find_command, "-exec", "mv", "-t", stale_dir, "{}", "+")
            print(f"The stale local files are now in {stale_dir}.")
        copy_tree(get_stored_path(directory).resolve(), directory)


def remove_entry(directory: Path) -> None:
    """Copy a shared directory to this node's own disk, and take its entry out of the store."""
    stored_path = get_stored_path(directory)
    try:
        # From here on, the cover keeps out writers that are not part of the service.
        if is_bound(directory) and not retry_while_busy(lambda: try_unmount(directory)):
            raise RefusalError(f"{directory} is in use. Stop its users, and try again")
        apply_covers()
        change_times = read_change_times(stored_path)
        replace_local_copy(directory)
        require_unchanged(directory, stored_path, change_times)
        require_taken_disk()
        claim_directory(directory)
        if stored_path.is_symlink():  # The directory was adopted.
            stored_path.unlink()
        else:
            old_dir = tempfile.mkdtemp(prefix=f"{stored_path.name}.old-", dir=MOUNT_POINT)
            stored_path.rename(Path(old_dir, directory.name))
            print(f"The copy on the shared disk is now in {old_dir}.")
    finally:
        if os.path.lexists(stored_path) and is_disk_taken():
            mount_directory(directory)
    sync_store()


def copy_directory_back(directory: Path) -> None:
    """Move a directory from the shared disk to this node. This is `disk.py copy-back`."""
    with lock_store_for(directory):
        store = read_store()
        is_stored = directory in store.directories
        was_interrupted = get_paused_units_path(directory).exists() and not is_covered(directory)
        if not is_stored and not store.is_claimed_here(directory) and not was_interrupted:
            raise RefusalError(f"{directory} is not on the shared disk. Nothing is left to do")
        if is_stored and not is_bound(directory) and not is_covered(directory):
            raise RefusalError(str(describe_unmounted_directory(directory)))
        with pause_service(directory):
            if is_stored:
                remove_entry(directory)
            with defer_signals():
                update_declarations(removed=[directory])
                apply_covers()
                get_stored_path(directory, LEFT_PREFIX).touch()
                remove_flags(directory, SHARED_PREFIX, CLAIM_PREFIX)
    print(
        f"{directory} is now on this node's own disk. Remove it from `directories`, or from your"
        " setup script. The other nodes have stale copies, and do not take over until you run"
        f" `{DISK_COMMAND} unbind {directory}` on them."
    )


def declare_directory(directory: Path) -> None:
    """Record that the service needs a directory mounted from the shared disk (`disk.py bind`)."""
    validate_request(directory)
    require_local_directory(directory)
    if is_disk_taken() and not is_bound(directory):
        raise RefusalError(
            f"Cannot bind {directory} on the active node, because the local directory may contain"
            f" live data. Run `{DISK_COMMAND} copy {directory}` instead"
        )
    update_declarations(added=[directory])


def undeclare_directory(directory: Path) -> None:
    """Stop requiring that a directory is mounted from the shared disk (`disk.py unbind`).

    The service then uses this node's own directory again.
    """
    store = read_store()
    if directory in {*store.directories, *store.claims, *list_bound_directories()}:
        raise RefusalError(
            f"Cannot unbind {directory}, because the data is on the shared disk and the local copy"
            f" is stale. Run `{DISK_COMMAND} copy-back {directory}` on the active node"
        )
    if is_disk_taken() and directory in read_declarations().stored:
        raise RefusalError(
            f"Cannot unbind {directory} on the active node, because the local copy is stale. Move"
            f" the data back to {get_stored_path(directory)}, and run"
            f" `{DISK_COMMAND} copy-back {directory}`"
        )
    declared = read_declarations().directories
    if directory not in declared:
        names = ", ".join(map(str, sorted(declared))) or "none"
        message = f"{directory} is not bound on this node. The bound directories are: {names}"
        # The command may be repeated, or run on a node that has never bound the directory.
        if not directory.is_absolute() or not directory.is_dir():
            raise RefusalError(message)
        print(f"{message}.")
    update_declarations(removed=[directory])
    apply_covers()


def has_local_files(directory: Path) -> bool:
    """Return whether the local copy of a directory exists and is not empty."""
    with expose_local_copy(directory):
        return directory.is_dir() and any(directory.iterdir())


def allow_fill(directory: Path) -> None:
    """Permit one initial copy of a directory to the shared disk (the command `allow-fill`).

    Once a service has run, nodes refuse to copy their local directories to the disk, because the
    data may be stale. An operator lifts that refusal with this command, for example before adding a
    database to the application.
    """
    with lock_store_for(directory):
        require_absent_from_disk(directory)
        # The permit is for software that is not installed yet. Existing data needs `copy` instead.
        if has_local_files(directory):
            raise RefusalError(
                f"{directory} is not empty on this node and may contain the service's data. Run"
                f" `{DISK_COMMAND} copy {directory}` instead"
            )
        # The next active node that needs the directory finds this file and makes the copy.
        get_stored_path(directory, FILL_PERMIT_PREFIX).touch()
        sync_store()
    print(
        f"This node has no data in {directory}. The first node to run a version that shares the"
        " directory will copy its initial files to the shared disk."
    )


def add_directories(directories: Iterable[Path]) -> None:
    """Put directories on the disk, whether or not they exist yet. This is `disk.py add`."""
    for directory in directories:
        if is_bound(directory) and not get_paused_units_path(directory).exists():
            print(f"{directory} is already on the shared disk.")
        elif os.path.lexists(directory):
            copy_directory(directory)
        else:
            allow_fill(directory)


def revoke_stale_fill_permits() -> None:
    """Cancel the permission to copy a directory to the shared disk if it now holds local data.

    An operator gives that permission for an empty directory, with `disk.py allow-fill`. If the
    service then writes to the active node's local directory, because the setup script lacks
    `disk.py bind`, a copy from another node would hide that data.
    """
    if not is_disk_taken():
        return
    for directory in read_store().fill_permits - read_declarations().directories:
        if has_local_files(directory):
            remove_flags(directory, FILL_PERMIT_PREFIX)
