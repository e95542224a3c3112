"""Show the local copies of shared directories to one program, in a mount namespace of its own.

All other processes keep seeing the covers, and a program that is killed leaves nothing to repair.
"""

import contextlib
import ctypes
import os
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.disk.covers import is_covered
from agent.disk.declarations import RefusalError, read_declarations
from agent.disk.mounts import is_bound

# These are from linux/sched.h, linux/mount.h and linux/fcntl.h.
CLONE_NEWNS = 0x20000
MS_REC = 0x4000
MS_PRIVATE = 0x40000
MNT_DETACH = 2
AT_FDCWD = -100
AT_RECURSIVE = 0x8000
OPEN_TREE_CLONE = 1
MOVE_MOUNT_F_EMPTY_PATH = 4
# The C library of Ubuntu 22.04 lacks these calls. Their numbers are the same on x86 and ARM.
SYS_OPEN_TREE = 428
SYS_MOVE_MOUNT = 429

SIGNAL_EXIT_BASE = 128  # A shell adds a signal's number to this to form the exit code.


def call_libc(name: str, *arguments: int | bytes | None) -> int:
    """Call a function of the C library, and return its result. Raises `OSError`."""
    function = getattr(ctypes.CDLL(None, use_errno=True), name)
    result = function(*(ctypes.c_long(arg) if isinstance(arg, int) else arg for arg in arguments))
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, f"{name}: {os.strerror(error)}")
    return int(result)


@contextlib.contextmanager
def expose_local_copy(directory: Path) -> Iterator[None]:
    """Make a directory show its local copy to this process, until the block ends."""
    with contextlib.ExitStack() as stack:
        namespace_fd = os.open("/proc/self/ns/mnt", os.O_RDONLY)
        stack.callback(os.close, namespace_fd)
        working_directory_fd = os.open(".", os.O_PATH)  # `setns` resets the working directory.
        stack.callback(os.close, working_directory_fd)
        stack.callback(os.fchdir, working_directory_fd)
        call_libc("unshare", CLONE_NEWNS)
        stack.callback(call_libc, "setns", namespace_fd, CLONE_NEWNS)
        # From here on, no unmount reaches the rest of the node.
        call_libc("mount", None, b"/", None, MS_REC | MS_PRIVATE, None)
        while is_covered(directory) or is_bound(directory):
            call_libc("umount2", bytes(directory), MNT_DETACH)
        yield


def overlay_covers() -> None:
    """Mount the local copy on top of each visible cover, in this process's namespace only."""
    for directory in filter(is_covered, read_declarations().directories):
        path = bytes(directory)
        with expose_local_copy(directory):
            flags = OPEN_TREE_CLONE | AT_RECURSIVE | os.O_CLOEXEC
            tree_fd = call_libc("syscall", SYS_OPEN_TREE, AT_FDCWD, path, flags)
        call_libc("mount", None, path, None, MS_PRIVATE, None)
        call_libc("syscall", SYS_MOVE_MOUNT, tree_fd, b"", AT_FDCWD, path, MOVE_MOUNT_F_EMPTY_PATH)
        os.close(tree_fd)


def try_copy_namespace() -> bool:
    """Move this process into a copy of its mount namespace, and return whether it was allowed."""
    try:
        call_libc("unshare", CLONE_NEWNS)
    except PermissionError:  # Most packages can be upgraded without the local copies.
        print("The local copies stay hidden, because only root may see them.", file=sys.stderr)
        return False
    return True


def run_with_local_copies(argv: Sequence[str]) -> int:
    """Run a command that sees the local copies instead of the covers, and return its exit code.

    On the active node, the command sees the shared copies, until the node is demoted. Apart from
    the covers, its namespace follows the node's, and the node gets the mounts that it makes.
    """
    if not shutil.which(argv[0]):
        raise RefusalError(f"{argv[0]} was not found, or is not executable")
    if not read_declarations().directories or not try_copy_namespace():
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these two.
            signal.signal(number, signal.SIG_DFL)
        os.execvp(argv[0], [*argv])  # noqa: S606
    changes = select.poll()
    changes.register(os.open("/proc/self/mountinfo", os.O_RDONLY), select.POLLPRI)
    overlay_covers()
    # apt passes further descriptors to dpkg.
    process = subprocess.Popen(argv, close_fds=False)
    changes.register(os.pidfd_open(process.pid), select.POLLIN)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: process.send_signal(received))
    for number in (signal.SIGINT, signal.SIGQUIT):  # A terminal sends these to the command too.
        signal.signal(number, signal.SIG_IGN)
    while process.poll() is None:
        changes.poll()
        overlay_covers()
    return process.returncode if process.returncode >= 0 else SIGNAL_EXIT_BASE - process.returncode
