"""Explains the mistakes that pasted text and Windows paths cause in a settings file."""

import re
import tomllib
import unicodedata
from pathlib import Path

from deploy import CommandError

BACKSLASH_IN_STRING_PATTERN = re.compile(r'"[^"]*\\')
UNUSUAL_CHARACTER_PATTERN = re.compile(r"[^\t -_a-~]")  # This includes the backtick.
URL_PATH_PATTERN = re.compile(r"(?<=://)[^\s\"']+")
ESCAPES = {"\b": r"\b", "\t": r"\t", "\n": r"\n", "\f": r"\f", "\r": r"\r"}
BACKSLASH_ADVICE = (
    "Between double quotes, a backslash begins an escape sequence. Write a path with / instead, or"
    " put the value in single quotes."
)


def describe_syntax_error(path: Path, text: str, error: Exception) -> str:
    """Return the message for a TOML error, with the faulty line and its likely cause."""
    if not isinstance(error, tomllib.TOMLDecodeError):
        return f"{path} is not valid TOML: {error}."
    problem = error.msg
    if error.pos < len(error.doc):
        number, column = error.lineno, error.colno
        line = text.split("\n")[number - 1]
    else:
        *earlier_lines, line = text.rstrip("\n").split("\n")
        number, column = len(earlier_lines) + 1, len(line) + 1
        problem += " at the end of the file"
    # A webhook's URL is a secret, and the message may end up in a pipeline's log.
    shown_line = URL_PATH_PATTERN.sub("...", line).expandtabs(1)
    message = f"{path}, line {number} is not valid TOML: {problem}.\n    {shown_line}"
    return f"{message}\n{explain_syntax_error(line, column)}".rstrip()


def explain_syntax_error(line: str, column: int) -> str:
    """Return why the parser has stopped at a column of a line, counted from 1, or "" if unknown."""
    rest = line[column - 1 :]
    if rest.startswith(("True", "False", "TRUE", "FALSE")):
        return "Write true and false in lower case."
    unusual = UNUSUAL_CHARACTER_PATTERN.match(rest)
    if not unusual and BACKSLASH_IN_STRING_PATTERN.search(line[:column]):
        return BACKSLASH_ADVICE
    if not unusual and not rest:  # A curly quote does not close a string.
        unusual = re.search("[\u2018-\u201f]", line)
    if not unusual:
        return ""
    character = unusual[0]
    name = unicodedata.name(character, "control character").lower()
    return (
        f"The line has the unusual character U+{ord(character):04X} ({name}). Delete it, or type a"
        " plain quote or space in its place."
    )


def validate_no_escapes(path: Path, value: object) -> None:
    """Raise `CommandError` if TOML has read a backslash in a Windows path as a valid escape.

    `value` is a path, or a list or table of paths.
    """
    if isinstance(value, dict):
        validate_no_escapes(path, list(value.values()))
    elif isinstance(value, list):
        for item in value:
            validate_no_escapes(path, item)
    elif isinstance(value, str) and not ESCAPES.keys().isdisjoint(value):
        written = "".join(ESCAPES.get(character, character) for character in value)
        raise CommandError(f'{path} has the invalid path "{written}". {BACKSLASH_ADVICE}')
