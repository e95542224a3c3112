"""Runs other programs, each for a limited time."""

import contextlib
import os
import signal
import socket
import subprocess
from typing import Any

from agent.util.http_types import RequestError

COMMAND_TIMEOUT_SECONDS = 5.0
SYSTEMD_COMMAND_TIMEOUT_SECONDS = (
    2.0  # for systemd to take in what is to be done: a look waits for that
)
SYSTEMD_QUERY_TIMEOUT_SECONDS = 5.0  # to tell how units are


def run_command(
    words: list[str],
    data: bytes = b"",
    timeout_seconds: float = COMMAND_TIMEOUT_SECONDS,
    **env: str,
) -> tuple[int, str]:
    """Give a program its input (at most 64 KB); its exit code, and its output (no more either).

    The program gets a process group of its own, because some programs kill theirs. Its output may
    be endless, so it is read only after the end. Raises `Unanswered` if the program can't be
    started, or takes longer.
    """
    pipe = subprocess.PIPE
    ends: dict[str, Any] = {"stdin": pipe, "stdout": pipe, "stderr": subprocess.STDOUT}
    try:
        process: Any = subprocess.Popen(words, env=os.environ | env, start_new_session=True, **ends)
        with process:
            with contextlib.suppress(BrokenPipeError), process.stdin as stdin:
                stdin.write(data)
            try:
                code = process.wait(timeout_seconds)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            os.set_blocking(process.stdout.fileno(), False)  # a process that is left may hold it
            output = process.stdout.read(1 << 16) or b""
    except subprocess.TimeoutExpired:
        raise RequestError(f"no end in {timeout_seconds:g} s") from None
    except OSError as error:
        raise RequestError(f"no help from {words[0]} ({type(error).__name__})") from error
    return code, output.decode("utf-8", "replace").strip()


def run_logged_command(*words: str) -> None:
    """Run a command. The journal shows it and its output. Raises `OSError` if it fails."""
    print("+", *words, flush=True)
    try:
        subprocess.run(words, timeout=60, check=True)
    except subprocess.SubprocessError as error:  # names the command, and how it ended
        raise OSError(str(error)) from error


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
