"""Runs other programs during an installation, and keeps the last line of all output."""

import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path

from agent.util.files import write_atomic

TOOL_TIMEOUT_SECONDS = 300
MAX_OUTPUT_LINE_BYTES = 1 << 16
OUTPUT_DESCRIPTORS = (1, 2)


def run_program(
    *argv: str,
    cwd: Path | None = None,
    timeout_seconds: float | None = None,
    variables: Mapping[str, str] | None = None,
) -> int:
    """Run a program with our output, and return its exit code as a shell would report it."""
    env = {**os.environ, **(variables or {})}
    try:
        exit_code = subprocess.call(argv, cwd=cwd, env=env, timeout=timeout_seconds)
    except subprocess.TimeoutExpired:
        print(f"`{' '.join(argv)}` did not finish within {timeout_seconds} s.", flush=True)
        return 124  # This is the exit code of timeout(1).
    return exit_code if exit_code >= 0 else 128 - exit_code


def run_tool(*argv: str) -> None:
    """Run a system tool with a timeout. Raise `OSError` if it fails."""
    if exit_code := run_program(*argv, timeout_seconds=TOOL_TIMEOUT_SECONDS):
        raise OSError(f"`{' '.join(argv)}` failed with exit code {exit_code}")


def relay_output(source: int, destination: int, last_line_path: Path) -> None:
    """Copy a pipe to a descriptor until all writers have closed it, and then save its last line."""
    last_line = b""
    with os.fdopen(source, "rb") as pipe:
        while line := pipe.readline(MAX_OUTPUT_LINE_BYTES):
            last_line = line.rstrip(b"\n") + b"\n"
            with contextlib.suppress(OSError):  # The writers would block if the copying ended.
                os.write(destination, last_line)
    with contextlib.suppress(OSError):  # The disk may be full, and the journal has the line too.
        write_atomic(last_line_path, last_line or b"\n", mode=0o600)


@contextlib.contextmanager
def save_last_output_line(path: Path) -> Iterator[None]:
    """Save the last line that this process or its children print during the block.

    The block ends only when the processes that a child has left running have closed their output.
    """
    originals = {descriptor: os.dup(descriptor) for descriptor in OUTPUT_DESCRIPTORS}
    source, pipe = os.pipe()
    relay = threading.Thread(target=relay_output, args=(source, originals[1], path))
    relay.start()
    for descriptor in OUTPUT_DESCRIPTORS:
        os.dup2(pipe, descriptor)
    os.close(pipe)
    try:
        yield
    finally:
        sys.stdout.flush()
        for descriptor, original in originals.items():
            os.dup2(original, descriptor)
        relay.join()
        for original in originals.values():
            os.close(original)
