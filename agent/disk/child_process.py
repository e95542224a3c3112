"""Leave work that may hang on a disk to a child process.

A thread would not do, because a process cannot exit while one of its threads waits for a disk.
"""

import contextlib
import ctypes
import os
import pickle
import select
import signal
import traceback
from collections.abc import Callable, Iterator
from typing import TypeVar

PR_SET_PDEATHSIG = 1  # With this prctl option, a process gets a signal when its parent exits.

ChildResult = TypeVar("ChildResult")


@contextlib.contextmanager
def run_in_child_process(task: Callable[[], None]) -> Iterator[None]:
    """Run a function in a child process, which is killed when the block or this process ends.

    Nothing waits for the child, so it may hang. Call this before starting any thread.
    """
    parent_pid = os.getpid()
    child_pid = os.fork()
    if child_pid == 0:
        try:
            # systemd kills only the unit's main process, and a child could keep the disk busy.
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
            if os.getppid() == parent_pid:  # The parent may have died before prctl().
                task()
        except Exception:  # noqa: BLE001 - os._exit() would hide the error.
            traceback.print_exc()
        finally:
            os._exit(0)
    try:
        yield
    finally:
        os.kill(child_pid, signal.SIGKILL)


def call_in_child_process(task: Callable[[], ChildResult], timeout_seconds: float) -> ChildResult:
    """Return the result of a function that runs in a child process, or raise its `OSError`.

    Raise `TimeoutError` if no result arrives in time.
    """
    reader_fd, writer_fd = os.pipe()
    with os.fdopen(reader_fd, "rb") as reader, os.fdopen(writer_fd, "wb") as writer:

        def send_outcome() -> None:
            with writer:
                try:
                    pickle.dump(task(), writer)
                except OSError as error:
                    pickle.dump(error, writer)

        with run_in_child_process(send_outcome):
            writer.close()  # The pipe then also becomes readable if the child dies.
            if not select.select([reader], [], [], timeout_seconds)[0]:
                raise TimeoutError
            try:
                outcome: ChildResult | OSError = pickle.load(reader)  # noqa: S301 - Our child.
            except (EOFError, pickle.UnpicklingError):
                raise ChildProcessError("A child process has ended without a result") from None
    if isinstance(outcome, OSError):
        raise outcome
    return outcome
