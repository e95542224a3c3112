"""Simulate Windows for a `python -m deploy` that has this directory in its PYTHONPATH.

Third-party packages, which are known to work on Windows, are loaded first. Then Linux-only modules
and functions are removed, and opening a text file without an encoding becomes an error.
"""

import importlib
import importlib.abc
import os
import shutil
import signal
import socket
import sys
import time
import types
import warnings

PACKAGES = (
    "http.client",
    "socketserver",
    "subprocess",
    "tempfile",
    "click",
    "click._termui_impl",
    "rich.console",
    "rich.live",
    "rich.progress",
    "rich.table",
    "rich.traceback",
    "yaml",
    *os.environ.get("PACKAGES", "").split(),  # Azure's packages load slowly, so they are optional.
)
LINUX_ONLY_MODULES = frozenset(
    "crypt curses fcntl grp pty pwd resource spwd syslog termios tty".split()  # noqa: SIM905
)
LINUX_ONLY_NAMES = {
    os: "chown fchmod fchown fork getegid geteuid getgid getuid killpg lchown mkfifo openpty pread"
    " sched_getaffinity setsid statvfs sysconf uname O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK",
    signal: "SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGSTOP SIGUSR1 alarm pthread_sigmask",
    socket: "AF_UNIX",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_REALTIME clock_gettime tzset",
}


class NotOnWindows(importlib.abc.MetaPathFinder):
    """An import hook that hides Linux-only modules."""

    def find_spec(self, name: str, *_: object) -> None:
        """Raise `ModuleNotFoundError` for a Linux-only module."""
        if name.partition(".")[0] in LINUX_ONLY_MODULES:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


def make_fake_msvcrt() -> types.ModuleType:
    """Return a fake `msvcrt` module that supports file locking."""
    import fcntl  # noqa: PLC0415 - while it is there

    module = types.ModuleType("msvcrt")
    at_once = fcntl.LOCK_EX | fcntl.LOCK_NB
    vars(module)["LK_NBLCK"] = 2
    vars(module)["locking"] = lambda descriptor, *_: fcntl.flock(descriptor, at_once)
    return module


def become_windows() -> None:
    """Load the third-party packages, and then remove everything that Windows lacks."""
    for name in PACKAGES:
        importlib.import_module(name)
    sys.modules["msvcrt"] = make_fake_msvcrt()
    for name in [*sys.modules]:
        if name.partition(".")[0] in LINUX_ONLY_MODULES:
            del sys.modules[name]
    sys.meta_path.insert(0, NotOnWindows())
    shutil.os = types.SimpleNamespace(**vars(os))  # It has already chosen Linux's `rmtree`.
    for module, names in LINUX_ONLY_NAMES.items():
        for name in names.split():
            vars(module).pop(name, None)
    # The programs on PATH are still those of Linux, whose names have no `.exe`.
    shutil.sys = types.SimpleNamespace(**vars(sys))
    sys.platform = "win32"
    ours = r"(__main__|deploy|agent)\b"
    warnings.filterwarnings("error", category=EncodingWarning, module=ours)


become_windows()
