"""Refuse a version in which a unit's new `User=` could not use a shared directory any more."""

import re
from collections.abc import Iterator, Mapping
from itertools import product
from pathlib import PurePosixPath
from typing import NamedTuple

from agent.data.listed_places import is_inside_any
from agent.directories.shared_directory import MountedDirectory, Ownership
from agent.version.install.accounts import derive_id
from agent.version.install.units import UNIT_DIR
from deploy import CommandError
from deploy.release.directory_steps import format_node_command, format_steps
from deploy.release.version_changes import Version
from deploy.review.cluster.shared_data import SharedData
from deploy.review.project.unit_syntax import list_setting_values

ROOT_USERS = ("root", "0")
ALL_ACCESS = 0o7
ASSUMED_MODE = 0o770
UNIT_FILE_PATTERN = re.compile(rf"{UNIT_DIR}/([^/]+\.service)(?:\.d/[^/]+\.conf)?")
# systemd gives the directories of these settings to the unit's user at each start.
MANAGED_PARENTS = {
    "CacheDirectory": "/var/cache",
    "LogsDirectory": "/var/log",
    "StateDirectory": "/var/lib",
}


class UnitAccount(NamedTuple):
    """The settings of a unit, followed by those of its drop-ins."""

    unit: str
    text: bytes
    only_directory: str = ""  # A packaged server is known to use only this directory.

    def list_words(self, setting: str) -> list[str]:
        """Return the words of all lines of a setting, without systemd's prefixes for paths."""
        values = list_setting_values(self.text, setting)
        return [word.strip("\"'").lstrip("-+") for value in values for word in value.split()]

    @property
    def user(self) -> str:
        """The user that the unit runs as."""
        return ["", *list_setting_values(self.text, "User")][-1].strip() or "root"

    def compute_access(self, directory: Ownership) -> int:
        """Return the three permission bits of a directory that apply to the unit."""
        if self.user in ROOT_USERS:
            return ALL_ACCESS
        if self.user in (directory.owner, str(directory.uid)):
            return directory.mode >> 6 & ALL_ACCESS
        if directory.group in (self.user, *self.list_words("Group|SupplementaryGroups")):
            return directory.mode >> 3 & ALL_ACCESS
        return directory.mode & ALL_ACCESS

    def arranges_access(self, directory: str) -> bool:
        """Return whether the unit gets a directory at its start, or says that it only reads it."""
        unwritten = self.list_words("InaccessiblePaths|ReadOnlyPaths")
        return self.takes_ownership(directory) or is_inside_any(PurePosixPath(directory), unwritten)

    def takes_ownership(self, directory: str) -> bool:
        """Return whether each start of the unit gives a directory to the unit's user."""
        places = []
        for setting, parent in MANAGED_PARENTS.items():
            places += [f"{parent}/{name.partition(':')[0]}" for name in self.list_words(setting)]
        commands = list_setting_values(self.text, "ExecStartPre")
        changes_owner = any(re.match(r"[-@:]*[+!].*\bchown\b", command) for command in commands)
        return changes_owner or is_inside_any(PurePosixPath(directory), places)


def read_unit_accounts(version: Version) -> dict[str, UnitAccount]:
    """Return the services of a version whose user is known, by name."""
    texts: dict[str, bytes] = {}
    for path, name in sorted(version.sources.items()):  # A unit comes before its drop-ins.
        if match := UNIT_FILE_PATTERN.fullmatch(path):
            texts[match[1]] = texts.get(match[1], b"") + (version.read(name) or b"") + b"\n"
    accounts = {
        unit: UnitAccount(unit, text)
        for unit, text in texts.items()
        if f"{UNIT_DIR}/{unit}" in version.sources or list_setting_values(text, "User")
    }
    # A packaged server's user has the name of its data directory, such as /var/lib/valkey.
    for unit, directory in product(version.table["units"], version.table["directories"]):
        user = directory.removeprefix("/var/lib/")
        if unit not in accounts and re.split(r"[-.@]", unit)[0] == user:
            accounts[unit] = UnitAccount(unit, f"User={user}".encode(), directory)
    return accounts


def have_same_units(old: Version, new: Version) -> bool:
    """Return whether no unit can have another user. This downloads none of their files."""

    def describe(version: Version) -> object:
        sources = version.list_sources()
        digests = {path: sources[path] for path in filter(UNIT_FILE_PATTERN.fullmatch, sources)}
        return digests, version.table["units"], version.table["directories"]

    return describe(old) == describe(new)


def list_user_changes(
    old: Mapping[str, UnitAccount], new: Mapping[str, UnitAccount]
) -> Iterator[tuple[UnitAccount, UnitAccount]]:
    """Yield each unit before and after a change of its user, even if it was renamed too."""
    old_users, new_users = ({unit.user for unit in units.values()} for units in (old, new))
    for before, after in product(old.values(), new.values()):
        is_renamed = before.unit not in new and after.unit not in old
        is_renamed = is_renamed and before.user not in new_users and after.user not in old_users
        is_fixed_user = "%" not in after.user and not after.list_words("DynamicUser")
        if (
            (before.unit == after.unit or is_renamed)
            and before.user != after.user
            and is_fixed_user
        ):
            yield before, after


