"""Read the nodes' journals and histories after a test has failed, before its lab is taken down."""

from contextlib import suppress

from deploy import CommandError
from deploy.lab.lab_record import require_lab
from deploy.lab.node import build_exec_command
from deploy.lab.process import run_checked
from deploy.status.history.role_history import MAX_HISTORY_BYTES
from deploy.status.reading.fetch import fetch_from_all_nodes, load_cluster_endpoints

JOURNAL_COMMAND = ("journalctl", "--no-pager", "--output=short-precise", "--lines=300")
HISTORY_LINES = 100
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


def read_histories(state_dir):
    """Return the end of each node's history, or why it is missing, by the node's name.

    The history gives the reason for each change of role, long after the journal's end has lost it.
    """
    try:
        cluster = load_cluster_endpoints(state_dir)
    except CommandError:  # The test may have failed before its lab was up.
        return {}
    responses = fetch_from_all_nodes(
        cluster, "history.jsonl", limit_bytes=MAX_HISTORY_BYTES, timeout_seconds=TIMEOUT_SECONDS
    )
    histories = {}
    for name, response in responses.items():
        if response.is_success:
            lines = response.body.decode(errors="replace").splitlines()
            histories[name] = "\n".join(lines[-HISTORY_LINES:])
        else:
            histories[name] = f"The history could not be fetched: {response.description}"
    return histories
