"""Check that the sections, links, paths, modules and commands named in the manual exist."""

import pkgutil
import re
from importlib.util import find_spec

import click
import pytest

from deploy.root_command import root_command
from tests.docs.support.documents import (
    CHECKOUT,
    DOCUMENT_NAMES,
    FENCED_BLOCK,
    extract_code,
    is_valid_link,
    read_document,
)

SOURCE_DIRECTORIES = ("agent", "deploy", "systemd", "tests", "docs")
TEXT_SUFFIXES = {
    ".py",
    ".md",
    ".conf",
    ".service",
    ".timer",
    ".pml",
    ".sh",
    ".toml",
    ".html",
    ".txt",
}

SECTION_REFERENCE = re.compile(r"(?:(docs/[\w-]+\.md|RFC [0-9]+),? )?\b[Ss]ection ([0-9]+)")
QUOTED_SECTION = re.compile(r'"([^"\n]+)" in (docs/[\w-]+\.md)')
NUMBERED_HEADING = re.compile(r"^## ([0-9]+)\. ", re.MULTILINE)
LINK = re.compile(r"\]\(([^)\s]+)\)")
REPOSITORY_PATH = re.compile(r"(?<![\w/.-])(?:\.ci|agent|deploy|systemd|tests|docs)/[\w*./-]*")
TEST_FILE = re.compile(r"\btest_\w+\.py")
DOTTED_NAME = re.compile(r"(?<![\w/.-])(?:agent|deploy|tests)(?:\.\w+)+")
COMMAND = re.compile(
    r"(?:^|[\s/])(?:python3? (-m [\w.]+|[\w./-]+\.py)|active-passive)((?: [\w-]+)*)"
)

for_each_document = pytest.mark.parametrize("name", DOCUMENT_NAMES)


def find_section_references(name):
    """Yield the document and the number of each numbered section that a file refers to.

    A reference that names no document means the file itself or, in code, docs/protocol.md.
    """
    default_document = name if name.endswith(".md") else "docs/protocol.md"
    unwrapped_text = re.sub(r"\s*\n\s*[#*]*\s*", " ", read_document(name))
    for document, number in SECTION_REFERENCE.findall(unwrapped_text):
        if not document.startswith("RFC"):
            yield document or default_document, number


def test_referenced_section_numbers_exist():
    sections = {name: NUMBERED_HEADING.findall(read_document(name)) for name in DOCUMENT_NAMES}
    paths = [path for directory in SOURCE_DIRECTORIES for path in (CHECKOUT / directory).rglob("*")]
    names = {str(path.relative_to(CHECKOUT)) for path in paths if path.suffix in TEXT_SUFFIXES}
    references = [
        (name, document, number)
        for name in names.union(DOCUMENT_NAMES)
        for document, number in find_section_references(name)
    ]
    # These files are known to have references, so they show that the search works.
    assert {"agent/rules/cycle.py", "agent/rules/ranking.py"} <= {name for name, *_ in references}
    broken = [
        (name, document, number)
        for name, document, number in references
        if number not in sections.get(document, ())
    ]
    assert broken == []


@pytest.mark.wording
def test_sections_that_messages_quote_exist():
    sources = [*CHECKOUT.glob("agent/**/*.py"), *CHECKOUT.glob("deploy/**/*.py")]
    references = {match for path in sources for match in QUOTED_SECTION.findall(path.read_text())}
    assert ("Take a directory off the disk", "docs/disk.md") in references
    assert [pair for pair in references if f"# {pair[0]}\n" not in read_document(pair[1])] == []


@for_each_document
def test_relative_links_point_to_existing_files_and_headings(name):
    links = [link for link in LINK.findall(read_document(name)) if "://" not in link]
    assert [link for link in links if not is_valid_link(link, CHECKOUT / name)] == []


@for_each_document
def test_documented_repository_paths_exist(name):
    code = " ".join(extract_code(name))
    patterns = [path.rstrip(".") for path in REPOSITORY_PATH.findall(code)]
    patterns += [f"tests/**/{file}" for file in TEST_FILE.findall(code)]
    assert [pattern for pattern in patterns if not any(CHECKOUT.glob(pattern))] == []


