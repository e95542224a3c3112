"""Run a system tool or a script, and turn its failure or timeout into one kind of error."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

PROGRAM_TIMEOUT_SECONDS = 300
TIMEOUT_EXIT_CODE = 124  # This is the exit code of timeout(1).
SIGNAL_EXIT_CODE_BASE = 128  # A shell reports this number plus that of the fatal signal.


class ProgramError(OSError):
    """A program has failed. The message never quotes its output, which may contain secrets."""

    def __init__(self, message: str, exit_code: int, stderr: str = "") -> None:
        super().__init__(message)
        self.exit_code = exit_code
        self.stderr = stderr  # This is empty unless the caller has asked to capture it.


class ProgramTimeoutError(ProgramError):
    """A program was killed because it did not finish in time."""


def run_program(
    *argv: str,
    timeout_seconds: float | None = PROGRAM_TIMEOUT_SECONDS,
    capture_stdout: bool = False,
    capture_stderr: bool = False,
    cwd: Path | None = None,
    variables: Mapping[str, str] | None = None,
) -> str:
    """Run a program with additional environment variables, and return its captured stdout.

    A stream that is not captured goes to our own. Raises `ProgramError` if the program fails or
    times out, and a plain `OSError` if it cannot be started. After a timeout, this waits until the
    killed program has ended, so it does not suit a program that may wait for a hung disk.
    """
    command = " ".join(argv)
    try:
        process = subprocess.run(
            argv,
            stdout=subprocess.PIPE if capture_stdout else None,
            stderr=subprocess.PIPE if capture_stderr else None,
            cwd=cwd,
            env={**os.environ, **variables} if variables else None,
            timeout=timeout_seconds,
            check=False,
        )
    except subprocess.TimeoutExpired:
        message = f"`{command}` did not finish within {timeout_seconds:g} s"
        raise ProgramTimeoutError(message, TIMEOUT_EXIT_CODE) from None
    exit_code = process.returncode
    if exit_code < 0:
        exit_code = SIGNAL_EXIT_CODE_BASE - exit_code
    if exit_code:
        stderr = (process.stderr or b"").decode(errors="replace")
        raise ProgramError(f"`{command}` failed with exit code {exit_code}", exit_code, stderr)
    return (process.stdout or b"").decode(errors="replace")
