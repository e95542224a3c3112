"""Change the text of the bundled agent, but not that of the programs that it embeds.

Those programs contain copies of some of the agent's modules.
"""

import re

from tests.agent.support import loader

EMBEDDED_PROGRAMS = ("disk.py", "setup.py")


def find_once(source, pattern):
    """Return the start and the end of the pattern's only match outside the embedded programs."""
    for name in EMBEDDED_PROGRAMS:
        program = loader.EMBEDDED_FILES[name]
        source = source.replace(program, " " * len(program))
    spans = [match.span() for match in re.finditer(pattern, source, re.MULTILINE | re.DOTALL)]
    assert len(spans) == 1, f"the agent contains {pattern!r} {len(spans)} times"
    return spans[0]


def replace_once(source, original, replacement):
    """Return `source` with a text replaced that occurs exactly once."""
    start, end = find_once(source, re.escape(original))
    return source[:start] + replacement + source[end:]


def insert_after_definition(source, name, code):
    """Return `source` with `code` after the top-level function or class `name`.

    `code` can redefine `name`, so a test can change the agent without quoting any function body.
    """
    _, end = find_once(source, rf"^(?:def|class) {name}\b.*?\n\n\n(?=\S)")
    return f"{source[:end]}{code}\n\n\n{source[end:]}"
