"""Refuses a version with a `[backup]` table if the node's restic is too old for it."""

import re

from agent.backup.records import TABLE_PATH
from agent.util.programs import run_program
from agent.util.refusal import RefusalError
from agent.version.install.description import NodeService

MIN_RESTIC_VERSION = (0, 14)


def validate_restic(service: NodeService) -> None:
    """Raise `RefusalError` if the service has backups, and restic says that it is too old."""
    if TABLE_PATH not in service.files:
        return
    match = re.match(r"restic (\d+)\.(\d+)", run_program("restic", "version", capture_stdout=True))
    if match and (int(match[1]), int(match[2])) < MIN_RESTIC_VERSION:
        raise RefusalError(
            "restic_too_old",
            f"[backup] needs restic 0.14 or newer, but the node has {match[0]}; download the"
            ' program from restic\'s releases, and add "/usr/local/bin/restic" = "restic" to the'
            " `files` of [service]",
        )
