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
from agent.service.start_timeouts import CommandLimits, StartTimeouts
from agent.service.systemd import ACTIVE_TARGET
from agent.util.clocks import read_raw_clock
from agent.util.files import read_optional_text, write_atomic
from agent.util.paths import Paths
from agent.util.systemctl import (
    SystemdTimeoutError,
    run_systemd_command,
)
from agent.util.systemd_queue import SYSTEMD_QUEUE

WITHOUT_DEPENDENCIES = "--job-mode=ignore-dependencies"
"""This option makes systemctl start or stop the named units and no others."""

START_TASK = "service_start"


@dataclass
class StartRequest:
    """One attempt to start the service, and its outcome."""

    term: int
    fence_at: float  # No start is sent from this time on. The voting thread moves it.
    units_to_reset: tuple[str, ...]  # This is empty if an earlier attempt has reset them.
    extra_units: tuple[str, ...]  # These are started by name after `active.target`.
    early_sentinels: tuple[str, ...]
    is_accepted: bool = False
    has_timed_out: bool = False  # systemd may hang, so the node must give up its role.


class StartCommands:
    """Sends the commands of one attempt. Each raises `SystemdTimeoutError` if it is unanswered."""

    def __init__(self, paths: Paths, request: StartRequest, limits: CommandLimits) -> None:
        self.paths = paths
        self.request = request
        self.limits = limits

    def reset_units(self, names: tuple[str, ...]) -> None:
        """Make systemd forget the units' earlier runs, with their failures and start limits."""
        for batch in self._split_into_batches(names):
            self._try_command("reset-failed", *batch)  # This fails for a unit that is unloaded.
        # A failed unit would have kept the others loaded.
        LOADED_UNITS.unload(self.limits.seconds)

    def start_units(self, names: tuple[str, ...], *options: str) -> bool:
        """Start units while the node has its lease, and return whether systemd took all."""
        errors = []
        for batch in self._split_into_batches(names):
            # stop.sh may have removed the file while this process was paused.
            is_guard_open = self.paths.start_allowed_flag.exists()
            if not is_guard_open or read_raw_clock() >= self.request.fence_at:
                return False
            if error := self._try_command("start", "--no-block", *options, *batch):
                errors.append(error)
        if errors:
            logging.warning("Could not start the service, will retry: %s", errors[0])
        return not errors

    def _split_into_batches(self, names: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
        for index in range(0, len(names), self.limits.unit_count):
            yield names[index : index + self.limits.unit_count]

    def _try_command(self, *arguments: str) -> OSError | None:
        """Run systemctl, and return its error if it fails."""
        try:
            run_systemd_command("systemctl", *arguments, timeout_seconds=self.limits.seconds)
        except SystemdTimeoutError:
            raise
        except OSError as error:
            return error
        return None


def send_start(paths: Paths, request: StartRequest) -> None:
    """Send the commands of a start, and record the outcome in the request."""
    timeouts = StartTimeouts(paths)
    commands = StartCommands(paths, request, timeouts.choose_limits())
    try:
        if request.units_to_reset:
            commands.reset_units(request.units_to_reset)
        request.is_accepted = commands.start_units((ACTIVE_TARGET, *request.extra_units))
        if not request.is_accepted:
            return
        write_atomic(paths.started_term, f"{request.term}\n")
        sentinels = request.early_sentinels
        if sentinels and commands.start_units(sentinels, WITHOUT_DEPENDENCIES):
            paths.early_sentinels_flag.touch()
        timeouts.record_accepted_start()
    except SystemdTimeoutError as error:
        logging.error("Could not start the service: %s", error)
        request.has_timed_out = True
        timeouts.record_timeout()
    except OSError as error:
        logging.warning("Could not start the service, will retry: %s", error)


def was_start_accepted(paths: Paths, term: int) -> bool:
    """Return whether systemd has accepted the start of a term, from this process or another."""
    return read_optional_text(paths.started_term) == f"{term}\n"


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
