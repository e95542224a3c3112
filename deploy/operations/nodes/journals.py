"""Read the journals of several nodes at once, and merge their entries by time."""

import json
import math
import os
import queue
import re
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Generator, Mapping, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain, zip_longest
from threading import Thread
from typing import IO, NamedTuple

import click

from agent.data.failed_writes import explain_failed_writes
from agent.service.systemd import DISK_UNIT
from agent.version.install.description import CHECK_UNIT
from deploy import CommandError
from deploy.node_programs import node_program
from deploy.operations.nodes.access import (
    EXIT_SSH_FAILED,
    PROGRAM_ARGV,
    NodeAccess,
    NodeAccessError,
    encode_call,
)
from deploy.status.judging.failing_nodes import SETUP_UNIT
from deploy.status.reading.fetch import PARSE_ERRORS, sanitize_text

MAX_ENTRIES_PER_NODE = 50_000
MAX_ENTRY_BYTES = 1 << 20
READ_TIMEOUT_SECONDS = 120
MERGE_SECONDS = 0.5
"""With --follow, entries are held back this long, so that those of other nodes can be sorted in."""

SCREEN_COLUMNS = 80
SCREEN_ROWS = 21  # This leaves room for a heading and the prompt.
INCIDENT_DURATION = timedelta(minutes=5)
MAX_EXIT_DELAY = timedelta(seconds=5)  # An older error does not explain why a unit has failed.
MAX_LINE_DELAY = timedelta(seconds=1)  # A later line does not continue an error.
TALKATIVE_UNITS = {"loader.service", "patch.service", SETUP_UNIT}
"""These units mention errors even when all is well, so they count only if they have failed."""
ERROR_PATTERN = re.compile(
    r"error\b|exception\b|fatal|panic|emerg|^E: "
    r"|invalid\b|unrecognized|denied(?! execution)|no such|no space|not found|already in use"
    r"|read-only file system",
    re.IGNORECASE,
)
"""Most programs write to standard error, whose lines all get the same priority in the journal.

Each installation of a package says that policy-rc.d "denied execution", which is no error.
"""
SETUP_FAILURE_PATTERN = re.compile(
    r"The installation \(.+\) failed\.|\S+ failed \(exit code \d+\)\.$"
)
"""setup.py and the installer report a failure so. systemd does not, because setup.py retries."""
CHECK_REPORT_PREFIX = "The service "
"""This tells the lines of the check program from the output of the operator's check command."""

PROMPT_HINT = (
    " To confirm the nodes' host keys, run `active-passive shell all -- true`. To use a key that"
    " has a passphrase, run `ssh-add`."
)


class JournalEntry(NamedTuple):
    """One entry of a node's journal. Entries sort by time."""

    time: datetime
    node: str
    source: str
    message: str
    cursor: str
    failed_unit: str = ""  # This entry reports that the unit has failed.

    @property
    def kind(self) -> str:
        """The message without its numbers, such as times and PIDs, which differ in each repeat."""
        return re.sub(r"\d+", "", self.message)


class JournalQuery(NamedTuple):
    """The entries to read from a node's journal."""

    options: list[str]  # These are options of `journalctl`.
    units: tuple[str, ...] = ()  # The default is all units of the cluster and of the service.


class JournalEnd(NamedTuple):
    """The end of a node's output, with the reason if that is a failure."""

    node: str
    error: str


def print_logs(access: NodeAccess, names: Sequence[str], seconds: int, *, follow: bool) -> None:
    """Print the nodes' entries of the last `seconds`, and with `follow` all further ones.

    A node that fails is named on standard error. Raise `CommandError` if no node is left.
    """
    since = f"--since=-{seconds}s"
    entries_by_node = read_past_entries(access, names, since)
    past_entries = [entry for entries in entries_by_node.values() for entry in entries]
    print_entries(past_entries)
    if not entries_by_node:
        raise CommandError("The journal of no node could be read.")
    if not follow:
        errors = select_latest_errors(past_entries)
        if errors and sum(map(count_rows, past_entries)) > SCREEN_ROWS:
            click.echo("\nThe latest errors, repeated from above:")
            print_entries(errors)
        print_failed_writes(past_entries)
        return
    queries = {}
    for name, entries in entries_by_node.items():
        start = f"--after-cursor={entries[-1].cursor}" if entries else since
        queries[name] = JournalQuery(["--follow", "--no-tail", start])
    for batch in read_journals(access, queries):
        print_entries([event for event in batch if isinstance(event, JournalEntry)])
        for event in batch:
            if isinstance(event, JournalEnd):
                click.echo(event.error or f"The journal of {event.node} has ended.", err=True)
    raise CommandError("No node's journal is left to follow.")


