"""Check that the messages quoted in the manual are ones that the agent or the command prints."""

import ast
import re
from functools import cache

import pytest

from tests.docs.support.documents import CHECKOUT, INLINE_CODE, read_document

PLACEHOLDER = re.compile(
    r"\bnode\d(?:(?:,| and) node\d)*|/etc/[\w./-]+|\b[\w-]+\.(?:service|sh)\b"
    r"|\bNAME\b|\b\d+(?:\.\d+)?\b"
)
"""The example values in a quoted message: node names, paths, units, scripts and numbers."""

COMMAND = re.compile(r"(?:sudo|active-passive|systemctl|journalctl|loader\.py|ss) |--|\w+ = ")
MODULES_WITH_OLD_WORDING = ("agent/*/compat_*.py", "deploy/status/compat_0_6.py")
OPERATING_SYSTEM_MESSAGES = {"Address already in use"}
MESSAGE_TABLE = re.compile(r"^\| (?:Message|The log contains) \|.*\n((?:\|.*\n)+)", re.MULTILINE)


@cache
def collect_source_strings():
    """Return the string literals of the agent and the command, except docstrings.

    The modules that hold the wording of older versions are left out.
    """
    strings = []
    for path in [*CHECKOUT.glob("agent/**/*.py"), *CHECKOUT.glob("deploy/**/*.py")]:
        if any(map(path.match, MODULES_WITH_OLD_WORDING)):
            continue
        nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        strings += [
            node.value
            for node in nodes
            if isinstance(node, ast.Constant)
            and isinstance(node.value, str)
            and node not in docstrings
        ]
    return "\n".join(strings)


def find_unknown_fragments(message):
    """Return the parts of a message, between its example values, that the source does not have.

    A colon or ", but" also ends a part, because that is where one message embeds another.
    """
    fragments = re.split(rf"{PLACEHOLDER.pattern}|: |, but ", message)
    stripped = [fragment.strip(" ,:") for fragment in fragments]
    return [fragment for fragment in stripped if fragment not in collect_source_strings()]


def assert_messages_exist(messages):
    assert messages
    assert [part for message in messages for part in find_unknown_fragments(message)] == []


@pytest.mark.wording
def test_messages_quoted_in_runbook_appear_in_source():
    spans = set(INLINE_CODE.findall(read_document("docs/operate.md"))) - OPERATING_SYSTEM_MESSAGES
    assert_messages_exist([span for span in spans if " " in span and not COMMAND.match(span)])


@pytest.mark.wording
@pytest.mark.parametrize("name", ["docs/disk.md", "docs/releases.md", "docs/secrets.md"])
def test_messages_in_troubleshooting_tables_appear_in_source(name):
    rows = "".join(MESSAGE_TABLE.findall(read_document(name))).splitlines()
    assert_messages_exist([span for row in rows for span in INLINE_CODE.findall(row.split("|")[1])])


@pytest.mark.wording
def test_message_checker_ignores_example_values_and_rejects_other_wording():
    assert find_unknown_fragments("node2 has a newer release than node1") == []
    assert find_unknown_fragments("node2 has a later release") == ["has a later release"]
