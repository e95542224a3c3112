"""Packs a module, and the project's modules that it imports, into one runnable text.

The command packs `loader.py` and the programs that it sends over SSH. The agent packs the node's
other programs from the modules in `loader.py`. Each of them is complete, so it still runs when
`loader.py` is broken or has been replaced by that of another release.
"""

import contextlib
import hashlib
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from agent.update.embedded_files import (
    AGENT_FILES,
    NODE_PROGRAMS,
    PACKED_SOURCES,
    SYSTEMD_FILES,
    has_source,
    read_source,
)

EMBEDDED_FILES_MODULE = "agent/update/embedded_files.py"
IMPORTER_MODULE = "agent/update/importer.py"
# A syntax tree of each module would cost the agent too much time and memory.
IMPORT_PATTERN = re.compile(
    r"\n *(?:from ((?:agent|deploy)\b[\w.]*) import (\([^)]*\)|.*)"
    r"|import ((?:agent|deploy)\b[\w.]*))"
)
TRIPLE_QUOTE = "'" * 3


def pack_program(entry_module: str, checkout: Path | None = None) -> str:
    """Return a text that behaves like the entry module, but needs no other file of the project.

    `entry_module` is a path in the checkout, such as "agent/disk/disk.py". The text can be run,
    imported or passed to `exec`. The entry module then runs in the text's own globals. The same
    sources always give the same text.
    """
    files = {IMPORTER_MODULE: read_source(IMPORTER_MODULE, checkout)}
    files |= collect_modules([entry_module], checkout)
    if EMBEDDED_FILES_MODULE in files:
        files |= collect_modules(NODE_PROGRAMS.values(), checkout)
        files |= {path: read_source(path, checkout) for path in AGENT_FILES + SYSTEMD_FILES}
    entries = "".join(f"{path!r}: {quote_text(files[path])},\n" for path in sorted(files))
    return (
        "#!/usr/bin/env python3\n"
        f"# This is {entry_module}, packed with the files that it needs.\n"
        f"PACKED_FILES = {{\n{entries}}}\n"
        "IMPORTER = {}\n"
        f"exec(compile(PACKED_FILES[{IMPORTER_MODULE!r}], {IMPORTER_MODULE!r}, 'exec'), IMPORTER)\n"
        f"IMPORTER['run_packed_program'](PACKED_FILES, {entry_module!r}, globals())\n"
    )


def collect_modules(entry_modules: Iterable[str], checkout: Path | None) -> dict[str, str]:
    """Return modules by path, with their packages and all that they import from the project."""
    files: dict[str, str] = {}
    known_stems: set[str] = set()
    pending = list(entry_modules)
    while pending:
        path = pending.pop()
        # That module refuses to run with a node's Python.
        files[path] = "" if path == "deploy/__init__.py" else read_source(path, checkout)
        for name in (path.rpartition("/")[0], *list_imported_names(files[path])):
            stem = name.replace(".", "/")
            while stem and stem not in known_stems:
                known_stems.add(stem)
                candidates = (f"{stem}.py", f"{stem}/__init__.py")
                pending += [each for each in candidates if has_source(each, checkout)]
                stem = stem.rpartition("/")[0]
    return files


def list_imported_names(source: str) -> Iterator[str]:
    """Yield the dotted names that a module imports from the project. Not all are modules."""
    for package, names, module in IMPORT_PATTERN.findall(f"\n{source}"):
        yield module or package
        yield from (f"{package}.{name}" for name in re.findall(r"\b[a-z]\w*", names))


def identify_running_build(program: Path) -> str:
    """Return the build ID of the file that this process runs, or "" if it has been replaced.

    A rollback can restore the previous file while Python is still loading the failed one.
    """
    with contextlib.suppress(OSError):
        content = program.read_bytes()
        position = 0
        for text in filter(can_stand_unchanged, PACKED_SOURCES.values()):
            if (position := content.find(text.encode(), position)) < 0:
                return ""
        return hashlib.sha256(content).hexdigest()[:12]
    return ""


def can_stand_unchanged(text: str) -> bool:
    """Return whether a raw string literal can hold a text."""
    return TRIPLE_QUOTE not in text and text.endswith("\n")


def quote_text(text: str) -> str:
    """Return a string literal that shows the text unchanged, if there is one."""
    if not can_stand_unchanged(text):
        return ascii(text)
    return f"r{TRIPLE_QUOTE}{text}{TRIPLE_QUOTE}"
