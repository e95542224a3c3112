"""Prepares the directories of the service, and has disk.py keep them on the shared disk."""

import contextlib
import re
import subprocess
from collections.abc import Collection
from difflib import get_close_matches
from pathlib import Path

from agent.installer.description import InstallError
from agent.installer.renumber import GROUP, USER
from agent.installer.tools import COMMAND_TIMEOUT_SECONDS, call_tool
from agent.installer.units import UNIT_DIR, ServiceUnits, UnitProperties
from agent.util.files import read_optional_text

DISK_PROGRAM = ("/usr/bin/python3", "-B", "/etc/bootstrap/disk.py")
DISK_EXIT_REFUSED = 2
DISK_DROP_IN_PATH = Path(UNIT_DIR, "active-disk.service.d/directories.conf")
OWNER_LISTS = {USER: ".owners", GROUP: ".groups"}  # agent/disk/owners.py writes these.
TYPO_SIMILARITY = 0.8
STATE_ROOT = Path("/var/lib")


def has_shared_disk() -> bool:
    """Return whether this node mounts a shared disk while it is active."""
    return Path(UNIT_DIR, "active.target.wants/active-disk.service").is_symlink()


def read_disk_ids() -> dict[str, dict[str, int]]:
    """Return the IDs of the users and groups that own files on the shared disk, by kind."""
    disk_ids = {}
    for kind, file_name in OWNER_LISTS.items():
        text = call_tool(*DISK_PROGRAM, "print", file_name) if has_shared_disk() else ""
        entries = re.findall(r"^(\d+) (\S+)$", text, re.MULTILINE)
        disk_ids[kind] = {name: int(number) for number, name in entries}
    return disk_ids


def list_unshared_directories(parent: Path, shared: Collection[str]) -> list[Path]:
    """Return the directories in `parent` that belong to a service's user, and are not shared."""
    return [
        path
        for path in sorted(parent.glob("*"))
        if path.is_dir()
        and path.lstat().st_uid != 0
        and not any(Path(name).is_relative_to(path) for name in shared)
    ]


def find_intended_directory(missing: Path, shared: Collection[str]) -> Path | None:
    """Return a service's unshared directory whose name is nearly that of a missing one, or None."""
    names = [path.name for path in list_unshared_directories(missing.parent, shared)]
    matches = get_close_matches(missing.name.lower(), names, n=1, cutoff=TYPO_SIMILARITY)
    return missing.with_name(matches[0]) if matches else None


def list_server_units(units: ServiceUnits) -> list[UnitProperties]:
    """Return the servers in the order of `units`, where a socket stands for its service."""
    by_name = {unit["Id"]: unit for unit in units.all}
    names = []
    for unit in units.all:
        if unit["Id"].endswith(".socket"):
            names += unit.get("Triggers", "").split()
        elif unit["Id"] in units.servers:
            names.append(unit["Id"])
    return [by_name[name] for name in names if name in by_name]


def is_packaged_unit(unit: UnitProperties) -> bool:
    """Return whether a unit comes from a package, and not from the operator."""
    return not unit["FragmentPath"].startswith(UNIT_DIR)


def is_named_after_unit(directory: Path, unit: UnitProperties) -> bool:
    """Return whether a path has the name of a unit or its user, as /var/lib/mysql does."""
    stem = re.split(r"[@.]", unit["Id"])[0]
    return not {stem, stem.partition("-")[0], unit.get("User")}.isdisjoint(directory.parts)


def find_unshared_state_directory(
    state_root: Path, units: ServiceUnits, shared: Collection[str]
) -> Path | None:
    """Return the directory that a package has made for one of its servers, unless it is shared."""
    for unit in filter(is_packaged_unit, list_server_units(units)):
        # The server's data may be in another place, such as /var/spool/postfix.
        if any(is_named_after_unit(path, unit) and path.exists() for path in map(Path, shared)):
            continue
        for path in list_unshared_directories(state_root, shared):
            if is_named_after_unit(Path(path.name), unit):
                return path
    return None


