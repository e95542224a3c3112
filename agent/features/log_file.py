"""Warns if the agent cannot write its log file, and therefore logs to the journal."""

import os
from collections.abc import Iterator
from pathlib import Path

from agent.features.periodic_check import PeriodicCheck
from agent.util.files import open_regular_file
from agent.util.node_warning import NodeWarning


def find_log_file_problem(path: Path) -> str | None:
    """Return why the agent could not append to this file or create it, or None if it could."""
    try:
        os.close(open_regular_file(path, os.O_WRONLY | os.O_APPEND))
    except FileNotFoundError:
        # logrotate may just have moved the file away.
        directory = next(parent for parent in path.parents if parent.exists())
        return None if os.access(directory, os.W_OK) else f"{directory} is read-only"
    except OSError as error:
        return error.strerror or "it is not a regular file"
    return None


class LogFileFeature(PeriodicCheck):
    """Tests whether the log file can be written."""

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning if the log file cannot be opened."""
        path = self.paths.logfile
        if problem := find_log_file_problem(path):
            yield NodeWarning(
                "log_unwritable",
                f"the agent cannot write its log file {path} ({problem})",
                "remove what is in the way, or make the directory writable. Until then,"
                " `journalctl -u loader.service` shows the log",
            )
