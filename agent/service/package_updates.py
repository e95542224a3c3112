"""Find out when dpkg was updating packages, to tell a package's stop from an operator's."""

import contextlib
import math
import os
import re
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

from agent.packages.dpkg_database import HALF_INSTALLED_STATES, is_dpkg_locked
from agent.packages.service_packages import read_service_packages
from agent.service.records import PackageUpdate
from agent.service.systemd import INACTIVE_ENTER, Units, sentinel_name
from agent.service.unit_state import stop_requested_at
from agent.util.paths import Paths

DPKG_LOG_PATH = "var/log/dpkg.log"
MAX_DPKG_LOG_BYTES = 1 << 20  # This is enough for an update of 2,000 packages.
DPKG_STATUS_PATTERN = re.compile(r"^([\d-]+ [\d:]+) status (\S+) ([^\s:]+)", re.MULTILINE)


def read_dpkg_log(paths: Paths) -> str:
    """Return the end of dpkg's log, or "" if it cannot be read."""
    with contextlib.suppress(OSError), Path(paths.root, DPKG_LOG_PATH).open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - MAX_DPKG_LOG_BYTES))
        return file.read(MAX_DPKG_LOG_BYTES).decode(errors="replace")
    return ""


def convert_dpkg_time(text: str) -> float:
    """Convert a local time in dpkg's log to the monotonic clock. A damaged time is long ago."""
    with contextlib.suppress(ValueError, OverflowError):
        wall_seconds = datetime.fromisoformat(text).timestamp()
        return wall_seconds - time.time() + time.monotonic()
    return -math.inf


def iter_logged_updates(log: str) -> Iterator[tuple[str, str, str | None]]:
    """Yield the package, start time and end time of each update in dpkg's log.

    dpkg logs a half-installed state before it runs a package's first script, and another state
    after the last. The end time is None if the update has not finished.
    """
    began_at: dict[str, str] = {}
    for logged_at, state, name in DPKG_STATUS_PATTERN.findall(log):
        if state in HALF_INSTALLED_STATES:
            began_at.setdefault(name, logged_at)
        elif name in began_at:
            yield name, began_at.pop(name), logged_at
    for name, logged_at in began_at.items():
        yield name, logged_at, None


def read_package_updates(paths: Paths) -> tuple[PackageUpdate, ...]:
    """Return the updates that may have stopped a unit of the service. Raises `OSError`.

    The agent restarts a unit that an update has stopped, but not one that an operator has stopped.
    So only the updates of the service's packages count, and that of another package, such as a
    plugin, while dpkg is still at work on it.
    """
    packages = read_service_packages(paths)
    unfinished = {name for name, package in packages.items() if package.is_half_installed}
    is_dpkg_running = is_dpkg_locked(paths)
    updates = []
    for name, began_at, ended_at in iter_logged_updates(read_dpkg_log(paths)):
        if ended_at and name in packages:
            latest_end = convert_dpkg_time(ended_at) + 1  # The log has only whole seconds.
            updates.append(PackageUpdate(convert_dpkg_time(began_at), latest_end))
        elif not ended_at and (name in unfinished or is_dpkg_running):
            updates.append(PackageUpdate(convert_dpkg_time(began_at), ended_at=math.inf))
            unfinished.discard(name)
    if unfinished:  # The log has been rotated or turned off, so the start time is unknown.
        updates.append(PackageUpdate(began_at=-math.inf, ended_at=math.inf))
    return tuple(updates)


def record_stops_during_dpkg(paths: Paths, units: Units) -> Iterator[str]:
    """Yield the units whose stop was requested while dpkg was running. Raises `OSError`.

    dpkg_hook.sh lists the earlier stops when dpkg starts, and flags each new one when dpkg ends.
    The agent flags those that it sees meanwhile, because dpkg may be killed.
    """
    notes_dir = paths.runtime_dir / "dpkg"
    earlier_stops = None
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        os.kill(int((notes_dir / "process").readlink().name), 0)  # `hidepid` may hide it in /proc.
        earlier_stops = (notes_dir / "earlier_stops").read_text().split()
    for name in units:
        if stop_requested_at(name, units) is None:
            continue
        timestamp = units[sentinel_name(name)][INACTIVE_ENTER]
        flag = notes_dir / f"stop-{timestamp}"
        if earlier_stops is not None and timestamp not in earlier_stops:
            flag.touch()
        if flag.exists():
            yield name
