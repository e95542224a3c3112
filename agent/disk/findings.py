"""Pass the results of the shared disk's validation from disk.py to the agent, as a JSON file."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from agent.util.string_enum import StringEnum

DISK_FINDINGS_NAME = "disk_findings.json"  # This file is in /run/bootstrap.
DISK_TAKEN_FLAG_NAME = "disk_taken"  # Another node reserved the disk before this one had left it.
MAX_FINDINGS_BYTES = 1 << 20


class PromotionFailure(StringEnum):
    """Whether a promotion of this node would fail because of a finding."""

    CERTAIN = "certain"
    LIKELY = "likely"
    NONE = "none"


class DiskFinding(NamedTuple):
    """A problem with the shared disk or with one of its directories on this node."""

    code: str
    message: str
    remedy: str
    failure: PromotionFailure

    def __str__(self) -> str:
        return f"{self.message}. {self.remedy}"


def format_disk_findings(findings: Iterable[DiskFinding]) -> str:
    """Return the text of the file that `read_disk_findings` reads."""
    records = [
        {"code": code, "message": message, "remedy": remedy, "failure": failure}
        for code, message, remedy, failure in findings
    ]
    return json.dumps(records) + "\n"


def parse_disk_findings(text: str | bytes) -> tuple[DiskFinding, ...]:
    """Parse a JSON list of problems with the shared disk. Raise `ValueError` if it is malformed."""
    try:
        return tuple(
            DiskFinding(
                code=str(record["code"]),
                message=str(record["message"]),
                remedy=str(record["remedy"]),
                failure=PromotionFailure(record["failure"]),
            )
            for record in json.loads(text)
        )
    except (LookupError, TypeError, RecursionError) as error:
        raise ValueError("the text is not a list of findings") from error


def read_disk_findings(path: Path) -> tuple[DiskFinding, ...]:
    """Return the findings that disk.py has saved, or none if the file is missing or damaged."""
    try:
        with path.open("rb") as file:
            return parse_disk_findings(file.read(MAX_FINDINGS_BYTES))
    except (OSError, ValueError):
        return ()
