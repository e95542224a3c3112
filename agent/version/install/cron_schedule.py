"""The grammar of a schedule in a crontab, as Debian's cron reads it.

One schedule that cron rejects makes it skip the whole file. cron also ignores the rest of a field
after a character that it does not know, so it would run `1#2` on every Monday. Both are mistakes.
"""

import re
from typing import NamedTuple

NICKNAME_PATTERN = re.compile(r"@(hourly|daily|midnight|weekly|monthly|yearly|annually)")
ITEM_PATTERN = re.compile(r"(?:\*|(\w+)-(\w+))(?:/0*[1-9]\d{0,8})?|(\w+)", re.ASCII)
"""Matches `*` or `A-B`, each with an optional step, or a single `A`."""


class Field(NamedTuple):
    """One of the five fields of a schedule."""

    label: str
    low: int
    high: int
    names: str = ""

    def has_value(self, text: str) -> bool:
        """Return whether a text is one of the field's numbers or names."""
        if text.isdigit():
            return self.low <= float(text) <= self.high
        return text.lower() in self.names.split()

    def accepts(self, text: str) -> bool:
        """Return whether a text is a valid list of values and ranges."""
        return all(
            item is not None and all(map(self.has_value, filter(None, item.groups())))
            for item in map(ITEM_PATTERN.fullmatch, text.split(","))
        )

    def describe_syntax(self) -> str:
        """Return what the field may contain."""
        names = f", a name of three letters such as {self.names[:3]}" if self.names else ""
        span = f"{self.low}-{self.high}"
        return (
            f"a number from {self.low} to {self.high}{names}, `*`, a range such as `{span}`, a"
            f" range with a step such as `{span}/2`, or several of these with commas"
        )


FIELDS = (
    Field("minute", 0, 59),
    Field("hour", 0, 23),
    Field("day of the month", 1, 31),
    Field("month", 1, 12, "jan feb mar apr may jun jul aug sep oct nov dec"),
    Field("day of the week", 0, 7, "mon tue wed thu fri sat sun"),
)


def find_schedule_mistake(schedule: str, location: str) -> str | None:
    """Return what is wrong with the schedule at `location` and how to correct it, or None."""
    if schedule.startswith("@"):
        if NICKNAME_PATTERN.fullmatch(schedule):
            return None
        return (
            f"cron does not know {schedule} in {location}; write @daily, or a time such as"
            " `30 2 * * *`"
        )
    texts = re.split(r"[ \t]+", schedule)
    if texts != schedule.split() or len(texts) != len(FIELDS):
        return (
            f"cron cannot read the time {schedule!a} in {location}; separate its five fields with"
            " ordinary spaces"
        )
    for syntax, text in zip(FIELDS, texts, strict=True):
        if not syntax.accepts(text):
            return (
                f"cron does not understand the {syntax.label} {text!a} in {location}; write"
                f" {syntax.describe_syntax()}"
            )
    return None
