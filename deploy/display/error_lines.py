"""Render the errors from the nodes' journals that `status` shows on a terminal."""

import textwrap
from collections.abc import Sequence
from typing import NamedTuple

from rich.text import Text

from deploy.status.explaining.hints import format_age, format_name_list

MAX_ERROR_ROWS = 8
MAX_ROWS_PER_ERROR = 3
MIN_SHOWN_AGE_SECONDS = 120
ERROR_PREFIX = "| "  # No line of a journal can then pass for a command or a message of ours.


class ErrorLine(NamedTuple):
    """An error in the journal of one or more nodes. The texts have no control characters."""

    nodes: tuple[str, ...]
    unit: str
    message: str
    age_seconds: float


def render_error_lines(errors: Sequence[ErrorLine], width: int, free_rows: int) -> list[Text]:
    """Return an empty line and the first errors, in at most `free_rows`, or else nothing."""
    max_rows = min(free_rows - 1, MAX_ERROR_ROWS)
    rows: list[str] = []
    for error in errors:
        if len(rows) >= max_rows:
            break
        origin = f"{error.unit.removesuffix('.service')} on {format_name_list(error.nodes)}"
        if error.age_seconds >= MIN_SHOWN_AGE_SECONDS:
            origin += f", {format_age(error.age_seconds)} ago"
        rows += textwrap.wrap(
            f"{origin}: {error.message}",
            width,
            initial_indent=ERROR_PREFIX,
            subsequent_indent=f"{ERROR_PREFIX}  ",
            break_on_hyphens=False,
            max_lines=min(MAX_ROWS_PER_ERROR, max_rows - len(rows)),
        )
    return [Text(), *map(Text, rows)] if rows else []
