"""Keeps the credentials of a confined unit readable for its stop, reload and post-start commands.

In any mount namespace, systemd hides /run/credentials from those commands, and no setting can undo
that. So the unit gets its credentials at a second path, which $CREDENTIALS_DIRECTORY then names.
"""

import contextlib
import mmap
import os
import re
from collections.abc import Iterable
from pathlib import Path

from agent.util.files import read_optional_text
from agent.version.install.units import UnitProperties

LATER_COMMAND_PROPERTIES = ("ExecStartPost", "ExecReload", "ExecStop", "ExecStopPost")
PLAIN_KILL_PATTERN = re.compile(
    r"(\S*/)?kill( [-\w${}]+)+|(\S*/)?(ba)?sh -e?c (\S*/)?kill( [-\w${}]+)+"
)
CREDENTIAL_SETTING_PATTERN = re.compile(r"(?m)^\s*(Load|Set|Import)Credential\w*[ \t]*=[ \t]*\S")
SECOND_CREDENTIALS_DIR = "/run/unit-credentials"
SECOND_PATH_SETTINGS = (
    f"BindReadOnlyPaths=-/run/credentials/%n:{SECOND_CREDENTIALS_DIR}",
    f"Environment=CREDENTIALS_DIRECTORY={SECOND_CREDENTIALS_DIR}",
)


def read_unit_text(unit: UnitProperties) -> str:
    """Return a unit's file and drop-ins without comments. systemctl does not show credentials."""
    paths = [unit.get("FragmentPath", ""), *unit.get("DropInPaths", "").split()]
    text = "\n".join(read_optional_text(Path(path)) or "" for path in paths if path)
    return re.sub(r"(?m)^\s*[#;].*", "", text)


def show_later_commands(unit: UnitProperties) -> str:
    """Return a unit's stop, reload and post-start commands, as systemctl shows them."""
    return "\n".join(unit.get(key, "") for key in LATER_COMMAND_PROPERTIES)


def may_need_credentials_later(unit: UnitProperties) -> bool:
    """Return whether a unit has credentials, and a later command that is not a plain `kill`."""
    commands = re.findall(r"argv\[\]=(.*?) ; ignore_errors=", show_later_commands(unit), re.DOTALL)
    if all(map(PLAIN_KILL_PATTERN.fullmatch, commands)):
        return False
    return CREDENTIAL_SETTING_PATTERN.search(read_unit_text(unit)) is not None


def does_file_match(path: str, pattern: re.Pattern[bytes]) -> bool:
    """Return whether a regular file of any size contains a pattern."""
    with contextlib.suppress(OSError, ValueError):  # An empty file cannot be mapped.
        if Path(path).is_file():
            with (
                Path(path).open("rb") as file,
                mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content,
            ):
                return pattern.search(content) is not None
    return False


def has_fixed_credential_path(unit_text: str) -> bool:
    """Return whether the text of a unit names its credentials without the variable."""
    return bool(re.search("/run/credentials|%t/credentials|%d", unit_text.replace("%%", "")))


def compile_fixed_path_pattern(unit_name: str) -> re.Pattern[bytes]:
    """Return the pattern with which any other file names a unit's credentials in that way."""
    stem = re.escape(os.fsencode(re.split(r"@|\.service", unit_name)[0]))
    # Another unit's name or specifier does not count, but a name that a program composes does.
    return re.compile(rb"/run/credentials/(?!%%[nNp])(%s[.@]|[^\w\s])" % stem)


def find_fixed_credential_path(unit: UnitProperties, own_files: Iterable[str]) -> str | None:
    """Return a file that names the unit's credentials without the variable, or None."""
    text = read_unit_text(unit)
    if has_fixed_credential_path(text):
        return "its unit file"
    pattern = compile_fixed_path_pattern(unit["Id"])
    programs = re.findall(r"path=(\S+)", show_later_commands(unit))
    own_programs = [path for path in programs if not path.startswith(("/bin/", "/usr/bin/"))]
    environment_files = re.findall(r"(?m)^\s*EnvironmentFile\s*=\s*-?(/.*\S)", text)
    paths = (*own_programs, *environment_files, *own_files)
    return next((path for path in paths if does_file_match(path, pattern)), None)