def is_directory_of_application(directory: Path, units: ServiceUnits) -> bool:
    """Return whether a directory is named after the operator's own server, and no packaged one."""
    namesakes = [unit for unit in list_server_units(units) if is_named_after_unit(directory, unit)]
    return bool(namesakes) and not any(map(is_packaged_unit, namesakes))


def validate_new_directory(directory: Path, units: ServiceUnits, shared: Collection[str]) -> None:
    """Raise `InstallError` if a missing directory seems to be a mistake for an existing one.

    An empty directory would then be shared, and a failover would lose the data.
    """
    intended = find_intended_directory(directory, shared)
    if not intended and not is_directory_of_application(directory, units):
        intended = find_unshared_state_directory(STATE_ROOT, units, shared)
    if intended:
        raise InstallError(
            f"{directory} does not exist, but {intended} does; correct `directories`, or list"
            f" both. If {intended} is to stay local, create {directory} in a setup script"
        )


def find_owning_unit(directory: Path, units: ServiceUnits) -> UnitProperties | None:
    """Return the unit that a directory is named after, or else the first, among those with a user.

    A job does not count beside a server, because a backup often runs as another user.
    """
    candidates = [unit for unit in list_server_units(units) or units.all if unit.get("User")]
    if is_directory_of_application(directory, units):
        candidates = [unit for unit in candidates if not is_packaged_unit(unit)]
    namesakes = [unit for unit in candidates if is_named_after_unit(directory, unit)]
    return next(iter(namesakes or candidates), None)


def create_directory(directory: Path, unit: UnitProperties | None) -> None:
    """Create a directory for a unit's user, or else for root. Raises `InstallError`."""
    options = []
    if unit:
        if unit["DynamicUser"] == "yes":
            raise InstallError(
                f"{unit['Id']} has DynamicUser=yes, so it cannot own {directory}; remove that line,"
                " or create the directory in a setup script"
            )
        group = unit["Group"] or call_tool("id", "--group", unit["User"]).strip()
        options = [f"--owner={unit['User']}", f"--group={group}", "--mode=750"]
    print(f"Creating {directory} for the user {unit['User'] if unit else 'root'}.")
    # A power cut must not leave a directory that belongs to root.
    staged = directory.with_name(f".{directory.name}.tmp")
    call_tool("install", "--directory", *options, str(staged))
    staged.rename(directory)


def create_missing_directories(
    shared: Collection[str], units: ServiceUnits, *, is_final: bool
) -> None:
    """Create the shared directories that no package has made.

    Unless `is_final`, the operator's script has yet to run, and a doubtful directory is left to it.
    """
    for directory in map(Path, shared):
        if directory.exists():
            continue
        try:
            validate_new_directory(directory, units, shared)
            create_directory(directory, find_owning_unit(directory, units))
        except InstallError as error:
            if is_final:
                raise
            print(f"Leaving {directory} to the setup script: {error}.")


def bind_directory(directory: str) -> None:
    """Make this node mount a directory from the shared disk whenever it is active."""
    command = [*DISK_PROGRAM, "bind", directory]
    result = subprocess.run(
        command, stderr=subprocess.PIPE, text=True, timeout=COMMAND_TIMEOUT_SECONDS, check=False
    )
    print(result.stderr, end="")
    if result.returncode == DISK_EXIT_REFUSED:  # disk.py words its refusals itself.
        raise InstallError(result.stderr.strip().rpartition("\n")[2].removesuffix("."))
    if result.returncode:
        raise InstallError(f"`disk.py bind {directory}` failed")


def bind_directories(directories: Collection[str]) -> None:
    """Bind all of the directories, or none of those that are new. Raises `InstallError`.

    A directory that is bound but not on the disk would keep the previous version from starting.
    """
    drop_in_lines = (read_optional_text(DISK_DROP_IN_PATH) or "").splitlines()
    added = []
    try:
        for directory in directories:
            bind_directory(directory)
            if f"X-Directory={directory}" not in drop_in_lines:
                added.append(directory)
    except InstallError:
        for directory in added:
            with contextlib.suppress(InstallError):  # disk.py keeps one that is on the disk.
                call_tool(*DISK_PROGRAM, "unbind", directory)
        raise
