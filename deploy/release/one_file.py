"""The agent's modules as the one file that nodes run, as SQLite's many files are its `sqlite3.c`.

They stand where `agent/loader.py` imports them, each behind those that it imports itself. So a
module takes names from others at its top and as they are, `from agent.tools.web import fetch`, and
none defines a name that another one has.
"""

import ast
import functools
import runpy
from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter
from pathlib import Path

START = "agent/loader.py"
DISK_PROGRAM = "agent/disk/disk.py"  # a program of its own, which the agent brings as a text
TEXTS = "agent/software/node_texts.py"
RULE = "# " + "-" * 48

parsed = functools.cache(ast.parse)


def one_file(checkout: Path, start: str = START) -> str:
    """The one file; the same modules give the same text."""
    texts: dict[str, str] = {}
    bring(start, checkout, texts)
    head = texts[start].partition("\nfrom agent")[0]
    names = {name for text in texts.values() for name in imported(text) if not file_of(name[0])}
    imports = "\n".join(import_lines(names - {*imported(head)}))
    code = {file: code_of(text) for file, text in texts.items()}
    if TEXTS in texts:
        code[TEXTS] = told_parts(checkout)
    parts = (f"{RULE} {file}\n{code[file]}" for file in texts)
    return "\n\n\n".join([f"{head}\n{imports}", *parts]) + "\n"


def told_parts(checkout: Path) -> str:
    """The texts themselves, in place of where they are read."""
    parts = runpy.run_path(str(checkout / TEXTS))["NODE_TEXTS"]
    parts["disk.py"] = one_file(checkout, DISK_PROGRAM)
    texts = (f"    {name!r}: r'''{text}'''," for name, text in parts.items())
    return "\n".join(["# The texts of a node's other files.\n\n\nNODE_TEXTS = {", *texts, "}"])


def bring(file: str, checkout: Path, texts: dict[str, str]) -> None:
    """Read a module of the agent, and before it those that it imports."""
    if file not in texts:
        text = (checkout / file).read_text(encoding="utf-8")
        for other in sorted({file_of(module) for module, _ in imported(text)} - {""}):
            bring(other, checkout, texts)
        texts[file] = text


def imported(text: str) -> Iterator[tuple[str, str]]:
    """What a module imports at its top: from where, "" for a whole module, and what."""
    for node in parsed(text).body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            yield from ((getattr(node, "module", ""), ast.unparse(each)) for each in node.names)


def file_of(module: str) -> str:
    """Where a module of the agent is, "" for one of somebody else's."""
    package, _, name = module.partition(".")
    return f"agent/{name.replace('.', '/') or '__init__'}.py" if package == "agent" else ""


def import_lines(names: set[tuple[str, str]]) -> Iterator[str]:
    """The same imports, each module once."""
    for module, pairs in groupby(sorted(names), itemgetter(0)):
        parts = [name for _, name in pairs]
        if module:
            yield f"from {module} import {', '.join(parts)}"
        else:
            yield from (f"import {name}" for name in parts)


def code_of(text: str) -> str:
    """What a module says of itself, as a comment, and all that stands below its imports."""
    tree = parsed(text)
    about, *_ = (ast.get_docstring(tree) or "").split("\n")
    imports = [node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom)]
    code = text.split("\n")[[*tree.body[:1], *imports][-1].end_lineno :]
    return f"# {about}\n\n\n" + "\n".join(code).strip("\n")
