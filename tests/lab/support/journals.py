"""Read the nodes' journals after a test has failed, because the lab is taken down afterwards."""

from contextlib import suppress

from deploy import CommandError
from deploy.lab.node import build_exec_command
from deploy.lab.process import run_checked
from deploy.lab.state import require_lab

JOURNAL_COMMAND = ("journalctl", "--no-pager", "--output=short-precise", "--lines=300")
TIMEOUT_SECONDS = 30


def read_journals():
    """Return the end of the journal of each node that answers, by the node's name."""
    journals = {}
    with suppress(CommandError):  # The test may have failed before its lab was up.
        for node in require_lab().plan.nodes:
            with suppress(CommandError):  # The node may be off, or may hang.
                command = build_exec_command(node, JOURNAL_COMMAND)
                journals[node.name] = run_checked(command, timeout_seconds=TIMEOUT_SECONDS)
    return journals
