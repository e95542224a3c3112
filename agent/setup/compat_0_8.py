"""Guesses which units a setup script enabled under an agent up to 0.8.0, which kept no record."""

import contextlib
import re

from agent.setup.application_files import list_obsolete_files
from agent.setup.state import SetupPaths, read_checksums, read_lines, write_lines
from agent.setup.unit_links import get_linked_unit, list_service_links

MAX_SCRIPT_BYTES = 16 << 20
ENABLING_COMMAND_PATTERN = re.compile(
    r"systemctl.*\s(enable|reenable|add-wants|add-requires)\s"
    r"|\bln\s.*\.(wants|requires)"
    r"|\bfor \w+ in "
)


def list_enabling_commands(paths: SetupPaths) -> list[str]:
    """Return the lines in the files of the last attempt that may have enabled a unit."""
    lines = []
    for path in paths.work_dir.rglob("*"):
        if path.is_symlink() or not path.is_file():
            continue
        with contextlib.suppress(OSError), path.open("rb") as file:
            content = file.read(MAX_SCRIPT_BYTES)
            if b"\0" not in content:
                lines += content.decode(errors="replace").replace("\\\n", " ").splitlines()
    commands = (re.sub(r"(^|\s)#.*", "", line) for line in lines)
    return [command for command in commands if ENABLING_COMMAND_PATTERN.search(command)]


def guess_enabled_links(paths: SetupPaths) -> set[str]:
    """Return the links whose unit the last script named in a command, or no longer ships."""
    commands = "\n".join(list_enabling_commands(paths))
    names = set(re.findall(r"[A-Za-z0-9_.@:\\-]+", commands)) | list_obsolete_files(paths)
    # A command with a wildcard or a variable may have enabled any unit among the script's files.
    if re.search(r"systemctl.*[*$]", commands):
        names |= read_checksums(paths.earlier_checksums).keys()
    links = set()
    for link in list_service_links(paths):
        unit = get_linked_unit(link)
        unit_file = (paths.unit_dir / link).readlink().name  # An instance links to its template.
        if names & {unit, unit.removesuffix(".service"), unit_file}:
            links.add(link)
    return links


def record_links_of_older_agent(paths: SetupPaths) -> None:
    """Complete the record of enabled links if it is missing, or older than the last attempt."""
    if paths.enabled_links.exists():
        recorded_ns = paths.enabled_links.stat().st_mtime_ns
        if not paths.work_dir.exists() or paths.work_dir.stat().st_mtime_ns <= recorded_ns:
            return
    links = [*read_lines(paths.enabled_links), *guess_enabled_links(paths)]
    write_lines(paths.enabled_links, links)
