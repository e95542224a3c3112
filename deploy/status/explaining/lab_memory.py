"""Tell when the lab's files have used up their share of this computer's memory."""

import errno
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from agent.util.disk_usage import (
    FULL_DISK_PERCENT,
    NEARLY_FULL_DISK_PERCENT,
    measure_disk_usage_percent,
)
from deploy import LAB_STATE_DIR, CommandError

MEMORY_MESSAGE = "This computer has too little memory for the lab, which keeps all files in memory"
MEMORY_REMEDY = (
    "The lab may use half of the memory. Use a computer with more, or store less in the lab"
)
LOW_SPACE_PERCENT = 75
LOW_SPACE_BYTES = 256 << 20
"""A write that fails often frees its space again. MariaDB, for example, asks for 96 MiB at once."""


def measure_free_lab_bytes() -> int:
    """Return how many more bytes the running lab can store, on all its nodes together."""
    return shutil.disk_usage(LAB_STATE_DIR).free


def is_lab_full(percent: int = FULL_DISK_PERCENT) -> bool:
    """Return whether a lab exists, and has used at least `percent` of its space or its inodes."""
    try:
        return measure_disk_usage_percent(LAB_STATE_DIR) >= percent
    except FileNotFoundError:
        return False


def is_lab_nearly_full() -> bool:
    """Return whether a lab exists, and has so little space left that this may explain a failure."""
    if is_lab_full(NEARLY_FULL_DISK_PERCENT):
        return True
    return is_lab_full(LOW_SPACE_PERCENT) and measure_free_lab_bytes() < LOW_SPACE_BYTES


def describe_memory_shortage() -> str:
    """Return the message that the lab is short of memory, followed by the remedy."""
    return f"{MEMORY_MESSAGE}. {MEMORY_REMEDY}."


@contextmanager
def explain_failed_lab_writes() -> Iterator[None]:
    """Raise `CommandError` with the real cause if a file in the lab finds no space."""
    try:
        yield
    except OSError as error:
        if error.errno == errno.ENOSPC and str(error.filename).startswith(f"{LAB_STATE_DIR}/"):
            message = f"Could not write {error.filename}. {describe_memory_shortage()}"
            raise CommandError(message) from error
        raise


@contextmanager
def explain_failed_lab_start() -> Iterator[None]:
    """Add the lack of memory to a `CommandError`, before the cleanup frees that memory."""
    try:
        yield
    except CommandError as error:
        if is_lab_nearly_full():
            raise CommandError(f"{error}\n{describe_memory_shortage()}") from error
        raise