def join_continued_errors(entries: list[JournalEntry]) -> list[JournalEntry]:
    """Return the entries, with the next line added to each error that ends with a colon.

    The journal has one entry for each line, but such an error is useless without its next line.
    """
    joined: list[JournalEntry] = []
    open_errors: dict[tuple[str, str], int] = {}
    for entry in entries:
        origin = (entry.node, entry.source)
        index = None if entry.failed_unit else open_errors.pop(origin, None)
        if index is not None and entry.time - joined[index].time <= MAX_LINE_DELAY:
            message = f"{joined[index].message}\n{entry.message}"
            joined[index] = joined[index]._replace(message=message)
            continue
        if entry.message.endswith(":") and ERROR_PATTERN.search(entry.message):
            open_errors[origin] = len(joined)
        joined.append(entry)
    return joined


def print_failed_writes(entries: list[JournalEntry]) -> None:
    """Say which entry cluster.toml may lack, if a unit of the service could not write a file."""
    ignored = {*TALKATIVE_UNITS, DISK_UNIT, CHECK_UNIT}
    messages = [
        (sanitize_text(entry.source), entry.message)
        for entry in sorted(entries, reverse=True)
        if entry.source.endswith(".service") and entry.source not in ignored
    ]
    for advice in explain_failed_writes(messages):
        click.echo(f"\n{advice}.")


def find_errors(entries: list[JournalEntry]) -> list[JournalEntry]:
    """Return the entries that look like errors, oldest first.

    If a unit fails without such an entry, its last entry counts as one.
    """
    ignored_units = TALKATIVE_UNITS - {entry.failed_unit for entry in entries}
    errors = []
    last_entries: dict[tuple[str, str], JournalEntry] = {}
    last_errors: dict[tuple[str, str], JournalEntry] = {}
    for entry in join_continued_errors(entries):
        if entry.failed_unit:
            last_error = last_errors.get((entry.node, entry.failed_unit))
            is_explained = last_error and entry.time - last_error.time <= MAX_EXIT_DELAY
            if not is_explained or entry.failed_unit in TALKATIVE_UNITS:
                errors.append(last_entries.get((entry.node, entry.failed_unit), entry))
            errors.append(entry)
            continue
        last_entries[entry.node, entry.source] = entry
        if entry.source not in ignored_units and ERROR_PATTERN.search(entry.message):
            last_errors[entry.node, entry.source] = entry
            errors.append(entry)
    return sorted(errors, key=lambda entry: entry.time)


def is_consequence(error: JournalEntry) -> bool:
    """Return whether an entry only reports that a unit or the service check has failed."""
    is_check_report = error.source == CHECK_UNIT and error.message.startswith(CHECK_REPORT_PREFIX)
    return bool(error.failed_unit) or is_check_report


def rank_latest_errors(entries: list[JournalEntry]) -> list[JournalEntry]:
    """Return the different errors of the latest incident, beginning with each unit's newest.

    The units take turns, because the one that fails as a consequence often says the most.
    """
    errors = find_errors(entries)
    failures = [error for error in errors if error.failed_unit] or errors
    errors_by_source: dict[str, dict[str, JournalEntry]] = {}
    for error in reversed(errors):
        if error.time >= failures[-1].time - INCIDENT_DURATION:
            # One report of a failure is enough for each unit.
            kind = error.failed_unit if is_consequence(error) else error.kind
            errors_by_source.setdefault(error.source, {}).setdefault(kind, error)
    turns = zip_longest(*(distinct.values() for distinct in errors_by_source.values()))
    return [error for error in chain.from_iterable(turns) if error]


def select_latest_errors(entries: list[JournalEntry]) -> list[JournalEntry]:
    """Return as many different errors of the latest incident as fit on one screen."""
    selected = []
    free_rows = SCREEN_ROWS
    for error in rank_latest_errors(entries):
        if count_rows(error) <= free_rows:
            selected.append(error)
            free_rows -= count_rows(error)
    return selected[::-1]


def count_rows(entry: JournalEntry) -> int:
    """Return how many rows of a small terminal an entry takes."""
    return sum(math.ceil(len(line) / SCREEN_COLUMNS) for line in format_entry(entry).splitlines())


def read_past_entries(
    access: NodeAccess, names: Sequence[str], since: str
) -> dict[str, deque[JournalEntry]]:
    """Return the entries of each node whose journal could be read, and name the other nodes."""
    entries = {name: deque[JournalEntry](maxlen=MAX_ENTRIES_PER_NODE) for name in names}
    unfinished = set(names)
    deadline = time.monotonic() + READ_TIMEOUT_SECONDS
    for batch in read_journals(access, {name: JournalQuery([since]) for name in names}):
        for event in batch:
            if isinstance(event, JournalEntry):
                entries[event.node].append(event)
                continue
            unfinished.remove(event.node)
            if event.error:
                click.echo(event.error, err=True)
                del entries[event.node]
        if time.monotonic() > deadline:
            break
    for name in sorted(unfinished):
        click.echo(f"{name} did not send its journal within {READ_TIMEOUT_SECONDS} s.", err=True)
        del entries[name]
    for name, kept in entries.items():
        if len(kept) == MAX_ENTRIES_PER_NODE:
            click.echo(f"Only the last {len(kept)} entries of {name} are shown.", err=True)
    return entries


