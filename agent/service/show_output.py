"""Parse the output of `systemctl show`, which contains text from the operator's unit files."""

import math
import re

SHOW_ENTRY_PATTERN = re.compile(
    r"""
      (?P<command_key>Exec\w+)=
      (?P<command>\{\ path=.*?\ ;\ pid=\d+\ ;\ code=\S+\ ;\ status=\S+\ \})$
    | (?P<key>\w+)=(?P<value>[^\n]*)
    | (?P<other>[^\n]*)
    """,
    re.VERBOSE | re.DOTALL | re.MULTILINE,
)
"""Matches one entry, without its final line break.

An entry is normally one line. But systemctl prints the arguments of a command such as `ExecStart=`
unescaped, so a command extends to the fields that systemctl appends after the arguments.
"""

SECONDS_PER_TIME_UNIT = {
    "us": 1e-6,
    "ms": 1e-3,
    "s": 1,
    "min": 60,
    "h": 3600,
    "d": 86_400,
    "w": 604_800,
    "month": 2_629_800,
    "y": 31_557_600,
}


def parse_systemd_timespan(text: str) -> float:
    """Convert a time span that systemctl prints, such as "1min 30s", to seconds, or else to 0."""
    if text == "infinity":
        return math.inf
    parts = re.findall(r"(\d+(?:\.\d+)?)([a-z]+)", text)
    return sum(float(number) * SECONDS_PER_TIME_UNIT.get(unit, 0) for number, unit in parts)


def parse_show_output(output: str) -> list[dict[str, str]]:
    """Return the properties of each unit in the output of `systemctl show`.

    A property that occurs several times, such as `ExecStart`, has its values joined by line breaks.
    Lines that are not properties are ignored.
    """
    blocks: list[dict[str, str]] = [{}]
    position = 0
    while position < len(output) and (entry := SHOW_ENTRY_PATTERN.match(output, position)):
        position = entry.end() + 1
        # A command such as `ExecStart=` may span several lines, so it has its own groups.
        key = entry["command_key"] or entry["key"]
        if key:
            value = entry["command"] or entry["value"]
            properties = blocks[-1]
            properties[key] = f"{properties[key]}\n{value}" if key in properties else value
        elif not entry["other"]:  # An empty line separates two units.
            blocks.append({})
    return [properties for properties in blocks if properties]
