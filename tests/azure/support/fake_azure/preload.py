"""Warm up the fork server from which the operator's commands are started.

Running `up` and `plan` once imports all modules, initializes the SDK's models and bundles the
agent. No thread, connection or file may remain afterwards.
"""

import contextlib
import gc
import io
import os
import sys
import tempfile
import threading
import time
from pathlib import Path

from deploy.__main__ import main
from deploy.root_command import root_command
from tests.azure.support.fake_azure.certificate import make_certificate
from tests.azure.support.fake_azure.operator import Operator
from tests.azure.support.fake_azure.server import open_fake_azure


def warm_up(folder):
    """Run `azure up` and `azure plan` against a temporary fake."""
    certificate = make_certificate(folder)
    with open_fake_azure(*certificate) as azure:
        operator = Operator(azure, folder / "operator", certificate[0])
        os.environ |= operator.environment
        for command, *options in (("up", "--yes"), ("plan",)):
            sys.argv = ["deploy", *operator.build_arguments(command, *options)]
            with contextlib.redirect_stdout(io.StringIO()), contextlib.suppress(Exception):
                main()  # The tests themselves report any failure.
        gc.unfreeze()
        gc.collect()  # Closes the connections, which ends their server threads.
        deadline = time.monotonic() + 600  # Only a hang takes this long.
        while threading.active_count() > 2 and time.monotonic() < deadline:
            time.sleep(0.01)


list(root_command.commands.values())
with tempfile.TemporaryDirectory() as directory:
    warm_up(Path(directory))
assert threading.active_count() == 1, threading.enumerate()
gc.collect()
gc.freeze()  # Spares the children from scanning these objects.