def read_journals(
    access: NodeAccess, queries: Mapping[str, JournalQuery], *, may_prompt: bool = True
) -> Generator[list[JournalEntry | JournalEnd]]:
    """Run `journalctl` on several nodes, and yield their output in batches until all have ended."""
    events: queue.SimpleQueue[JournalEntry | JournalEnd] = queue.SimpleQueue()
    # Several ssh processes cannot share the terminal for their questions.
    ssh_options = ["-T"] if may_prompt and len(queries) == 1 else ["-T", "-oBatchMode=yes"]
    # The `ssh` for a jump host does not inherit BatchMode. It cannot ask without a terminal,
    # which a new session lacks, and without a dialog.
    environment = None if may_prompt else os.environ | {"SSH_ASKPASS_REQUIRE": "never"}
    with ExitStack() as cleanup:
        for name, query in queries.items():
            try:
                command = access.build_command(name, PROGRAM_ARGV, ssh_options)
            except NodeAccessError as error:
                events.put(JournalEnd(name, str(error)))
                continue
            request = cleanup.enter_context(tempfile.TemporaryFile())
            request.write(encode_call(node_program.print_journal, query.options, query.units))
            request.seek(0)
            errors = cleanup.enter_context(tempfile.TemporaryFile())
            process = subprocess.Popen(
                command,
                stdin=request,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=environment,
                start_new_session=not may_prompt,
            )
            arguments = (access, name, process, errors, events)
            thread = Thread(target=forward_entries, args=arguments, daemon=True)
            thread.start()
            cleanup.callback(thread.join, MERGE_SECONDS)
            cleanup.callback(process.terminate)
        running_count = len(queries)
        while running_count:
            time.sleep(MERGE_SECONDS)
            batch = [events.get() for _ in range(events.qsize())]
            running_count -= sum(isinstance(event, JournalEnd) for event in batch)
            yield batch


def forward_entries(
    access: NodeAccess,
    name: str,
    process: subprocess.Popen[bytes],
    errors: IO[bytes],
    events: queue.SimpleQueue[JournalEntry | JournalEnd],
) -> None:
    """Put each entry that a process prints into a queue, followed by a `JournalEnd`."""
    with process:
        lines = (
            iter(partial(process.stdout.readline, MAX_ENTRY_BYTES), b"") if process.stdout else ()
        )
        for line in lines:
            with suppress(*PARSE_ERRORS, OSError):  # A login script may print other lines.
                events.put(parse_entry(name, line))
    if errors.closed:  # The command is ending, and has terminated the process.
        return
    error = access.explain_failure(name, process.returncode, errors) if process.returncode else ""
    if process.returncode == EXIT_SSH_FAILED:
        error += PROMPT_HINT
    events.put(JournalEnd(name, error))


def parse_entry(node: str, line: bytes) -> JournalEntry:
    """Parse a line of `journalctl --output=json`. Raise one of `PARSE_ERRORS` if it is invalid."""
    fields = dict(json.loads(line))
    message = fields.get("MESSAGE") or ""
    if isinstance(message, list) and all(isinstance(item, int) for item in message):
        # journalctl prints a message with control characters as an array of bytes.
        message = bytes(message).decode(errors="replace")
    # Programs are often named sh or python3, so their unit says more. systemd runs in init.scope.
    source = fields.get("_SYSTEMD_UNIT")
    if source in (None, "init.scope"):
        source = fields.get("SYSLOG_IDENTIFIER", "")
    failed_unit = fields.get("UNIT", "") if "UNIT_RESULT" in fields else ""
    if source == SETUP_UNIT and SETUP_FAILURE_PATTERN.match(str(message)):
        failed_unit = SETUP_UNIT
    return JournalEntry(
        datetime.fromtimestamp(int(fields["__REALTIME_TIMESTAMP"]) / 1e6, UTC),
        node,
        str(source),
        str(message),
        str(fields["__CURSOR"]),
        str(failed_unit),
    )


def print_entries(entries: list[JournalEntry]) -> None:
    """Print entries in order of time, keeping the order of those that have the same time."""
    for entry in sorted(entries, key=lambda entry: entry.time):
        click.echo(format_entry(entry))


def format_entry(entry: JournalEntry) -> str:
    """Format an entry so that its text can neither control the terminal nor pass for another."""
    timestamp = entry.time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    lines = [
        f"{timestamp} {entry.node} {entry.source}: {line.expandtabs()}"
        for line in entry.message.splitlines() or [""]
    ]
    return "\n".join(
        "".join(char if char.isprintable() else "?" for char in line) for line in lines
    )
