"""The agent's modules as the one file that nodes run, as SQLite's many files are its `sqlite3.c`.

They stand where `agent/loader.py` imports them, each behind those that it imports itself. So a
module takes names from others at its top and as they are, `from agent.util.http_client import fetch`, and
none defines a name that another one has.
"""

import ast
import functools
import runpy
from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter
from pathlib import Path

AGENT_ENTRY_MODULE = "agent/loader.py"
DISK_ENTRY_MODULE = "agent/disk/disk.py"  # a program of its own, which the agent brings as a text
EMBEDDED_FILES_MODULE = "agent/update/embedded_files.py"
MODULE_SEPARATOR = "# " + "-" * 48

parse_source = functools.cache(ast.parse)


def bundle_modules(checkout: Path, entry_module: str = AGENT_ENTRY_MODULE) -> str:
    """The one file; the same modules give the same text."""
    texts: dict[str, str] = {}
    collect_modules(entry_module, checkout, texts)
    head = texts[entry_module].partition("\nfrom agent")[0]
    names = {
        name
        for text in texts.values()
        for name in list_imports(text)
        if not resolve_module_path(name[0])
    }
    imports = "\n".join(format_imports(names - {*list_imports(head)}))
    code = {file: extract_module_body(text) for file, text in texts.items()}
    if EMBEDDED_FILES_MODULE in texts:
        code[EMBEDDED_FILES_MODULE] = render_embedded_files(checkout)
    parts = (f"{MODULE_SEPARATOR} {file}\n{code[file]}" for file in texts)
    return "\n\n\n".join([f"{head}\n{imports}", *parts]) + "\n"


def render_embedded_files(checkout: Path) -> str:
    """The texts themselves, in place of where they are read."""
    parts = runpy.run_path(str(checkout / EMBEDDED_FILES_MODULE))["EMBEDDED_FILES"]
    parts["disk.py"] = bundle_modules(checkout, DISK_ENTRY_MODULE)
    texts = (f"    {name!r}: r'''{text}'''," for name, text in parts.items())
    return "\n".join(["# The texts of a node's other files.\n\n\nEMBEDDED_FILES = {", *texts, "}"])


def collect_modules(file: str, checkout: Path, texts: dict[str, str]) -> None:
    """Read a module of the agent, and before it those that it imports."""
    if file not in texts:
        text = (checkout / file).read_text(encoding="utf-8")
        for other in sorted(
            {resolve_module_path(module) for module, _ in list_imports(text)} - {""}
        ):
            collect_modules(other, checkout, texts)
        texts[file] = text


def list_imports(text: str) -> Iterator[tuple[str, str]]:
    """What a module imports at its top: from where, "" for a whole module, and what."""
    for node in parse_source(text).body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            yield from ((getattr(node, "module", ""), ast.unparse(each)) for each in node.names)


def resolve_module_path(module: str) -> str:
    """Where a module of the agent is, "" for one of somebody else's."""
    package, _, name = module.partition(".")
    return f"agent/{name.replace('.', '/') or '__init__'}.py" if package == "agent" else ""


def format_imports(names: set[tuple[str, str]]) -> Iterator[str]:
    """The same imports, each module once."""
    for module, pairs in groupby(sorted(names), itemgetter(0)):
        parts = [name for _, name in pairs]
        if module:
            yield f"from {module} import {', '.join(parts)}"
        else:
            yield from (f"import {name}" for name in parts)


def extract_module_body(text: str) -> str:
    """What a module says of itself, as a comment, and all that stands below its imports."""
    tree = parse_source(text)
    about, *_ = (ast.get_docstring(tree) or "").split("\n")
    imports = [node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom)]
    code = text.split("\n")[[*tree.body[:1], *imports][-1].end_lineno :]
    return f"# {about}\n\n\n" + "\n".join(code).strip("\n")
