"""The log of a run, and its lines in the journal."""

import json
import logging
import os
import re
import sys
from typing import TextIO

from agent.util.files import open_regular_file, read_optional_text, try_write_atomic
from agent.util.json_codec import read_json
from agent.util.paths import Paths


def log_to_journal(sentence: str, *, warning: bool = False) -> None:
    """Write a line to the journal, which reads its level from the prefix (sd-daemon(3))."""
    prefix = ("<4>" if warning else "<5>") if "JOURNAL_STREAM" in os.environ else ""
    print(f"{prefix}{sentence}", flush=True)


def log_role(
    paths: Paths, role: str, reason: str, *, warning: bool = False, force: bool = False
) -> None:
    """Write role and reason to the journal if they are new, or `again`. A new role is a warning."""
    previous, line = read_json(paths.last_logged_role) or "passive", f"{role}: {reason}"
    if role != previous:
        logging.warning("Role changed from %s to %s", previous, role)
        try_write_atomic(paths.last_logged_role, json.dumps(role))
    news = re.sub(r"\d+ s\b", "", line)  # a countdown is no news
    if force or role != previous or news != read_optional_text(paths.last_journal_line):
        log_to_journal(line, warning=warning or role != previous)
        try_write_atomic(paths.last_journal_line, news)


def configure_logging(paths: Paths) -> None:
    """Log to the file, or to standard error if that fails. A full disk only loses lines."""
    logging.raiseExceptions = False
    try:
        paths.logfile.parent.mkdir(parents=True, exist_ok=True)
        descriptor = open_regular_file(paths.logfile, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        stream: TextIO = os.fdopen(descriptor, "a", encoding="utf-8")
    except OSError as error:
        stream = sys.stderr
        print(f"{paths.logfile}: not written: {error}", file=stream)
    handler = logging.StreamHandler(stream)
    handler.setFormatter(logging.Formatter("%(asctime)s - %(levelname)s - %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler], force=True)
    logging.getLogger("urllib3").setLevel(logging.ERROR)
