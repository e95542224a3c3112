"""Saves the last line that an installation prints, which often says why it has failed."""

import contextlib
import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

from agent.util.files import write_atomic

MAX_OUTPUT_LINE_BYTES = 1 << 16
OUTPUT_DESCRIPTORS = (1, 2)


def relay_output(source: int, destination: int, last_line_path: Path) -> None:
    """Copy lines from a pipe to a file descriptor, and save the last line when the pipe closes."""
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
    """Save the last line that this process or its children print during the `with` block.

    stdout and stderr are redirected into a pipe, from which a thread copies each line to the
    original stdout. The block ends only when all processes with that pipe have closed it.
    """
    originals = {descriptor: os.dup(descriptor) for descriptor in OUTPUT_DESCRIPTORS}
    read_end, write_end = os.pipe()
    relay = threading.Thread(target=relay_output, args=(read_end, originals[1], path))
    relay.start()
    for descriptor in OUTPUT_DESCRIPTORS:
        os.dup2(write_end, descriptor)
    os.close(write_end)
    try:
        yield
    finally:
        sys.stdout.flush()
        for descriptor, original in originals.items():
            os.dup2(original, descriptor)
        relay.join()
        for original in originals.values():
            os.close(original)
