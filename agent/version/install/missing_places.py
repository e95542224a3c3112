"""Describes the directories that must exist before a confined unit starts.

systemd can make only an existing directory writable, and the unit cannot create it later.
"""

import contextlib
import os
import pwd
import stat
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from agent.data.listed_places import is_inside_any, list_home_caches
from agent.data.mount_table import list_foreign_mounts, read_mount_table
from agent.version.install.local_directories import DYNAMIC_STATE_TREES
from agent.version.install.units import UnitProperties

COMMON_HOMES = ("/", "/var/www")
"""These belong to root, but are the homes of accounts from systemd-sysusers, and of www-data."""


class DirectoryRights(NamedTuple):
    """The mode and the owner of a directory."""

    mode: int
    uid: int
    gid: int


def list_network_shares() -> set[str]:
    """Return the mount points in which nothing is created, because they may be missing or hang."""
    table = read_mount_table(Path("/"))
    in_memory = {entry.target for entry in table if entry.file_system in ("tmpfs", "ramfs")}
    return list_foreign_mounts(Path("/"), table) - in_memory


def find_unit_account(unit: UnitProperties) -> pwd.struct_passwd | None:
    """Return the account as which a unit runs, or None if it has no lasting one."""
    user = unit.get("User") or "0"
    if unit.get("DynamicUser") != "yes":
        with contextlib.suppress(KeyError):
            return pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
    return None


def describe_home_caches(account: pwd.struct_passwd) -> dict[str, DirectoryRights]:
    """Return the caches of a home, or none for a home such as /nonexistent or /usr/sbin."""
    home = Path(account.pw_dir)
    caches = list_home_caches([account.pw_dir])
    private = DirectoryRights(0o700, account.pw_uid, account.pw_gid)
    with contextlib.suppress(OSError):
        if home.is_dir() and home.stat().st_uid == account.pw_uid:
            return dict.fromkeys(caches, private)
        if home.is_dir() and account.pw_dir in COMMON_HOMES:
            # After a rollback, the agent of 0.18.0 would take an account's own /.npm for data.
            for_group = DirectoryRights(0o770, 0, account.pw_gid)
            return {path: private if path.endswith("/.gnupg") else for_group for path in caches}
    return {}


def describe_local_directories(
    directories: Iterable[str], shares: Collection[str]
) -> dict[str, DirectoryRights]:
    """Return the directories and their parents as they are now, except for those on `shares`."""
    found = {}
    for directory in map(Path, directories):
        if is_inside_any(directory, [*shares, *DYNAMIC_STATE_TREES]) or not directory.is_dir():
            continue
        # The target of a link may be on the temporary disk.
        target = Path(os.path.realpath(directory))
        if is_inside_any(target, shares):
            continue
        for path in (target, *target.parents[:-1]):
            status = path.stat()
            mode = stat.S_IMODE(status.st_mode)
            found[str(path)] = DirectoryRights(mode, status.st_uid, status.st_gid)
    return found
