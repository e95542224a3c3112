"""Tell Git how to treat the files of a new project, in .gitignore and .gitattributes."""

import os
from collections.abc import Iterable
from pathlib import Path

from deploy.util.litter import is_litter

GITIGNORE_NAME = ".gitignore"
GITATTRIBUTES_NAME = ".gitattributes"
ATTRIBUTES_COMMENT = "# With other line endings, a Windows clone would publish another version."


def has_foreign_git_files(directory: Path) -> bool:
    """Return whether a rule for a whole directory could change how Git treats existing files."""
    if os.path.lexists(directory / GITATTRIBUTES_NAME):
        return True
    is_in_repository = any(
        os.path.lexists(parent / ".git") for parent in (directory, *directory.parents)
    )
    return is_in_repository and any(
        path.name != ".git" and not is_litter(path) for path in directory.iterdir()
    )


def keep_line_endings(directory: Path, patterns: Iterable[str]) -> None:
    """Make Git check out the files that match the patterns with the same bytes on every system."""
    lines = [f"{pattern} -text" for pattern in patterns]
    append_lines(directory / GITATTRIBUTES_NAME, [ATTRIBUTES_COMMENT, *lines])


def ignore_in_git(directory: Path, names: Iterable[str]) -> None:
    """Keep the named files of a directory out of Git."""
    append_lines(directory / GITIGNORE_NAME, [f"/{name}" for name in names])


def append_lines(path: Path, lines: Iterable[str]) -> None:
    """Append lines to a file, which is created if there are any."""
    content = "".join(f"{line}\n" for line in lines).encode()
    if not content:
        return
    has_open_line = path.exists() and path.read_bytes()[-1:] not in (b"", b"\n")
    with path.open("ab") as file:
        file.write(b"\n" + content if has_open_line else content)
