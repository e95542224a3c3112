"""Guesses which units a setup script enabled under an agent up to 0.8.0, which kept no record."""

import contextlib
import re
from pathlib import Path

from agent.version.download.fetch_files import list_obsolete_files
from agent.version.download.parts import is_part
from agent.version.install.enabled_units import (
    list_service_symlinks,
    read_symlink_list,
    write_symlink_list,
)
from agent.version.install.setup_state import SetupPaths, read_checksums

MAX_SCRIPT_BYTES = 16 << 20  # Those agents received no larger file.
ENABLING_COMMAND_PATTERN = re.compile(
    r"systemctl.*\s(enable|reenable|add-wants|add-requires)\s"
    r"|\bln\s.*\.(wants|requires)"
    r"|\bfor \w+ in "
)


def list_enabling_commands(paths: SetupPaths) -> list[str]:
    """Return the lines of the previous setup script and its files that may have enabled a unit.

    Binary files are skipped, continued lines are joined, and shell comments are removed.
    """
    lines = []
    for path in paths.work_dir.rglob("*"):
        if path.is_symlink() or not path.is_file() or is_part(path.name):
            continue
        with contextlib.suppress(OSError), path.open("rb") as file:
            content = file.read(MAX_SCRIPT_BYTES)
            if b"\0" not in content:
                lines += content.decode(errors="replace").replace("\\\n", " ").splitlines()
    commands = (re.sub(r"(^|\s)#.*", "", line) for line in lines)
    return [command for command in commands if ENABLING_COMMAND_PATTERN.search(command)]


def guess_symlinks_of_previous_script(paths: SetupPaths) -> set[Path]:
    """Guess which of the service's `.wants` symlinks the previous setup script has created.

    Agents up to 0.8.0 kept no record, but a new version must disable the units that it drops. A
    symlink counts if its unit is named in a command of that script, such as `systemctl enable`, or
    if the unit's file came with the previous version and is missing from the new one.
    """
    commands = "\n".join(list_enabling_commands(paths))
    candidates = set(re.findall(r"[A-Za-z0-9_.@:\\-]+", commands)) | list_obsolete_files(paths)
    # A command with a wildcard or a variable may have enabled any unit among the script's files.
    if re.search(r"systemctl.*[*$]", commands):
        files_of_earlier_versions = read_checksums(paths.earlier_checksums).keys()
        candidates |= files_of_earlier_versions
    symlinks = set()
    for symlink in list_service_symlinks(paths):
        unit = symlink.name
        unit_file = (paths.unit_dir / symlink).readlink().name  # An instance links to its template.
        if candidates & {unit, unit.removesuffix(".service"), unit_file}:
            symlinks.add(symlink)
    return symlinks


def is_symlink_list_current(paths: SetupPaths) -> bool:
    """Return whether the list of the symlinks that setup scripts have created covers the last run.

    Each run renews the working directory. Agents up to 0.8.0 did not touch the list afterwards.
    """
    if not paths.symlinks_of_scripts.exists():
        return False
    if not paths.work_dir.exists():
        return True
    return paths.symlinks_of_scripts.stat().st_mtime_ns >= paths.work_dir.stat().st_mtime_ns


def record_guessed_symlinks(paths: SetupPaths) -> None:
    """Guess which symlinks the previous setup script has created, and add them to the list."""
    guessed = guess_symlinks_of_previous_script(paths)
    listed = read_symlink_list(paths.symlinks_of_scripts)
    write_symlink_list(paths.symlinks_of_scripts, listed | guessed)
