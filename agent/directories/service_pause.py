"""Stop the service while a command moves one of its directories, and start it again afterwards.

The names of the stopped units are saved in a file, so they also start again if the command is
killed. If the node reboots or loses the active role, the agent deletes that file, and the next
promotion starts the units.
"""

import contextlib
import signal
import sys
from collections.abc import Collection, Iterator
from pathlib import Path

from agent.directories.bind_mounts import mount_shared_copy, require_unused
from agent.directories.directory_state import DirectoryState, read_data_directory
from agent.directories.layout import (
    PROGRAM_PATH,
    SHARED_COPIES_DIR,
    decode_directory_names,
    encode_directory_name,
)
from agent.directories.mounts import shows_empty_tmpfs
from agent.disk.device import DISK_RUNTIME_DIR, is_active_with_disk
from agent.disk.locks import lock_directory
from agent.disk.processes import find_directory_users
from agent.disk.service_units import (
    call_systemctl,
    find_service_units,
    query_units,
)
from agent.util.files import write_atomic
from agent.util.refusal import RefusalError

PAUSED_PREFIX = "paused-for-"
# A unit cannot start while the agent keeps a file with the unit's name in this directory.
INHIBITED_UNITS_DIR = DISK_RUNTIME_DIR / "held"


def get_paused_units_path(directory: Path) -> Path:
    """Return the file that lists the units which a command has stopped and must start again."""
    return PROGRAM_PATH.with_name(f"{PAUSED_PREFIX}{encode_directory_name(directory)}")


def read_paused_units(directory: Path) -> set[str]:
    """Return the units that a command has stopped in order to move a directory."""
    with contextlib.suppress(FileNotFoundError):
        return set(get_paused_units_path(directory).read_text(encoding="utf-8").split())
    return set()


def is_service_paused_for(directory: Path) -> bool:
    """Return whether a command that moves a directory has yet to start the service again."""
    return get_paused_units_path(directory).exists()


def list_directories_pausing_service() -> set[Path]:
    """Return the directories for whose move this active node has stopped the service."""
    names = [path.name for path in PROGRAM_PATH.parent.iterdir()]
    return decode_directory_names(names, PAUSED_PREFIX) if is_active_with_disk() else set()


def stop_upheld_units(units: Collection[str]) -> None:
    """Stop the units that systemd has started again, because they stopped before their upholder."""
    for _ in units:  # Each round ends at least one link of a chain of `Upholds=`.
        upheld = [
            name
            for name, unit in query_units(units, "ActiveState", "UpheldBy").items()
            if unit.get("UpheldBy") and unit["ActiveState"] not in ("inactive", "failed")
        ]
        if not upheld:
            return
        call_systemctl("stop", upheld)


@contextlib.contextmanager
def pause_service(directory: Path) -> Iterator[None]:
    """Stop the service for the duration of the `with` block, so that a directory can be moved.

    Those of the service's dependencies that use the directory are stopped too. Only units that were
    running are started again. Raise `RefusalError` if any other process uses the directory.
    """
    units_using_directory = {process.unit for process in find_directory_users(directory)}
    units, dependencies = find_service_units()
    units |= dependencies & units_using_directory
    require_unused(directory, allowed_units=units)
    running_units = set()
    for unit, properties in query_units(units, "ActiveState").items():
        state = properties["ActiveState"]
        if state == "active":
            running_units.add(unit)
        elif state not in ("inactive", "failed"):
            raise RefusalError(
                "unit_is_busy", f"{unit} is {state}. Try again when that has finished"
            )
    # An interrupted earlier run may have left further units stopped.
    units_to_restart = running_units | read_paused_units(directory)
    # If the SSH session is lost, exit by an exception, so that `finally` starts the service.
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit("The command was interrupted. Run it again."))
    # If this process is killed, the periodic check starts the units that this file lists.
    write_atomic(get_paused_units_path(directory), " ".join(sorted(units_to_restart)), sync=True)
    try:
        call_systemctl("stop", running_units)
        stop_upheld_units(running_units)
        yield
    finally:
        resume_service(directory)


def resume_service(directory: Path) -> None:
    """Start the systemd units that were stopped in order to move a directory.

    If they cannot run yet, keep the file that lists them. The agent retries as long as it exists.
    """
    units = read_paused_units(directory)
    # While the agent inhibits a unit, `systemctl start` reports success but starts nothing.
    is_start_inhibited = any((INHIBITED_UNITS_DIR / unit).exists() for unit in units)
    # Halfway through a move, an empty read-only tmpfs takes the place of the directory's data.
    if not is_active_with_disk() or shows_empty_tmpfs(directory) or is_start_inhibited:
        return
    call_systemctl("start", units)
    get_paused_units_path(directory).unlink(missing_ok=True)


def resume_after_killed_commands() -> None:
    """Start the service again if a command stopped it to move a directory, and was then killed."""
    if not list_directories_pausing_service():
        return
    # If the lock is taken, do nothing: the command is still alive, and will start the service.
    with contextlib.suppress(RefusalError), lock_directory(SHARED_COPIES_DIR, timeout_seconds=1):
        for directory in list_directories_pausing_service():
            # A move covers the directory with an empty tmpfs, and mounts the shared copy over that
            # as its last step. The command may have died just before that step.
            is_still_covered = shows_empty_tmpfs(directory)
            if is_still_covered and read_data_directory(directory).state == DirectoryState.SHARED:
                mount_shared_copy(directory)
            resume_service(directory)
