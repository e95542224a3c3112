"""Keep concurrent runs of disk.py from changing the same files or mounts."""

import contextlib
import fcntl
import os
import time
from collections.abc import Iterator
from pathlib import Path

from agent.util.refusal import RefusalError

LOCK_POLLS_PER_SECOND = 10


@contextlib.contextmanager
def lock_directory(directory: Path, timeout_seconds: int = 5) -> Iterator[None]:
    """Hold an exclusive lock on a directory. Raise `RefusalError` if it stays locked."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        for _ in range(timeout_seconds * LOCK_POLLS_PER_SECOND):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            time.sleep(1 / LOCK_POLLS_PER_SECOND)
        else:
            raise RefusalError(
                "locked",
                f"Another disk.py process has locked {directory}. Try again when that process has"
                " finished",
            )
        yield
    finally:
        os.close(fd)
