"""An operator's first commands, in the process that all later ones are forked from.

So what only the first one has to do is done: modules are loaded, the SDK knows its models, the
agent is one file. Nothing else of them stays: no thread, no connection, no file.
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
from tests.azure.support.fake_azure.certificate import make_certificate
from tests.azure.support.fake_azure.operator import Operator
from tests.azure.support.fake_azure.server import fake_azure


def rehearse(folder):
    """Make a cluster and compare it."""
    certificate = make_certificate(folder)
    with fake_azure(*certificate) as azure:
        operator = Operator(azure, folder / "operator", certificate[0])
        os.environ |= operator.environment
        for verb, *options in (("up", "--yes"), ("plan",)):
            sys.argv = ["deploy", *operator.arguments(verb, *options)]
            with contextlib.redirect_stdout(io.StringIO()), contextlib.suppress(Exception):
                main()  # if it fails, each test says how
        gc.unfreeze()
        gc.collect()  # closes the connections, and so ends the threads that serve them
        deadline = time.monotonic() + 600  # only a hang lasts so long
        while threading.active_count() > 2 and time.monotonic() < deadline:
            time.sleep(0.01)


with tempfile.TemporaryDirectory() as place:
    rehearse(Path(place))
assert threading.active_count() == 1, threading.enumerate()
gc.collect()
gc.freeze()  # the children have no use for looking through it
