"""Names and joins the parts in which a file travels that is too large for one download.

To the release and the agent, a part is an ordinary file of the version.
"""

import re
import shutil
from collections.abc import Sequence
from pathlib import Path

PART_BYTES = 16 << 20  # agent/scripts/download.py accepts no larger file.
PART_PREFIX_PATTERN = re.compile(r"^@\d+-")  # The name of an operator's file never begins with @.


def format_part_name(name: str, number: int) -> str:
    """Return the name of one part of a file, such as @2-billing.jar."""
    return f"@{number}-{name}"


def is_part(name: str) -> bool:
    """Return whether a file of a version is only a part of a larger file."""
    return PART_PREFIX_PATTERN.match(name) is not None


def get_whole_name(name: str) -> str:
    """Return the name of the file that a part belongs to. Any other name stays as it is."""
    return PART_PREFIX_PATTERN.sub("", name)


def join_parts(name: str, part_names: Sequence[str]) -> None:
    """Replace the parts in the current directory with the whole file, using little extra space."""
    first, *others = map(Path, part_names)
    whole = first.replace(name)  # The first part of a program is executable.
    with whole.open("ab") as output:
        for path in others:
            with path.open("rb") as part:
                shutil.copyfileobj(part, output)
            path.unlink()
