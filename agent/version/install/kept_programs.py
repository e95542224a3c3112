"""Keeps a copy of the installer and the check, for a node whose agent is older than its version.

The agent of 0.18.0 has neither program, and deletes those of a newer agent when it replaces that
agent. It leaves the installer's state directory alone until it is uninstalled.
"""

import sys
from pathlib import Path

from agent.util.files import write_atomic
from agent.version.install.description import CHECK_PROGRAM_NAME, INSTALLER_NAME
from agent.version.install.state_files import STATE_DIR, create_state_dir

CHECK_LAUNCHER = f"""\
# Starts the agent's service check, or the installer's copy if the agent has none.
import os, sys

program = "/etc/bootstrap/{CHECK_PROGRAM_NAME}"
if not os.path.exists(program):
    program = "/{STATE_DIR}/{CHECK_PROGRAM_NAME}"
os.execv(sys.executable, [sys.executable, "-IB", program, *sys.argv[1:]])
""".encode()


def keep_programs(root: Path) -> None:
    """Copy the running installer, and the check next to it, into the state directory."""
    for name in (CHECK_PROGRAM_NAME, INSTALLER_NAME):
        program = Path(sys.argv[0]).with_name(name).read_bytes()
        write_atomic(create_state_dir(root) / name, program, sync=True)
