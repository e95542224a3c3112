"""Why something is so: a sentence for people, with a code and its parts for programs."""

from collections.abc import Mapping
from typing import Any


class Reason(str):
    """A sentence that also has a code, such as `service_failed`, and parts, such as `unit`.

    It passes for any string. In a file or a larger sentence only its words are left, so the larger
    one has a code of its own, and this one as its `cause`. docs/monitoring.md lists all codes.
    """

    fields: dict[str, Any]

    def __new__(cls, code: str, sentence: str, cause: str = "", **parts: str) -> "Reason":
        """Parts that are empty are left out."""
        reason = super().__new__(cls, sentence)
        facts = {"code": code, **parts, "cause": get_reason_fields(cause)}
        reason.fields = {name: fact for name, fact in facts.items() if fact}
        return reason

    def __add__(self, more: str, /) -> "Reason":
        """The same reason, with more words at its end."""
        longer = Reason("", f"{self}{more}")
        longer.fields = self.fields
        return longer


def get_reason_fields(why: str) -> dict[str, Any]:
    """The code and the parts of a reason, as JSON has them. A mere string has none."""
    return why.fields if isinstance(why, Reason) else {}


def collect_reason_fields(said: Mapping[str, Any]) -> dict[str, Any]:
    """The codes and parts of all reasons in what this node says, by their names there."""
    return {name: why.fields for name, why in said.items() if isinstance(why, Reason)}


def get_reason_code(why: str) -> str:
    """The code of a reason, or ""."""
    return str(get_reason_fields(why).get("code", ""))
