"""Run `python -m deploy` in processes that are forked from one that has imported it.

    fork_server.py serve SOCKET MODULE...     # ends when its standard input is closed
    fork_server.py run SOCKET ARGUMENT...

Importing the command and bundling the agent take longer than most commands. A forked command gets
the caller's arguments, environment, directory, umask and standard streams, and the caller gets its
exit code. This file may serve a released version, so it imports nothing else of the tests.
"""

import contextlib
import gc
import importlib
import marshal
import os
import runpy
import select
import signal
import socket
import sys
import threading

STANDARD_STREAMS = (0, 1, 2)


def run_command(address, arguments):
    """Let the server run a command, and end as that command has ended."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        socket.send_fds(connection, [b"\0"], STANDARD_STREAMS)
        request = (arguments, dict(os.environ), os.getcwd(), os.umask(0))  # noqa: PTH109 - pathlib is slow to import
        connection.sendall(marshal.dumps(request))
        code = int(connection.makefile().read())
    if code < 0:
        os.kill(os.getpid(), -code)
    sys.exit(code)


def preload(modules):
    """Import all commands and the modules, and bundle the agent."""
    list(importlib.import_module("deploy.root_command").root_command.commands.values())
    for name in modules:
        importlib.import_module(name)
    importlib.import_module("deploy.release.edit").build_agent()
    gc.freeze()  # Spares the commands from scanning these objects.


def fork_for_each_caller(listener):
    """Return a connection in a new process. The server itself never returns."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel then reaps the children.
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        connection, _ = listener.accept()
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            return connection
        connection.close()
    os._exit(0)


def take_over_from_caller(connection):
    """Give this process the caller's streams, arguments, environment, directory and umask."""
    _, descriptors, *_ = socket.recv_fds(connection, 1, len(STANDARD_STREAMS))
    for stream, descriptor in zip(STANDARD_STREAMS, descriptors, strict=True):
        os.dup2(descriptor, stream)
        os.close(descriptor)
    # The old objects remember whether the server's streams could seek.
    sys.stdin = os.fdopen(0, encoding="utf-8", closefd=False)
    sys.stdout = os.fdopen(1, "w", encoding="utf-8", closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, encoding="utf-8", closefd=False)
    with connection.makefile("rb") as file:
        arguments, environment, directory, umask = marshal.load(file)  # noqa: S302 - our own caller
    sys.argv[1:] = arguments
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(directory)
    os.umask(umask)


def report_exit_code(connection, pid):
    """Wait for a command, and send its exit code. Kill the command if its caller ends first."""

    def kill_when_caller_ends():
        select.select([connection], [], [])
        os.kill(pid, signal.SIGKILL)

    # Portable builds of Python lack `os.pidfd_open`, with which one `select` could await both.
    threading.Thread(target=kill_when_caller_ends, daemon=True).start()
    result = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)  # The PID stays valid for the kill.
    exit_code = result.si_status if result.si_code == os.CLD_EXITED else -result.si_status
    with contextlib.suppress(BrokenPipeError):
        connection.sendall(str(exit_code).encode())


def serve(address, modules):
    """Preload the command, close standard output as a sign of readiness, and serve callers."""
    del sys.path[0]  # Some modules in this directory have the names of packages.
    preload(modules)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen()
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        connection = fork_for_each_caller(listener)
    take_over_from_caller(connection)
    if pid := os.fork():
        report_exit_code(connection, pid)
        os._exit(0)
    connection.close()
    runpy.run_module("deploy", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    {"serve": serve, "run": run_command}[sys.argv[1]](sys.argv[2], sys.argv[3:])
