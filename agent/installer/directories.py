"""Prepares the directories of the service, and has disk.py keep them on the shared disk."""

import re
import subprocess
from collections.abc import Collection
from difflib import get_close_matches
from pathlib import Path

from agent.installer.description import InstallError, NodeService
from agent.installer.renumber import GROUP, USER
from agent.installer.tools import COMMAND_TIMEOUT_SECONDS, call_tool
from agent.installer.units import UNIT_DIR, ServiceUnits, find_data_owner

DISK_PROGRAM = ("/usr/bin/python3", "-B", "/etc/bootstrap/disk.py")
DISK_EXIT_REFUSED = 2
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


def find_unshared_state_directory(
    state_root: Path, units: ServiceUnits, shared: Collection[str]
) -> Path | None:
    """Return the directory that a package has made for one of its servers, unless it is shared.

    Debian names it after the server or its user, as in /var/lib/postgresql and /var/lib/mysql.
    """
    for unit in units.all:
        if unit["Id"] not in units.servers or unit["FragmentPath"].startswith(UNIT_DIR):
            continue
        names = {re.split(r"[-@.]", unit["Id"])[0], unit.get("User")}
        # The server's data may be in another place, such as /var/spool/postfix.
        if any(names.intersection(Path(name).parts) and Path(name).exists() for name in shared):
            continue
        for path in list_unshared_directories(state_root, shared):
            if path.name in names:
                return path
    return None


def create_missing_directories(service: NodeService, units: ServiceUnits) -> None:
    """Create the shared directories that no package has made, for the service's user."""
    for directory in service.directories:
        if Path(directory).exists():
            continue
        # After a slip, an empty directory would be shared, and a failover would lose the data.
        similar = find_intended_directory(Path(directory), service.directories)
        intended = similar or find_unshared_state_directory(STATE_ROOT, units, service.directories)
        if intended:
            raise InstallError(
                f"{directory} does not exist, but {intended} does; correct `directories`, or list"
                " both"
            )
        options = []
        if owner := find_data_owner(units):
            user, group = owner
            group = group or call_tool("id", "--group", user).strip()
            options = [f"--owner={user}", f"--group={group}", "--mode=750"]
        # A power cut must not leave a directory that belongs to root.
        staged = Path(directory).with_name(f".{Path(directory).name}.tmp")
        call_tool("install", "--directory", *options, str(staged))
        staged.rename(directory)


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
