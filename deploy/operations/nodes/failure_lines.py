"""Fetch the lines that explain a failure from the nodes' journals, for `status` and `start`.

A journal may contain secrets, so `status`, which monitoring runs, shows them only on a terminal.
"""

import re
import subprocess
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from itertools import chain, filterfalse, zip_longest
from threading import Thread

from agent.version.install.description import CHECK_UNIT
from deploy import CommandError
from deploy.display.error_lines import ErrorLine
from deploy.operations.nodes.access import NodeAccess
from deploy.operations.nodes.journals import (
    MERGE_SECONDS,
    JournalEntry,
    JournalQuery,
    is_consequence,
    rank_latest_errors,
    read_journals,
)
from deploy.status.judging.failing_nodes import SETUP_UNIT, FailingNode
from deploy.status.reading.fetch import sanitize_text

TIMEOUT_SECONDS = 2.9
MAX_ENTRIES = 2000
COLOR_PATTERN = re.compile(r"\x1b\[[\d;]*m")


def fetch_error_lines(
    access: NodeAccess, failing_nodes: Sequence[FailingNode], timeout_seconds: float | None = None
) -> list[ErrorLine]:
    """Return each of the nodes' errors once, the most telling first.

    This asks no questions, and leaves out a node that fails or does not answer in time.
    """
    entries = read_newest_entries(access, failing_nodes, timeout_seconds or TIMEOUT_SECONDS)[::-1]
    rankings = [
        rank_latest_errors([entry for entry in entries if entry.node == node.name])
        for node in failing_nodes
    ]
    errors = [error for error in chain.from_iterable(zip_longest(*rankings)) if error]
    # systemd's report comes last, but is the only trace of a kill, as for lack of memory.
    errors = sorted(filterfalse(is_said_by_status, errors), key=is_consequence)
    lines: dict[tuple[str, str], ErrorLine] = {}
    for error in errors:
        text = sanitize_text(" ".join(COLOR_PATTERN.sub("", error.message).split()))
        age_seconds = time.time() - error.time.timestamp()
        key = (error.source, error.kind)
        line = lines.get(key, ErrorLine((), sanitize_text(error.source), text, age_seconds))
        lines[key] = line._replace(nodes=tuple(sorted({*line.nodes, error.node})))
    return list(lines.values())


def is_said_by_status(error: JournalEntry) -> bool:
    """Return whether an entry only says that the service check or an installation has failed."""
    unit = error.failed_unit or error.source
    return is_consequence(error) and unit in (CHECK_UNIT, SETUP_UNIT)


def read_newest_entries(
    access: NodeAccess, nodes: Sequence[FailingNode], timeout_seconds: float
) -> list[JournalEntry]:
    """Return the entries that the nodes send within the timeout, each node's newest first."""
    queries = {}
    for node in nodes:
        options = ["--reverse", f"--lines={MAX_ENTRIES}"]
        if node.since is not None:
            options.append(f"--since=@{node.since:.0f}")
        queries[node.name] = JournalQuery(options, node.units)
    entries: list[JournalEntry] = []
    last_wait_at = time.monotonic() + timeout_seconds - MERGE_SECONDS

    def collect_entries() -> None:
        # The lab refuses a user other than root, and `ssh` may not be installed.
        with (
            suppress(CommandError, OSError, subprocess.SubprocessError),
            closing(read_journals(access, queries, may_prompt=False)) as batches,
        ):
            for batch in batches:
                entries.extend(event for event in batch if isinstance(event, JournalEntry))
                if time.monotonic() > last_wait_at:
                    return

    # Even building the command line can block, because `ssh -G` may look up a name.
    thread = Thread(target=collect_entries, daemon=True)
    thread.start()
    thread.join(timeout_seconds)
    return list(entries)
