"""Explain a state or a decision with a message for people and a code for programs."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Optional

DURATION_PATTERN = re.compile(r"\b\d+ ?s(?:ec(?:onds?)?)?\b")


@dataclass(frozen=True, init=False)
class Reason:
    """A message with a code, such as `service_failed`, and fields, such as `unit`.

    Markers and state files hold only the message. A reason that was read from one therefore has no
    code, and two reasons are equal if their messages are. docs/codes.md lists all codes.
    """

    code: str | None = field(compare=False)
    message: str
    cause: Optional["Reason"] = field(compare=False)  # The reason that this message quotes.
    fields: Mapping[str, str] = field(compare=False)

    def __init__(
        self, code: str | None, message: str, cause: "Reason | None" = None, **fields: str | None
    ) -> None:
        """Create a reason. Fields that are None or empty are left out."""
        present = {name: value for name, value in fields.items() if value}
        # A frozen dataclass forbids ordinary assignments, even here.
        vars(self).update(code=code, message=message, cause=cause, fields=present)

    def __str__(self) -> str:
        return self.message

    def with_suffix(self, suffix: str) -> "Reason":
        """Return the same reason with more text at the end of its message."""
        return Reason(self.code, self.message + suffix, self.cause, **self.fields)

    @property
    def key(self) -> str:
        """Return a text that is equal for the same code and fields, or "" if there is no code."""
        if not self.code:
            return ""
        return " ".join([self.code, *(self.fields[name] for name in sorted(self.fields))])

    def describe_code(self) -> dict[str, Any]:
        """Return the code, the fields and the cause, as they appear under `codes` in JSON."""
        description: dict[str, Any] = {"code": self.code, **self.fields}
        if self.cause and self.cause.code:
            description["cause"] = self.cause.describe_code()
        return description


def parse_reason(message: str | None) -> Reason | None:
    """Return a reason without a code for a plain message, or None if there is no message."""
    return Reason(None, message) if message else None


def restore_reason(message: str, description: Mapping[str, Any]) -> Reason:
    """Return the reason with a message and with its entry in the status's `codes`."""
    fields = dict(description)
    code = fields.pop("code", None)
    cause = fields.pop("cause", None)
    return Reason(code, message, restore_reason("", cause) if cause else None, **fields)


def format_reason(reason: Reason | None) -> str:
    """Return the message of a reason, or "" if there is no reason."""
    return str(reason) if reason else ""


def remove_durations(message: str) -> str:
    """Return a message without its durations, so that a countdown does not make it look new."""
    return DURATION_PATTERN.sub("", message)


def collect_reason_fields(entries: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `codes` object for a status page or a history line, given its other entries."""
    return {
        key: value.describe_code()
        for key, value in entries.items()
        if isinstance(value, Reason) and value.code
    }
