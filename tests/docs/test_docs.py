"""What the documents name is there: sections, links, paths, tests, modules, commands, words.

A document that names something that has gone misleads whoever needs it at night.
"""

import pkgutil
import re
from importlib.util import find_spec
from pathlib import Path

import click
import pytest

from deploy.cluster.settings import Settings
from deploy.root_command import root_command
from tests.agent.support import loader

CHECKOUT = Path(__file__).parents[2]
FOLDERS = ("agent", "deploy", "systemd", "tests", "docs")
DOCUMENTS = [
    *("README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md"),
    *sorted(str(path.relative_to(CHECKOUT)) for path in (CHECKOUT / "docs").rglob("*.md")),
]
TEXTS = {".py", ".md", ".conf", ".service", ".timer", ".pml", ".sh", ".toml", ".html", ".txt"}

SECTION = re.compile(r"(?:(docs/[\w-]+\.md|RFC [0-9]+),? )?\bsection ([0-9]+)")
HEADING = re.compile(r"^## ([0-9]+)\. ", re.MULTILINE)
LINK = re.compile(r"\]\(([^)\s]+)\)")
CODE = re.compile(r"`([^`\n]+)`")
BLOCK = re.compile(r"^ *```.*?\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
PATH = re.compile(r"(?<![\w/.-])(?:\.ci|agent|deploy|systemd|tests|docs)/[\w*./-]*")
TEST_FILE = re.compile(r"\btest_\w+\.py")
DOTTED = re.compile(r"(?<![\w/.-])(?:agent|deploy|tests)(?:\.\w+)+")
COMMAND = re.compile(
    r"(?:^|[\s/])(?:python3? (-m [\w.]+|[\w./-]+\.py)|active-passive)((?: [\w-]+)*)"
)


def text_of(name):
    return (CHECKOUT / name).read_text(encoding="utf-8")


def code_of(name):
    """What a document shows as code: words between backquotes, and the lines of its blocks."""
    text = text_of(name)
    fenced = [line for block in BLOCK.findall(text) for line in block.splitlines()]
    return [*CODE.findall(text), *fenced, *re.findall("^    .*", text, re.MULTILINE)]


# ---- Sections


def sections_named(name):
    """(document, number) of each section of ours that a file refers to.

    Without a document's name before it, it is one of the same document; in code, of the protocol.
    """
    itself = name if name.endswith(".md") else "docs/protocol.md"
    joined = re.sub(r"\s*\n\s*[#*]*\s*", " ", text_of(name))  # a reference may be wrapped
    for document, number in SECTION.findall(joined):
        if not document.startswith("RFC"):
            yield document or itself, number


def test_every_section_that_is_referred_to_exists():
    sections = {name: HEADING.findall(text_of(name)) for name in DOCUMENTS}
    files = [path for folder in FOLDERS for path in (CHECKOUT / folder).rglob("*")]
    names = [str(path.relative_to(CHECKOUT)) for path in files if path.suffix in TEXTS]
    references = [(n, *one) for n in {*DOCUMENTS, *names} for one in sections_named(n)]
    assert {"agent/config/timing.py", "agent/util/clocks.py"} <= {name for name, *_ in references}
    assert [one for one in references if one[2] not in sections.get(one[1], ())] == []


# ---- Links and paths


def anchors(path):
    """The names that GitHub gives the headings of a document."""
    headings = re.findall("^#+ (.+)$", path.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def leads_somewhere(link, document):
    name, _, anchor = link.partition("#")
    path = document.parent / name if name else document
    return path.exists() and (not anchor or anchor in anchors(path))


@pytest.mark.parametrize("name", DOCUMENTS)
def test_every_link_of_a_document_leads_somewhere(name):
    ours = [link for link in LINK.findall(text_of(name)) if "://" not in link]
    assert [link for link in ours if not leads_somewhere(link, CHECKOUT / name)] == []


@pytest.mark.parametrize("name", DOCUMENTS)
def test_every_path_and_test_file_that_a_document_names_exists(name):
    words = " ".join(code_of(name))
    paths = [path.rstrip(".") for path in PATH.findall(words)]
    wanted = [*paths, *(f"tests/**/{file}" for file in TEST_FILE.findall(words))]
    assert [path for path in wanted if not any(CHECKOUT.glob(path))] == []


@pytest.mark.parametrize("name", DOCUMENTS)
def test_every_table_of_a_document_is_whole(name):
    """GitHub ends a table at an empty line, and shows what comes after it as text."""
    tables = re.findall(r"(?:^\|.*\n)+", text_of(name), re.MULTILINE)
    assert [table for table in tables if "\n|---" not in table] == []
    for table in tables:
        cells = [re.sub(r"`[^`]*`", "", row).count("|") for row in table.splitlines()]
        assert len(set(cells)) == 1, table


# ---- Modules and commands


def is_there(dotted):
    """Whether this is a module of ours, or what one defines."""
    try:
        pkgutil.resolve_name(dotted)
    except (ImportError, AttributeError):
        return False
    return True


def is_program(what):
    """Whether Python can run this: `-m MODULE`, or a file; of a node's own nothing is known."""
    if not what.startswith("-m "):
        return what.startswith("/") or (CHECKOUT / what).is_file()
    try:
        return find_spec(what[3:]) is not None
    except ImportError:
        return False


def is_verb(words):
    """Whether `active-passive` knows these words; what follows a verb is its own affair."""
    command = root_command
    for word in words:
        if word.startswith("-") or word == "VERB" or not isinstance(command, click.Group):
            break
        if word not in command.commands:
            return False
        command = command.commands[word]
    return True


def can_be_run(what, words):
    if what in ("", "-m deploy"):  # the short form and the long one
        return is_verb(words.split())
    return is_program(what)


@pytest.mark.parametrize("name", DOCUMENTS)
def test_every_module_and_function_that_a_document_names_exists(name):
    named = {dotted for words in code_of(name) for dotted in DOTTED.findall(words)}
    assert [dotted for dotted in sorted(named) if not is_there(dotted)] == []


@pytest.mark.parametrize("name", DOCUMENTS)
def test_every_command_of_a_document_can_be_run(name):
    commands = [found for words in code_of(name) for found in COMMAND.findall(words)]
    assert [found for found in commands if not can_be_run(*found)] == []


def test_what_a_document_installs_is_the_checkout_into_its_own_environment():
    """Who registers the project's name in a package index would run code on operators' machines.

    Debian 12 and Ubuntu 24.04 install into environments alone: PEP 668.
    """
    installs = [words for name in DOCUMENTS for words in code_of(name) if "pip install" in words]
    right = ".venv/bin/python -m pip install -e '.[azure]'"
    assert installs
    assert [words for words in installs if right not in words] == []


def test_readmes_two_commands_are_there():
    commands = {"sh deploy/try.sh", "sh tests/run.sh"}
    assert commands <= {line.strip() for line in text_of("README.md").splitlines()}


@pytest.mark.parametrize(
    ("words", "right"),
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
def test_a_command_that_can_not_be_run_is_told_from_one_that_can(words, *, right):
    assert [can_be_run(*found) for found in COMMAND.findall(words)] == [right]


def commands(command):
    yield command
    for each in getattr(command, "commands", {}).values():
        yield from commands(each)


@pytest.mark.parametrize("command", [*commands(root_command)], ids=lambda command: command.name)
def test_help_says_in_whole_words_what_each_command_and_each_option_does(command):
    of_80_columns = click.Context(command, terminal_width=78)  # click leaves two free
    said = command.get_help(of_80_columns)
    assert [line for line in said.splitlines()[1:] if line.endswith("...")] == []
    assert re.findall(r"^  --[a-z-]+(?: [A-Z]+)?$", said, re.MULTILINE) == []
    assert len(said.split("Options:")[0].splitlines()) >= 3


# ---- Settings and figures


def test_what_failover_takes_with_a_service_is_what_plan_says():
    usual = Settings()
    longest = []
    for pause_seconds in (usual.pause_seconds, 0):
        lengths = usual.period_seconds, usual.look_seconds, pause_seconds, usual.stop_seconds
        longest.append(
            f"{loader.compute_max_failover_seconds(loader.derive_timing(*lengths)):.1f} s"
        )
    usually, sooner = longest
    assert f"another node starts it within {usually}." in text_of("README.md")
    assert f"starts your service within {sooner}, not {usually}." in text_of("docs/releases.md")


def test_what_a_node_says_in_the_documents_is_what_the_agent_says():
    table = text_of("docs/operate.md").split("\n## Clients get nothing\n")[1].split("\n## ")[0]
    said = [row.split("|")[1].strip(" `") for row in table.splitlines() if row.startswith("| `")]
    assert said
    assert [words for words in said if words not in loader.SOURCE] == []
