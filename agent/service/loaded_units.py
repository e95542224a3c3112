"""Keep the service's units loaded in systemd while they do not run.

systemd unloads a unit to which no running unit refers. The service's units all refer to each other
through `active.target`. So for each unit that a command names on a passive node, systemd would load
and unload the whole service, and one query would cost the square of the number of units.

An idle transient unit that refers to `active.target` prevents that. It ends with the process that
has started it, so neither a rollback to an older agent nor an uninstallation has to remove it.
"""

import logging
import os
import threading
from contextlib import suppress
from pathlib import Path

from agent.service.records import known_units
from agent.service.systemd import ACTIVE_TARGET
from agent.util.paths import Paths
from agent.util.systemctl import run_systemd_command

KEEP_LOADED_PREFIX = "keep-loaded-"
MAX_SILENT_KEEP_ATTEMPTS = 4  # A promotion or a reload of systemd may cost an attempt or two.
KEEP_LOADED_PROPERTIES = (
    f"Before={ACTIVE_TARGET}",  # This refers to the target without starting it.
    "DefaultDependencies=no",  # The service also has to stop quickly during a shutdown.
    "IgnoreOnIsolate=yes",
    "LogLevelMax=notice",
)


class LoadedUnits:
    """Keeps the units loaded, except for a moment before and after each term.

    A loaded unit remembers its last run. For example, a timer's `OnBootSec=` fires only once while
    the timer stays loaded.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()  # Queries and the start run in different threads.
        self._may_have_run = False  # The start guard has been open since the last unloading.
        self._attempts = 0  # The starts of the referring unit since it was last seen.

    def keep(self, paths: Paths) -> None:
        """Make sure that the units stay loaded. After a failure, the next call tries again."""
        with self._lock, suppress(OSError):
            # stop.sh renames the first file to the second, so this order cannot miss both.
            if paths.start_allowed_flag.exists():
                self._may_have_run = True
            elif self._may_have_run and not paths.stopping_flag.exists():
                self.unload()
                self._may_have_run = False
            self._ensure_referring_unit(paths)

    def _ensure_referring_unit(self, paths: Paths) -> None:
        """Start this process's referring unit if it is needed and missing. Raises `OSError`."""
        name = f"{KEEP_LOADED_PREFIX}{os.getpid()}.service"
        if Path(paths.root, "run/systemd/transient", name).exists() or not known_units(paths):
            self._attempts = 0
            return
        self._attempts += 1
        # systemd also accepts the start of a unit that then fails, so an error would not tell.
        if self._attempts == MAX_SILENT_KEEP_ATTEMPTS + 1:
            logging.warning(
                "%s does not stay up, which slows down the queries of systemd. For the cause, run"
                " `journalctl -u %s`",
                name,
                name,
            )
        start_referring_unit(name)

    def unload(self, timeout_seconds: float | None = None) -> None:
        """Let systemd forget the units that are down, until the next `keep`. Raises `OSError`."""
        with self._lock:
            # The pattern includes the unit of an agent process that has just exited.
            pattern = f"{KEEP_LOADED_PREFIX}*.service"
            run_systemd_command("systemctl", "stop", pattern, timeout_seconds=timeout_seconds)


def start_referring_unit(name: str) -> None:
    """Start a unit that refers to `active.target`, and that ends with this process."""
    run_systemd_command(
        "systemd-run",
        "--quiet",
        "--collect",
        "--no-block",
        *(f"--property={setting}" for setting in KEEP_LOADED_PROPERTIES),
        f"--unit={name}",
        "--description=Cluster: keep the units of the service loaded",
        "tail",
        f"--pid={os.getpid()}",
        "-f",
        "/dev/null",
    )


LOADED_UNITS = LoadedUnits()
"""There is one object for the process, because a term outlasts a pass of the main loop."""
