"""The text of loader.py as nodes get it, and ways to change that text."""

import re
from pathlib import Path

from agent.update.packing import pack_program
from tests.support.agent_modules import CHECKOUT

SOURCE = pack_program("agent/loader.py")


def find_once(source, pattern):
    """Return the start and the end of the pattern's only match."""
    spans = [match.span() for match in re.finditer(pattern, source, re.MULTILINE | re.DOTALL)]
    assert len(spans) == 1, f"the agent contains {pattern!r} {len(spans)} times"
    return spans[0]


def replace_once(source, original, replacement):
    """Return `source` with a text replaced that occurs exactly once."""
    start, end = find_once(source, re.escape(original))
    return source[:start] + replacement + source[end:]


def insert_after_definition(source, name, code, module=None):
    """Return `source` with `code` after the top-level function or class `name`, in its module.

    `code` can redefine `name`, so a test can change the agent without quoting any function body.
    It can use `os`, `sys` and `time`, and must import what else that module lacks. If several
    modules define `name`, pass one as `module`.
    """
    start = ""
    if module:
        path = Path(module.__file__).relative_to(CHECKOUT).as_posix()
        start = rf"^'{path}': (?:(?!^''',$).)*?"
    _, end = find_once(source, rf"{start}^(?:def|class) {name}\b.*?(?:\n\n\n(?=\S)|\n(?=''',$))")
    return f"{source[:end]}import os, sys, time\n{code}\n\n\n{source[end:]}"
