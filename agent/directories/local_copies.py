"""Show the local copies of shared directories to one program, in a mount namespace of its own.

All other processes keep seeing the empty tmpfs, and a killed program leaves nothing to repair.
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

from agent.directories.conf import read_directories_conf
from agent.directories.mounts import shows_empty_tmpfs, shows_shared_copy
from agent.util.programs import SIGNAL_EXIT_CODE_BASE
from agent.util.refusal import RefusalError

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


def call_libc(name: str, *arguments: int | bytes | None) -> int:
    """Call a function of the C library, and return its result. Raises `OSError`."""
    function = getattr(ctypes.CDLL(None, use_errno=True), name)
    result = function(*(ctypes.c_long(arg) if isinstance(arg, int) else arg for arg in arguments))
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, f"{name}: {os.strerror(error)}")
    return int(result)


@contextlib.contextmanager
def enter_namespace_with_local_copy(directory: Path) -> Iterator[None]:
    """Let this process see a directory's files on the node's own disk, below the mounts on top.

    For the duration of the `with` block, the process is in a private mount namespace, in which the
    bind mount from the shared disk and the tmpfs that hides the local files are unmounted.
    """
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
        while shows_empty_tmpfs(directory) or shows_shared_copy(directory):
            call_libc("umount2", bytes(directory), MNT_DETACH)
        yield


def mount_hidden_local_copies_on_top() -> None:
    """Make the local directories that an empty tmpfs hides visible in this mount namespace.

    Unmounting the tmpfs would propagate to the rest of the node, and reveal stale files to every
    process. So the tmpfs stays, and the local directory is bind-mounted over it.
    """
    for directory in filter(shows_empty_tmpfs, read_directories_conf().directories):
        path = bytes(directory)
        with enter_namespace_with_local_copy(directory):
            # open_tree(2) returns a detached bind mount, which stays valid after this block.
            flags = OPEN_TREE_CLONE | AT_RECURSIVE | os.O_CLOEXEC
            tree_fd = call_libc("syscall", SYS_OPEN_TREE, AT_FDCWD, path, flags)
        # Make the tmpfs private, so that the new mount does not propagate, and attach that mount.
        call_libc("mount", None, path, None, MS_PRIVATE, None)
        call_libc("syscall", SYS_MOVE_MOUNT, tree_fd, b"", AT_FDCWD, path, MOVE_MOUNT_F_EMPTY_PATH)
        os.close(tree_fd)


def try_unshare_mount_namespace() -> bool:
    """Give this process its own mount namespace, or print a warning and return False if denied.

    The caller needs the namespace to uncover this node's local copies of the shared directories.
    Most commands also work without those copies, so a lack of privilege is not an error.
    """
    try:
        call_libc("unshare", CLONE_NEWNS)
    except PermissionError:
        print("The local copies stay hidden, because only root may see them.", file=sys.stderr)
        return False
    return True


def run_with_local_copies(argv: Sequence[str]) -> int:
    """Run a command that sees real files in the shared directories, and return its exit code.

    On a passive node, an empty tmpfs hides each directory's local files. The command gets a mount
    namespace in which they are visible. On the active node, it sees the shared disk's files.
    """
    if not shutil.which(argv[0]):
        raise RefusalError("command_not_found", f"{argv[0]} was not found, or is not executable")
    if not read_directories_conf().directories or not try_unshare_mount_namespace():
        # There is nothing to set up. Restore the signals that Python ignores, and run the command.
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)
        os.execvp(argv[0], [*argv])  # noqa: S606
    # Wake up when the mount table changes, or when the command exits.
    events = select.poll()
    events.register(os.open("/proc/self/mountinfo", os.O_RDONLY), select.POLLPRI)
    mount_hidden_local_copies_on_top()
    process = subprocess.Popen(argv, close_fds=False)  # apt passes further descriptors to dpkg.
    events.register(os.pidfd_open(process.pid), select.POLLIN)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: process.send_signal(received))
    for number in (signal.SIGINT, signal.SIGQUIT):  # A terminal sends these to the command too.
        signal.signal(number, signal.SIG_IGN)
    while process.poll() is None:
        events.poll()
        # If the node has become passive, its unmount of the shared disk has exposed the tmpfs.
        mount_hidden_local_copies_on_top()
    if process.returncode < 0:  # A signal has killed the command. Report that as a shell does.
        return SIGNAL_EXIT_CODE_BASE - process.returncode
    return process.returncode
