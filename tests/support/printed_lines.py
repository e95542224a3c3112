"""Follow a refusal that prints lines for the settings file."""

import re


def read_printed_lines(output):
    """Return the indented block of a refusal, as a user would copy it."""
    block = re.search(r"(?m)^    \w+ = .*\n(    .*\n)*", output)
    assert block, output
    return block[0]


def list_printed_names(output):
    return set(re.findall(r"(?m)^    (\w+) = ", read_printed_lines(output)))


def paste_printed_lines(output, file):
    """Put the printed lines at the top of a settings file, and return the settings' names."""
    file.write_text(read_printed_lines(output) + (file.read_text() if file.exists() else ""))
    return list_printed_names(output)
