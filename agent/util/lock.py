"""The lock that allows only one agent process to change the node."""

import os
import time
from typing import Any

from agent import BusyError
from agent.util.paths import Paths


def acquire_agent_lock(paths: Paths, timeout_seconds: float) -> Any:
    """The lock of the agent, to be kept open. Raises `Busy` if another process keeps it.

    Who waits for it says so: an agent at work ends after its run, and the timer starts the next.
    """
    import fcntl  # noqa: PLC0415 - `deploy` reads this file too, where there is no Linux

    paths.runtime_dir.mkdir(parents=True, exist_ok=True)
    # For root alone: whoever can open it can keep it locked, and no run would start.
    lock = os.fdopen(os.open(paths.lock, os.O_WRONLY | os.O_CREAT, 0o600), "w")
    deadline = time.monotonic() + timeout_seconds
    while True:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            paths.lock_wanted_flag.unlink(missing_ok=True)
            return lock
        except BlockingIOError:
            if time.monotonic() >= deadline:
                raise BusyError(
                    "another run of loader.py is under way: `loader.py --dry-run` shows beside it"
                    " what this node sees and would do"
                ) from None
            paths.lock_wanted_flag.touch()
            time.sleep(0.1)
