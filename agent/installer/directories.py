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


def find_intended_directory(missing: Path, shared: Collection[str]) -> Path | None:
    """Return a service's unshared directory whose name is nearly that of a missing one, or None."""
    names = [
        path.name
        for path in missing.parent.glob("*")
        if path.is_dir() and path.lstat().st_uid != 0 and str(path) not in shared
    ]
    matches = get_close_matches(missing.name.lower(), names, n=1, cutoff=TYPO_SIMILARITY)
    return missing.with_name(matches[0]) if matches else None


def create_missing_directories(service: NodeService, units: ServiceUnits) -> None:
    """Create the shared directories that no package has made, for the service's user."""
    for directory in service.directories:
        if Path(directory).exists():
            continue
        # After a typo, an empty directory would be shared, and a failover would lose the data.
        if intended := find_intended_directory(Path(directory), service.directories):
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
