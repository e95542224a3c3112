"""Send commands and watchdog notifications to systemd."""

import contextlib
import os
import socket
import subprocess

SYSTEMD_COMMAND_TIMEOUT_SECONDS = (
    2.0  # for systemd to take in what is to be done: a look waits for that
)


SYSTEMD_QUERY_TIMEOUT_SECONDS = 5.0  # to tell how units are


def run_systemd_command(*words: str) -> str:
    """The output of one of its programs. Raises `OSError` if it fails, or systemd is too busy."""
    seconds = SYSTEMD_QUERY_TIMEOUT_SECONDS if "show" in words else SYSTEMD_COMMAND_TIMEOUT_SECONDS
    try:
        done = subprocess.run(words, capture_output=True, timeout=seconds, check=False)
    except subprocess.TimeoutExpired:
        raise OSError(f"can't reach systemd: no answer in {seconds:g} s") from None
    if done.returncode:  # its output may quote anybody
        raise OSError(f"can't reach systemd: `{' '.join(words[:2])}` failed")
    return done.stdout.decode(errors="replace")


def try_systemctl(*words: str) -> None:
    """Run `systemctl` for what may fail: to reset a unit that is not loaded, for example."""
    with contextlib.suppress(OSError):
        run_systemd_command("systemctl", *words)


def has_systemd_watchdog() -> bool:
    """Whether systemd ends this process if it hangs: units of before end each at the next tick."""
    return "WATCHDOG_USEC" in os.environ


def notify_watchdog() -> None:
    """Tell systemd that this process does not hang, also while it is to stop (sd_notify(3))."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as link:
            silence = f"EXTEND_TIMEOUT_USEC={os.environ.get('WATCHDOG_USEC', '0')}"
            link.sendto(f"WATCHDOG=1\n{silence}".encode(), address.replace("@", "\0", 1))