def list_chown_steps(
    before: UnitAccount, after: UnitAccount, directories: Mapping[str, Ownership]
) -> list[str]:
    """Return the commands that give a unit's files to its new user during a stop."""
    old, new = before.user, after.user
    commands = [["chown", "-R", f"--from={old}", new, *directories]]
    if not new.isdecimal():
        # The node with the data installs the version last, so it lacks the account until then.
        commands.insert(0, ["systemd-sysusers", "--inline", f"u {new} {derive_id(new, ())}"])
        has_own_group = any(directory.group == old for directory in directories.values())
        if has_own_group and old not in (*ROOT_USERS, *after.list_words("Group")):
            commands.append(["chown", "-R", f"--from=:{old}", f":{new}", *directories])
    return [
        "active-passive stop",
        *(format_node_command("active", *command) for command in commands),
        "active-passive publish",
        "active-passive start",
    ]


def describe_group_remedy(after: UnitAccount, directories: Mapping[str, Ownership]) -> str:
    """Return how a unit gets access to directories that have to keep their owner."""
    groups = " ".join(sorted({directory.group for directory in directories.values()}))
    chmod = format_node_command("active", "chmod", "-R", "g=u", *directories)
    return (
        f"The files must keep their owner, so add SupplementaryGroups={groups} to {after.unit}, run"
        f" the following, and repeat this command:{format_steps([chmod])}"
    )


def find_lost_directories(
    before: UnitAccount, after: UnitAccount, directories: Mapping[str, MountedDirectory | None]
) -> dict[str, Ownership]:
    """Return the directories in which a unit may do less after a change of its user."""
    assumed = Ownership(before.user, uid=-1, group=before.user, mode=ASSUMED_MODE)
    lost = {}
    for name, mounted in sorted(directories.items()):
        if after.only_directory not in ("", name) or after.arranges_access(name):
            continue
        for ownership in mounted.ownerships if mounted else [assumed]:
            # Root could enter any directory, which does not show that the unit uses it.
            may_be_used = before.user not in ROOT_USERS or ownership.owner in ROOT_USERS
            if may_be_used and before.compute_access(ownership) & ~after.compute_access(ownership):
                lost[name] = ownership
    return lost


def refuse_one_way_ownership(old: Version, new: Version, data: SharedData) -> None:
    """Raise `CommandError` if a new user takes a directory that the old one could not take back.

    The old version could then not serve again after the new one has failed its trial.
    """
    if not old.table or have_same_units(old, new):
        return
    changes = list_user_changes(read_unit_accounts(old), read_unit_accounts(new))
    for (before, after), (name, mounted) in product(changes, sorted(data.directories.items())):
        if before.user in ROOT_USERS or before.only_directory or not mounted:
            continue
        is_owner = any(before.user in (d.owner, str(d.uid)) for d in mounted.ownerships)
        is_same_account = any(after.user in (d.owner, str(d.uid)) for d in mounted.ownerships)
        is_one_way = after.takes_ownership(name) and not before.takes_ownership(name)
        if is_owner and is_one_way and not is_same_account:
            raise CommandError(
                f"Nothing was published, because {after.unit} would give {name} to {after.user} at"
                " its start. If this version failed, the old one would lack access as"
                f" {before.user}. First publish a version that has the new StateDirectory= or"
                f" chown, but still for User={before.user}. Change the user in the next version."
            )


def refuse_lost_access(
    old: Version, new: Version, data: SharedData, *, assumes_ownership: bool
) -> None:
    """Raise `CommandError` if a unit's new user has less access to the data than its old one.

    With `assumes_ownership`, the old user counts as the owner unless a node reports another.
    """
    directories = {
        name: mounted
        for name, mounted in data.directories.items()
        if name in new.table["directories"] and (mounted or assumes_ownership)
    }
    if not old.table or not directories or have_same_units(old, new):
        return
    accounts = read_unit_accounts(new)
    changes = list(list_user_changes(read_unit_accounts(old), accounts))
    for before, after in changes:
        lost = find_lost_directories(before, after, directories)
        if not lost:
            continue
        heirs = {later.user for earlier, later in changes if earlier.user == before.user}
        is_still_needed = len(heirs) > 1 or any(a.user == before.user for a in accounts.values())
        is_owner = all(before.user in (d.owner, str(d.uid)) for d in lost.values())
        if before.user in ROOT_USERS or (is_owner and not is_still_needed):
            steps = format_steps(list_chown_steps(before, after, lost))
            remedy = f"To give it the files, run these commands. Clients wait meanwhile.{steps}"
        else:
            remedy = describe_group_remedy(after, lost)
        raise CommandError(
            f"Nothing was published, because {after.unit} would run as {after.user} instead of"
            f" {before.user}, and lose access to {' and '.join(lost)}. {remedy}\nIf the unit does"
            f" not write there, add ReadOnlyPaths={' '.join(lost)} to it instead."
        )
