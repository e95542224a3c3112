"""Ask the lab's active node which of the service's data a failover would leave behind."""

import contextlib
import subprocess
import time

from agent.reporting.local_data import LOCAL_DATA_COMMAND
from deploy import CommandError
from deploy.lab.lab_record import Lab
from deploy.lab.node import build_exec_command

LOCAL_DATA_ARGV = ("python3", "/etc/bootstrap/loader.py", LOCAL_DATA_COMMAND)
ADVICE_TIMEOUT_SECONDS = 40


def fetch_local_data_advice(lab: Lab) -> list[str]:
    """Return the active node's advice, or a note if no node has given any answer in time.

    Only an active node answers. The role often moves to the preferred node just after a rollout, so
    the nodes are asked in turn.
    """
    deadline = time.monotonic() + ADVICE_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        for member in lab.plan.nodes:
            with contextlib.suppress(CommandError, subprocess.SubprocessError):
                return subprocess.run(
                    build_exec_command(member, LOCAL_DATA_ARGV),
                    stdin=subprocess.DEVNULL,
                    capture_output=True,
                    text=True,
                    timeout=deadline - time.monotonic(),
                    check=True,
                ).stdout.splitlines()
        time.sleep(1)
    return ["No node could search for data outside the shared disk. Run `check` later."]
