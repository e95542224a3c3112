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


def list_anchors(path):
    """Return a document's explicit anchors, and those that GitHub generates for its headings."""
    text = path.read_text(encoding="utf-8")
    headings = re.findall("^#+ (.+)$", text, re.MULTILINE)
    generated = {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
    return generated.union(re.findall(r'<a id="([\w-]+)">', text))


def is_valid_link(link, document):
    """Return whether a relative link in a document leads to an existing file and anchor."""
    name, _, anchor = link.partition("#")
    path = document.parent / name if name else document
    return path.exists() and (not anchor or anchor in list_anchors(path))
