"""Runs other programs, each for a limited time."""

import contextlib
import os
import signal
import subprocess
from typing import Any

from agent.util.http_types import RequestError

COMMAND_TIMEOUT_SECONDS = 5.0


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
