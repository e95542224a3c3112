"""Start the servers of fork_server.py, with which tests run `python -m deploy` sooner."""

import functools
import os
import subprocess
import sys
import tempfile
import weakref
from pathlib import Path

from tests.support import fork_server

CLIENT_COMMAND = (sys.executable, "-IS", fork_server.__file__, "run")
"""Runs a command, if a server's address and the command's arguments follow."""
MAX_SERVERS = 4
"""A server with the Azure SDK takes 200 MB of memory."""


class ForkServer:
    """A server for the command of one source directory. It ends with this object."""

    def __init__(self, source, modules):
        directory = tempfile.TemporaryDirectory(prefix="fork-server-")
        self.address = str(Path(directory.name, "socket"))
        process = subprocess.Popen(
            [sys.executable, fork_server.__file__, "serve", self.address, *modules],
            env=os.environ | {"PYTHONPATH": source},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        weakref.finalize(self, stop_server, process, directory)
        process.stdout.read()


def stop_server(process, directory):
    process.kill()
    process.communicate()
    directory.cleanup()


@functools.lru_cache(MAX_SERVERS)
def start_fork_server(source, *, with_azure):
    """Return a running server for a source directory, which has imported the Azure SDK or not."""
    module = "deploy.operations.azure.workflows"
    if Path(source, "deploy/operations/azure.py").exists():  # Releases up to 0.17.0 have this file.
        module = "deploy.operations.azure"
    sdk = [f"azure.mgmt.{name}" for name in ("compute", "network", "resource.resources", "storage")]
    return ForkServer(source, [module, *sdk] if with_azure else [])
