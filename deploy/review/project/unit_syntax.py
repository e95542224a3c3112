"""Reads settings and commands from the text of a unit or a drop-in."""

import re

from deploy.release.service_files import convert_to_unix_text

COMMENT_PATTERN = re.compile(r"(?m)^[ \t]*[#;].*\n?")
SEPARATOR_PATTERN = re.compile(r"&&|\|\||;")


def join_unit_lines(unit: bytes) -> str:
    """Return the text without comments, and with each setting on one line."""
    text = convert_to_unix_text(unit, "/etc/").decode(errors="replace")
    # systemd ignores a comment even between the parts of a continued line.
    return COMMENT_PATTERN.sub("", text).replace("\\\n", " ")


def list_setting_values(unit: bytes, name_pattern: str) -> list[str]:
    """Return the value of each setting whose name matches a regular expression."""
    return re.findall(rf"(?m)^[ \t]*(?:{name_pattern})[ \t]*=[ \t]*(.*)", join_unit_lines(unit))


def list_commands(unit: bytes, name_pattern: str) -> list[str]:
    """Return the command lines of settings such as `ExecStart=`, without systemd's prefixes."""
    return [value.lstrip("-@:+!|") for value in list_setting_values(unit, name_pattern)]


def split_commands(command_line: str) -> list[list[str]]:
    """Return the words of each command in a line, which may have a shell script, without quotes."""
    commands = SEPARATOR_PATTERN.split(command_line)
    return [re.findall(r"""[^\s"']+""", command) for command in commands]
