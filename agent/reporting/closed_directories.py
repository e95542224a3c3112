"""Find the directories that belong to the user of a confined unit, which still cannot write there.

The project may never write to them, so this is only a note of `lab up`, `publish` and `check`.
"""

import json
import os
import re
from collections.abc import Collection
from pathlib import Path, PurePosixPath

from agent.data.listed_places import CONFINEMENT_DROP_IN, is_inside_any, list_places_without_entry
from agent.data.local_disk import LocalDisk
from agent.data.profile import read_installed_description, read_service_profile
from agent.directories.conf import read_directories_conf
from agent.directories.layout import find_path_problem
from agent.directories.login_paths import find_hidden_login_path
from agent.directories.path_rules import PLACEHOLDER_SUFFIXES
from agent.version.install.accounts import read_account_rows
from agent.version.install.renumber import USER

CLOSED_SEARCH_SECONDS = 30
MAX_CLOSED_DIRECTORIES = 5
PARENTS_OF_ALL_PROGRAMS = ("/home", "/media", "/mnt", "/opt", "/var/opt")


def list_confined_units(root: Path) -> set[str]:
    """Return the units that have the confining drop-in. A template stands for its instances."""
    drop_ins = (root / "etc/systemd/system").glob(f"*.d/{CONFINEMENT_DROP_IN}")
    return {drop_in.parent.stem for drop_in in drop_ins}


def find_confined_unit(name: str, confined: set[str]) -> str | None:
    """Return the name under which a unit is confined, or None if it is not."""
    return next((each for each in (name, re.sub(r"@.*\.", "@.", name)) if each in confined), None)


def list_homes(root: Path) -> list[str]:
    """Return the home directory of each account. Raises `OSError`."""
    return [row[5] for row in read_account_rows(root, USER) if len(row) > 5]


def is_free_for_data(root: Path, directory: str) -> bool:
    """Return whether `directories` accepts a directory, and the directory certainly has no code.

    A setup script may have installed code too, so each file counts except those of a new home.
    """
    path = Path(directory)
    disk = LocalDisk(root, (), CLOSED_SEARCH_SECONDS)
    if directory in PARENTS_OF_ALL_PROGRAMS or disk.is_excluded(directory):
        return False
    if find_path_problem(path) or find_hidden_login_path(path):
        return False
    skeleton = {file.name for file in (root / "etc/skel").glob(".*")}
    has_files = False

    def visit(name: str, entry: os.DirEntry[str]) -> bool:
        nonlocal has_files
        is_harmless = entry.name in skeleton or name.endswith(PLACEHOLDER_SUFFIXES)
        has_files |= not is_harmless and not entry.is_dir(follow_symlinks=False)
        return not has_files

    disk.walk(visit, directory)
    return not has_files and not disk.is_overdue


def format_directories_line(root: Path, added: Collection[str]) -> str:
    """Return the installed version's line for `directories`, with more entries.

    Nothing may be listed inside a shared directory, so `local_directories` may change too.
    """
    description = read_installed_description(root)

    def omit_added(key: str) -> list[str]:
        listed = description.get(key, ())
        return [name for name in listed if not is_inside_any(PurePosixPath(name), added)]

    line = f"directories = {json.dumps([*omit_added('directories'), *added])}"
    local = omit_added("local_directories")
    if local != description.get("local_directories", []):
        line += f" and local_directories = {json.dumps(local)}"
    return line


def advise_separate_directory(root: Path, unit: str) -> str:
    """Return how to give a unit a shared directory that has no code."""
    directory = f"/var/lib/{re.split('[@.]', unit)[0]}"
    listed = read_installed_description(root).get("directories", ())
    if not is_inside_any(PurePosixPath(directory), listed) and not is_free_for_data(
        root, directory
    ):
        directory += "-data"
    if is_inside_any(PurePosixPath(directory), listed):
        return f"make the program keep that data in {directory}"
    line = format_directories_line(root, [directory])
    return f"make the program keep that data in {directory}, and set {line} in [service]"


def find_closed_directories(root: Path) -> dict[str, str]:
    """Return the unit for each outermost directory that is closed to it. Raises `OSError`."""
    confined = list_confined_units(root)
    if not confined:
        return {}
    units = read_service_profile(root).units
    user_ids = {
        key: int(row[2]) for row in read_account_rows(root, USER) for key in (row[0], row[2])
    }
    unit_by_user = {
        user_ids[unit["User"]]: name
        for unit in sorted(units, key=lambda unit: unit["Id"], reverse=True)
        if user_ids.get(unit.get("User", ""))  # Root owns almost everything.
        if (name := find_confined_unit(unit["Id"], confined))
    }
    description = read_installed_description(root)
    writable = [
        *list_places_without_entry([unit["Id"] for unit in units], list_homes(root)),
        *description.get("directories", ()),
        *description.get("local_directories", ()),
        *map(str, read_directories_conf(root).directories),
    ]
    found = {}

    def visit(path: str, entry: os.DirEntry[str]) -> bool:
        if not entry.is_dir(follow_symlinks=False):
            return False
        if unit := unit_by_user.get(entry.stat(follow_symlinks=False).st_uid):
            found[path] = unit
        return not unit

    if unit_by_user:
        LocalDisk(root, writable, CLOSED_SEARCH_SECONDS).walk(visit)
    return dict(sorted(found.items())[:MAX_CLOSED_DIRECTORIES])


def describe_closed_directories(root: Path) -> list[str]:
    """Return a note with the lines to set for each closed directory. Raises `OSError`."""
    closed = find_closed_directories(root)
    free = [path for path in closed if is_free_for_data(root, path)]
    notes = []
    for path, unit in closed.items():
        if path in free:
            remedy = f"If it needs to, set {format_directories_line(root, free)} in [service]"
        else:
            remedy = (
                "The directory may hold code, which does not belong on the shared disk. If the unit"
                f" stores data there, such as a database, {advise_separate_directory(root, unit)}"
            )
        notes.append(
            f"{unit} cannot write to {path}, although its user owns that directory. {remedy}."
            " List a directory in `local_directories` only if a move may lose its content"
        )
    return notes
