"""Run the commands of the agent, which may hang, leave children or print without end."""

import contextlib
import os
import signal
import subprocess
from typing import Any

from agent.util.http_types import CommandTimeoutError, RequestError
from agent.util.programs import run_program

COMMAND_TIMEOUT_SECONDS = 5.0
LOGGED_COMMAND_TIMEOUT_SECONDS = 60
MAX_COMMAND_OUTPUT_BYTES = 64 * 1024  # This is the capacity of a pipe on Linux.


def run_command(
    argv: list[str],
    data: bytes = b"",
    timeout_seconds: float = COMMAND_TIMEOUT_SECONDS,
    **env: str,
) -> tuple[int, str]:
    """Run a program with `data` as its input, and return its exit code and combined output.

    The output could be endless, so it is read only after the program has exited. Input and output
    must therefore each fit into a pipe (64 KB). Raises `RequestError` if the program cannot be
    started, and its subclass `CommandTimeoutError` if the program times out.
    """
    program = argv[0]
    try:
        process: Any = subprocess.Popen(
            argv,
            env=os.environ | env,
            start_new_session=True,  # Some programs kill their whole process group.
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        with process:
            with contextlib.suppress(BrokenPipeError), process.stdin as stdin:
                stdin.write(data)
            try:
                exit_code = process.wait(timeout_seconds)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            # A surviving child process may still hold the pipe open.
            os.set_blocking(process.stdout.fileno(), False)
            output = process.stdout.read(MAX_COMMAND_OUTPUT_BYTES) or b""
    except subprocess.TimeoutExpired:
        raise CommandTimeoutError(f"{program} timed out after {timeout_seconds:g} s") from None
    except OSError as error:
        raise RequestError(f"could not run {program} ({type(error).__name__})") from error
    return exit_code, output.decode("utf-8", "replace").strip()


def run_logged_command(*argv: str) -> None:
    """Print a command line and run it with our standard output. Raise `OSError` if it fails."""
    print("+", *argv, flush=True)
    run_program(*argv, timeout_seconds=LOGGED_COMMAND_TIMEOUT_SECONDS)
