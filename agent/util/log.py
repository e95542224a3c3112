"""Write to the agent's log file and to the systemd journal."""

import json
import logging
import os
import sys
from typing import TextIO

from agent.util.files import open_regular_file, read_optional_text, try_write_atomic
from agent.util.json_codec import read_json
from agent.util.paths import Paths
from agent.util.reason import remove_durations


def log_to_journal(message: str, *, warning: bool = False) -> None:
    """Print a message, with a priority prefix if the output goes to the systemd journal."""
    prefix = ""
    if "JOURNAL_STREAM" in os.environ:
        prefix = "<4>" if warning else "<5>"  # These mean warning and notice; see sd-daemon(3).
    print(f"{prefix}{message}", flush=True)


def log_role(
    paths: Paths, role: str, reason: str, *, warning: bool = False, force: bool = False
) -> None:
    """Log the node's role and its reason to the journal if either changed, or if `force` is set.

    A change of role is always logged as a warning.
    """
    last_role = read_json(paths.last_logged_role) or "passive"
    line = f"{role}: {reason}"
    if role != last_role:
        logging.warning("Role changed from %s to %s", last_role, role)
        try_write_atomic(paths.last_logged_role, json.dumps(role))
    stable_text = remove_durations(line)
    if force or role != last_role or stable_text != read_optional_text(paths.last_journal_line):
        log_to_journal(line, warning=warning or role != last_role)
        try_write_atomic(paths.last_journal_line, stable_text)


def configure_logging(paths: Paths) -> None:
    """Send log messages to the log file, or to standard error if the file cannot be opened."""
    logging.raiseExceptions = False  # On a full disk, messages are dropped silently.
    try:
        paths.logfile.parent.mkdir(parents=True, exist_ok=True)
        descriptor = open_regular_file(paths.logfile, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        stream: TextIO = os.fdopen(descriptor, "a", encoding="utf-8")
    except OSError as error:
        stream = sys.stderr
        print(f"Could not open the log file {paths.logfile}: {error}", file=stream)
    handler = logging.StreamHandler(stream)
    handler.setFormatter(logging.Formatter("%(asctime)s - %(levelname)s - %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler], force=True)
    logging.getLogger("urllib3").setLevel(logging.ERROR)
