"""Locate the manual's documents, and extract the code that they show."""

import re
from pathlib import Path

CHECKOUT = Path(__file__).parents[3]
DOCS_DIR = CHECKOUT / "docs"
DOCUMENT_NAMES = [
    "README.md",
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "SECURITY.md",
    *sorted(str(path.relative_to(CHECKOUT)) for path in DOCS_DIR.rglob("*.md")),
]
"""The paths of all Markdown documents, relative to the checkout."""

INLINE_CODE = re.compile(r"`([^`\n]+)`")
FENCED_BLOCK = re.compile(r"^ *```.*?\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
INDENTED_LINE = re.compile(r"^    .*", re.MULTILINE)


def read_document(name):
    """Return the text of a file, given its path relative to the checkout."""
    return (CHECKOUT / name).read_text(encoding="utf-8")


def extract_code(name):
    """Return a document's inline code spans and the lines of its code blocks."""
    text = read_document(name)
    fenced_lines = [line for block in FENCED_BLOCK.findall(text) for line in block.splitlines()]
    return [*INLINE_CODE.findall(text), *fenced_lines, *INDENTED_LINE.findall(text)]
