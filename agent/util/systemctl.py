"""Send commands and watchdog notifications to systemd."""

import contextlib
import os
import socket
from pathlib import Path

from agent.util.files import read_optional_text
from agent.util.paths import Paths
from agent.util.programs import ProgramError, ProgramTimeoutError, run_program

# The commands of a promotion or a demotion block the election cycle, so this timeout is short.
SYSTEMD_COMMAND_TIMEOUT_SECONDS = 2.0
SYSTEMD_QUERY_TIMEOUT_SECONDS = 5.0  # This applies to `systemctl show`.
SYSTEMCTL_VARIABLES = {
    "TZ": "UTC",  # Times in other zones cannot be parsed unambiguously.
    "LC_ALL": "C",  # Any other locale makes each call load a dozen files.
}


class SystemdTimeoutError(OSError):
    """systemd has not answered in time. It may still carry out the command."""


def choose_systemd_timeout(argv: tuple[str, ...]) -> float:
    """Return the default timeout of a command line, in seconds."""
    return SYSTEMD_QUERY_TIMEOUT_SECONDS if "show" in argv else SYSTEMD_COMMAND_TIMEOUT_SECONDS


def run_systemd_command(*argv: str, timeout_seconds: float | None = None) -> str:
    """Run a systemd tool and return its output. Raise `OSError` if it fails or times out."""
    timeout = timeout_seconds or choose_systemd_timeout(argv)
    try:
        return run_program(
            *argv,
            timeout_seconds=timeout,
            capture_stdout=True,
            capture_stderr=True,
            variables=SYSTEMCTL_VARIABLES if argv[0] == "systemctl" else None,
        )
    except ProgramTimeoutError:
        raise SystemdTimeoutError(f"systemd did not respond within {timeout:g} s") from None
    except ProgramError as error:
        # This message is published, and the other arguments may be private or very long.
        command = " ".join(argv[:2])
        raise OSError(f"the command `{command}` failed with exit code {error.exit_code}") from None


def try_systemctl(*arguments: str) -> None:
    """Run `systemctl` and ignore a failure, such as resetting a unit that is not loaded."""
    with contextlib.suppress(OSError):
        run_systemd_command("systemctl", *arguments)


def start_unless_running(paths: Paths, unit: str) -> None:
    """Have systemd start one of the cluster's services, unless it has processes already."""
    processes = Path(paths.root, "sys/fs/cgroup/system.slice", unit, "cgroup.procs")
    if not read_optional_text(processes):
        run_systemd_command("systemctl", "start", "--no-block", unit)


def notify_systemd(message: str) -> None:
    """Send a notification about this process's unit, if systemd listens (see sd_notify(3))."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.settimeout(0)  # The socket's queue can fill up while systemd reloads.
        # A leading "@" stands for the null byte of an abstract socket address.
        sender.sendto(message.encode(), address.replace("@", "\0", 1))


def notify_watchdog() -> None:
    """Reset systemd's watchdog timer, and extend the timeout of a stop job."""
    notify_systemd(f"WATCHDOG=1\nEXTEND_TIMEOUT_USEC={os.environ.get('WATCHDOG_USEC', '0')}")
