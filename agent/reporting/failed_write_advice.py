"""Find the writes of confined units and cron jobs that have failed on this node, for `check`."""

import contextlib
import json
from pathlib import Path

from agent.disk.directories_conf import read_directories_conf
from agent.disk.failed_writes import (
    FAILED_RENAME_PATTERN,
    FAILED_WRITE_PATTERN,
    explain_failed_writes,
)
from agent.disk.listed_places import CONFINEMENT_DROP_IN, CRON_JOB_IDENTIFIER
from agent.util.paths import Paths
from agent.util.programs import run_program

MAX_FAILED_WRITES = 200
FAILED_WRITES_TIMEOUT_SECONDS = 15


def read_failed_writes(paths: Paths) -> list[tuple[str, str]]:
    """Return the unit and message of the newest failed writes since the version was installed.

    Raises `OSError`, also if there is none, or `ValueError`.
    """
    installed_at = (paths.config_dir / "setup.done").stat().st_mtime
    drop_ins = Path(paths.root, "etc/systemd/system").glob(f"*.d/{CONFINEMENT_DROP_IN}")
    units = {drop_in.parent.stem for drop_in in drop_ins}
    output = run_program(
        "journalctl",
        "--quiet",
        "--reverse",
        "--all",
        f"--since=@{installed_at:.0f}",
        f"--lines={MAX_FAILED_WRITES}",
        f"--grep={FAILED_WRITE_PATTERN.pattern}|{FAILED_RENAME_PATTERN.pattern}",
        "--case-sensitive=no",
        "--output=json",
        "--output-fields=MESSAGE,_SYSTEMD_UNIT,SYSLOG_IDENTIFIER",
        timeout_seconds=FAILED_WRITES_TIMEOUT_SECONDS,
        capture_stdout=True,
        capture_stderr=True,
    )
    writes = []
    for entry in map(json.loads, filter(None, output.split("\n"))):
        message = entry.get("MESSAGE")
        if isinstance(message, list):  # It has colors, or is not valid UTF-8.
            message = bytes(message).decode(errors="replace")
        unit = str(entry.get("_SYSTEMD_UNIT"))
        template = f"{unit.partition('@')[0]}@.service"
        if entry.get("SYSLOG_IDENTIFIER") == CRON_JOB_IDENTIFIER:
            writes.append(("a cron job", str(message)))
        elif unit in units or template in units:
            writes.append((unit if unit in units else template, str(message)))
    return writes


def describe_failed_writes(paths: Paths) -> list[str]:
    """Return advice for each unit that has tried to write to a place that is not listed."""
    with contextlib.suppress(OSError, TypeError, ValueError):
        shared = [str(path) for path in read_directories_conf(paths.root).directories]
        return explain_failed_writes(read_failed_writes(paths), shared)
    return []
