"""Send the start of the service to systemd in the background.

systemd answers slowly while it starts many units, and the thread that votes must renew the lease
meanwhile. That thread has opened the start guard before, so a start that arrives after the guard
has closed starts no unit.
"""

import logging
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from agent.service.loaded_units import LOADED_UNITS
from agent.service.systemd import ACTIVE_TARGET
from agent.util.clocks import read_raw_clock
from agent.util.paths import Paths
from agent.util.systemctl import (
    SystemdTimeoutError,
    run_systemd_command,
)
from agent.util.systemd_queue import SYSTEMD_QUEUE

WITHOUT_DEPENDENCIES = "--job-mode=ignore-dependencies"
"""This option makes systemctl start or stop the named units and no others."""

START_TASK = "service_start"

MAX_UNITS_PER_COMMAND = 10
"""systemctl sends one request for each unit. With this limit, the time that a command takes does
not grow with the service, so a timeout shows that systemd hangs."""

START_COMMAND_TIMEOUT_SECONDS = 4.0
"""A node whose systemd hangs keeps the role for this long, which is about as long as a lease."""


@dataclass
class StartRequest:
    """One attempt to start the service, and its outcome."""

    term: int
    fence_at: float  # No start is sent from this time on. The voting thread moves it.
    units_to_reset: tuple[str, ...]  # This is empty if an earlier attempt has reset them.
    extra_units: tuple[str, ...]  # These are started by name after `active.target`.
    early_sentinels: tuple[str, ...]
    is_accepted: bool = False
    has_timed_out: bool = False  # systemd hangs, so the node must give up its role.


def split_into_batches(names: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    """Yield the names in order, in groups of at most `MAX_UNITS_PER_COMMAND`."""
    for index in range(0, len(names), MAX_UNITS_PER_COMMAND):
        yield names[index : index + MAX_UNITS_PER_COMMAND]


def try_start_command(*arguments: str) -> OSError | None:
    """Run systemctl, and return its error if it fails. Raises `SystemdTimeoutError`."""
    try:
        run_systemd_command("systemctl", *arguments, timeout_seconds=START_COMMAND_TIMEOUT_SECONDS)
    except SystemdTimeoutError:
        raise
    except OSError as error:
        return error
    return None


def start_units(paths: Paths, request: StartRequest, names: tuple[str, ...], *options: str) -> bool:
    """Start units for as long as the node has its lease, and return whether systemd took all."""
    errors = []
    for batch in split_into_batches(names):
        # stop.sh may have removed the file while this process was paused.
        if not paths.start_allowed_flag.exists() or read_raw_clock() >= request.fence_at:
            return False
        if error := try_start_command("start", "--no-block", *options, *batch):
            errors.append(error)
    if errors:
        logging.warning("Could not start the service, will retry: %s", errors[0])
    return not errors


def send_start(paths: Paths, request: StartRequest) -> None:
    """Send the commands of a start, and record the outcome in the request."""
    try:
        if request.units_to_reset:
            # This also resets the start limit, so units that failed in an earlier term can start.
            for batch in split_into_batches(request.units_to_reset):
                try_start_command("reset-failed", *batch)  # This fails for a unit that is unloaded.
            # A failed unit would have kept the others loaded.
            LOADED_UNITS.unload(START_COMMAND_TIMEOUT_SECONDS)
        request.is_accepted = start_units(paths, request, (ACTIVE_TARGET, *request.extra_units))
        sentinels = request.early_sentinels if request.is_accepted else ()
        if sentinels and start_units(paths, request, sentinels, WITHOUT_DEPENDENCIES):
            paths.early_sentinels_flag.touch()
    except SystemdTimeoutError as error:
        logging.error("Could not start the service: %s", error)
        request.has_timed_out = True
    except OSError as error:
        logging.warning("Could not start the service, will retry: %s", error)


class ServiceStarter:
    """Sends one start at a time. Only the voting thread may call these methods."""

    def __init__(self) -> None:
        self._request: StartRequest | None = None

    def submit(self, paths: Paths, request: StartRequest) -> None:
        """Begin to send a start. No other one may be in progress."""
        self._request = request
        SYSTEMD_QUEUE.submit(START_TASK, partial(send_start, paths, request))

    def is_sending(self, wait_seconds: float = 0) -> bool:
        """Return whether a start is still in progress, after waiting that long for its end."""
        if self._request and SYSTEMD_QUEUE.has_task(START_TASK):
            SYSTEMD_QUEUE.advance(wait_seconds)
            return SYSTEMD_QUEUE.has_task(START_TASK)
        return False

    def set_deadline(self, fence_at: float) -> None:
        """Let the start in progress send commands until the given end of the lease."""
        if self._request:
            self._request.fence_at = fence_at

    def has_timed_out(self, term: int) -> bool:
        """Return whether systemd has left a command of that term's start unanswered."""
        return bool(self._request and self._request.term == term and self._request.has_timed_out)


SERVICE_STARTER = ServiceStarter()
"""There is one starter for the process, because a start may outlast its pass of the main loop."""
