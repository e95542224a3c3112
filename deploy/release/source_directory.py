"""Lists what a source in `files` ships, without reading any content."""

import os
import posixpath
import stat
import unicodedata
from pathlib import Path
from typing import NamedTuple

from agent.version.install.own_files import list_parent_directories
from deploy import CommandError
from deploy.util.litter import is_litter

SKIPPED_NAMES = (".git", "__pycache__")


class LocalFile(NamedTuple):
    """A file on this computer that the nodes get, or a link that stays a link."""

    path: str
    size_bytes: int = 0
    mode: int = 0
    link_target: str | None = None  # This is relative to the link's own directory.


def inspect_file(path: str) -> LocalFile:
    """Return a file, or the file that a link leads to. Raises `CommandError` or `OSError`."""
    status = os.stat(path)  # noqa: PTH116 - pathlib would double the time for a large build.
    if not stat.S_ISREG(status.st_mode):
        raise CommandError(f"{path} is not a regular file. Replace it with a copy.")
    return LocalFile(path, status.st_size, status.st_mode)


def walk_directory(directory: Path, max_entries: int) -> dict[str, os.DirEntry[str]]:
    """Return all but the subdirectories by relative name, or the first `max_entries` of them."""
    entries = {}
    pending = [("", str(directory))]
    while pending:
        prefix, parent = pending.pop()
        with os.scandir(parent) as children:
            for child in children:
                if child.name in SKIPPED_NAMES or is_litter(child):
                    continue
                if child.is_dir(follow_symlinks=False):
                    pending.append((f"{prefix}{child.name}/", child.path))
                else:
                    entries[prefix + child.name] = child
                if len(entries) == max_entries:
                    return entries
    return entries


def find_inner_target(link: str, directory: Path) -> str | None:
    """Return the name in a resolved directory at which a link ends, or None if that is outside."""
    target = Path(link).resolve() if Path(link).exists() else None
    if target is None or not target.is_relative_to(directory):
        return None
    return target.relative_to(directory).as_posix()


def is_valid_name(name: str) -> bool:
    """Return whether a name has only printable characters and spaces, such as a no-break space."""
    if name.isprintable():  # This accepts no space except U+0020, but is much faster.
        return True
    return all(char.isprintable() or unicodedata.category(char) == "Zs" for char in name)


def scan_directory(directory: Path, max_entries: int, *, keeps_links: bool) -> dict[str, LocalFile]:
    """Return the files and links that a directory ships, sorted by their relative names.

    With `keeps_links`, a link to something that is shipped too stays a link. Any other link counts
    as the file that it leads to. The scan ends after `max_entries`. Raises `CommandError` or
    `OSError`.
    """
    entries = walk_directory(directory, max_entries)
    is_complete = len(entries) < max_entries
    shipped_names = {".", *entries, *list_parent_directories(entries)}
    resolved_directory = directory.resolve()
    files = {}
    for name, entry in sorted(entries.items()):
        if not is_valid_name(name):
            raise CommandError(f"the name {name!a} in {directory} is not valid text. Rename it.")
        if entry.is_symlink() and not is_complete:
            files[name] = LocalFile(entry.path)  # The scan may have ended before its target.
            continue
        target = None
        if keeps_links and entry.is_symlink():
            target = find_inner_target(entry.path, resolved_directory)
        if target in shipped_names:
            relative_target = posixpath.relpath(f"/{target}", posixpath.dirname(f"/{name}"))
            files[name] = LocalFile(entry.path, link_target=relative_target)
        elif entry.is_symlink() and not entry.is_file():
            problem = "cannot be installed" if Path(entry).exists() else "has no target here"
            raise CommandError(
                f"the link {entry.path} to {Path(entry).readlink()} {problem}. Outside"
                f" /etc, use a relative link to a directory in {directory}, and add a file named"
                " .keep to that directory if it is empty. For any other target, such as a file in a"
                " shared directory, leave the link out, and create it in a setup script."
            )
        else:
            files[name] = inspect_file(entry.path)
    return files
