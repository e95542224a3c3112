"""Follow the refusals about unlisted data."""

import re
import shlex

LIST_PATTERN = r"(?m)^ +((?:local_)?directories) = (\[.*\])$"


def set_service_key(file, key, value):
    """Set a key of `[service]` to a TOML value. None deletes the key."""
    text = re.sub(rf"(?m)^{key} = \[[^]]*\].*\n", "", file.read_text())
    if value is not None:
        text, count = re.subn(r"(?m)^\[service\].*\n", rf"\g<0>{key} = {value}\n", text)
        assert count == 1, text
    file.write_text(text)


def paste_service_lines(output, file):
    """Put the printed lists into the `[service]` table of a file, and return them by key."""
    lines = dict(re.findall(LIST_PATTERN, output))
    assert lines, output
    for key, value in lines.items():
        set_service_key(file, key, value)
    return lines


def read_printed_commands(output):
    """Return the arguments of each `active-passive` command that has a line of its own."""
    lines = re.findall(r"(?m)^ +active-passive (.*)$", output)
    return [shlex.split(line, comments=True) for line in lines]
