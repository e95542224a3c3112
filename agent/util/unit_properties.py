"""Parse the output of `systemctl show`, which contains text from the operator's unit files."""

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


def parse_show_output(output: str) -> list[dict[str, str]]:
    """Return the properties of each unit in the output of `systemctl show`.

    The output has a `KEY=VALUE` line for each property, and an empty line between two units. A
    property that occurs several times, such as `ExecStart`, has its values joined by line breaks.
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