@for_each_document
def test_markdown_tables_have_header_and_equal_column_counts(name):
    """GitHub ends a table at an empty line, and shows the remaining rows as plain text."""
    tables = re.findall(r"(?:^\|.*\n)+", FENCED_BLOCK.sub("", read_document(name)), re.MULTILINE)
    assert [table for table in tables if "\n|---" not in table] == []
    for table in tables:
        column_counts = {re.sub(r"`[^`]*`", "", row).count("|") for row in table.splitlines()}
        assert len(column_counts) == 1, table


def is_importable(dotted_name):
    """Return whether a dotted name refers to a module or to something that a module defines."""
    try:
        pkgutil.resolve_name(dotted_name)
    except ImportError, AttributeError:
        return False
    return True


def is_python_program(program):
    """Return whether `-m MODULE` or a script exists. Absolute paths are on a node, and pass."""
    if program == "manage.py":  # This script belongs to the operator's Django project.
        return True
    if not program.startswith("-m "):
        return program.startswith("/") or (CHECKOUT / program).is_file()
    try:
        return find_spec(program.removeprefix("-m ")) is not None
    except ImportError:
        return False


def is_known_subcommand(arguments):
    """Return whether `active-passive` has the subcommand. Its own arguments are not checked."""
    command = root_command
    for argument in arguments:
        is_placeholder = argument in ("VERB", "COMMAND")
        if argument.startswith("-") or is_placeholder or not isinstance(command, click.Group):
            break
        if argument not in command.commands:
            return False
        command = command.commands[argument]
    return True


def is_runnable(program, arguments):
    """Return whether a match of `COMMAND` exists. `program` is "" for `active-passive`."""
    if program in ("", "-m deploy"):
        return is_known_subcommand(arguments.split())
    return is_python_program(program)


@for_each_document
def test_documented_python_names_are_importable(name):
    dotted_names = {dotted for code in extract_code(name) for dotted in DOTTED_NAME.findall(code)}
    assert [dotted for dotted in sorted(dotted_names) if not is_importable(dotted)] == []


@for_each_document
def test_documented_commands_exist(name):
    commands = [command for code in extract_code(name) for command in COMMAND.findall(code)]
    assert [command for command in commands if not is_runnable(*command)] == []


@pytest.mark.parametrize(
    ("line", "exists"),
    [
        ("sudo .venv/bin/python -m deploy lab off node1", True),
        ("python -m deploy lab of node1", False),
        ("python -m deploy statsu", False),
        ("active-passive lab off node1", True),
        ("~/cluster/.venv/bin/active-passive lab of node1", False),
        ("python -m tests.docs.timeline", True),
        ("python -m tests.docs.nobody", False),
        ("python tests/protocol/simulate.py --hours 20", True),
        ("python tests/protocol/nobody.py", False),
    ],
)
def test_command_checker_accepts_real_commands_and_rejects_typos(line, *, exists):
    assert [is_runnable(*command) for command in COMMAND.findall(line)] == [exists]


def test_documented_pip_commands_install_checkout_into_virtualenv():
    """Installing by name would run the code of whoever registers that name in a package index.

    Debian 12 and Ubuntu 24.04 also allow pip to install only into virtual environments (PEP 668).
    """
    lines = [
        code for name in DOCUMENT_NAMES for code in extract_code(name) if "pip install" in code
    ]
    expected = ".venv/bin/python -m pip install -e '.[azure]'"
    on_windows = r".venv\Scripts\python -m pip install '.[azure]'"
    own_libraries = "pip install --target vendor -r requirements.txt"  # These are the operator's.
    assert lines
    other_lines = [line for line in lines if not line.startswith(own_libraries)]
    assert [line for line in other_lines if expected not in line and on_windows not in line] == []


def test_readme_shows_quick_start_commands():
    lines = {line.strip() for line in read_document("README.md").splitlines()}
    assert "sh deploy/try.sh" in lines
    assert "sh tests/run.sh" in lines
