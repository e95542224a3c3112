"""Refuse a request with a message for people and a code for programs and tests."""

import re

REFUSAL_PATTERN = re.compile(r"^Refused \((\w+)\):\n(.*)\.$", re.MULTILINE)


class RefusalError(Exception):
    """A request is wrong, or could lose data. The message says why, and names the next step.

    The code, such as `directories_overlap`, stays the same when the message is reworded. The
    message may be published, so it never quotes the output of a program.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


def format_refusal(refusal: RefusalError) -> str:
    """Return the two lines that a program prints when it refuses a request.

    The message is alone on the last line, which the installer of an earlier version may publish.
    """
    return f"Refused ({refusal.code}):\n{refusal}."


def parse_refusal(output: str) -> RefusalError | None:
    """Return the last refusal in the output of a program, or None if there is none."""
    matches = REFUSAL_PATTERN.findall(output)
    return RefusalError(*matches[-1]) if matches else None
