"""Prepares the directories of the service, and has disk.py keep them on the shared disk."""

import contextlib
import re
from collections.abc import Collection
from pathlib import Path

from agent.directories.conf import read_directories_conf
from agent.util.programs import ProgramError, run_program
from agent.util.refusal import RefusalError, parse_refusal
from agent.version.install.renumber import GROUP, USER
from agent.version.install.units import UNIT_DIR, ServiceUnits, UnitProperties, is_packaged_unit

DISK_PROGRAM = ("/usr/bin/python3", "-B", "/etc/bootstrap/disk.py")
DISK_EXIT_REFUSED = 2
OWNER_LISTS = {USER: ".owners", GROUP: ".groups"}  # agent/directories/owners.py writes these.
DYNAMIC_STATE_PARENT = "/var/lib/private"
PHP_CONFIG_DIR = Path("/etc/php")
PHP_SERVERS = ("apache2", "fpm")
PHP_AS_UNIT = {"Id": "PHP", "User": "www-data", "Group": "www-data", "DynamicUser": "no"}
"""These servers start as root and change to this account, so their units have no `User=`."""


def has_shared_disk() -> bool:
    """Return whether this node mounts a shared disk while it is active."""
    return Path(UNIT_DIR, "active.target.wants/active-disk.service").is_symlink()


def read_ids_on_shared_disk() -> dict[str, dict[str, int]]:
    """Return the UID and GID, by name, of each user and group that owns files on the shared disk.

    The disk has a list of each kind, with lines such as "104 mysql". disk.py can print a file from
    the disk even while another node has mounted it.
    """
    ids: dict[str, dict[str, int]] = {USER: {}, GROUP: {}}
    if has_shared_disk():
        for kind, file_name in OWNER_LISTS.items():
            text = run_program(*DISK_PROGRAM, "print", file_name, capture_stdout=True)
            entries = re.findall(r"^(\d+) (\S+)$", text, re.MULTILINE)
            ids[kind] = {name: int(number) for number, name in entries}
    return ids


def list_server_units(units: ServiceUnits) -> list[UnitProperties]:
    """Return the properties of the units that serve clients, in the order of the `units` setting.

    These are the long-running services (`units.servers`) and those that a socket activates. A
    service that is listed next to its socket appears twice.
    """
    by_name = {unit["Id"]: unit for unit in units.all}
    names = []
    for unit in units.all:
        if unit["Id"].endswith(".socket"):
            names += unit.get("Triggers", "").split()
        elif unit["Id"] in units.servers:
            names.append(unit["Id"])
    return [by_name[name] for name in names if name in by_name]


def is_named_after_unit(directory: Path, unit: UnitProperties) -> bool:
    """Return whether a part of a path is the name of a systemd unit, or of the unit's user.

    For example, /var/lib/redis is named after redis-server.service, and /var/lib/mysql after
    mariadb.service, which has `User=mysql`.
    """
    unit_name = re.split(r"[@.]", unit["Id"])[0]
    first_word = unit_name.partition("-")[0]
    return any(part in (unit_name, first_word, unit.get("User")) for part in directory.parts)


def is_named_after_custom_unit(directory: Path, units: ServiceUnits) -> bool:
    """Return whether a directory is named only after units that the operator has written."""
    matching = [unit for unit in list_server_units(units) if is_named_after_unit(directory, unit)]
    return bool(matching) and not any(map(is_packaged_unit, matching))


def has_php_server() -> bool:
    """Return whether PHP-FPM or Apache's module for PHP is installed."""
    return any(path.name in PHP_SERVERS for path in PHP_CONFIG_DIR.glob("*/*"))


def guess_unit_for_directory(
    directory: Path, units: ServiceUnits, shared_directories: Collection[str] = ()
) -> UnitProperties | None:
    """Return the systemd unit whose `User=` should own a new directory, or None for root.

    This is the unit that the directory is named after, or else the first one that has a user. But a
    directory named after the operator's custom unit never goes to a unit from a Debian package.

    If the node serves PHP, www-data comes before all packaged units. Otherwise, a packaged unit
    comes last if one of `shared_directories` is named after it, as /var/lib/mysql is after MariaDB.
    """
    if directory.is_relative_to(DYNAMIC_STATE_PARENT):
        return None  # systemd gives it to the unit's dynamic user at each start.
    servers = list_server_units(units)
    # Other units count only if there is no server, because a backup job often runs as another user.
    candidates = [unit for unit in servers or units.all if unit.get("User")]
    custom_units = [unit for unit in candidates if not is_packaged_unit(unit)]
    if is_for_custom_unit := is_named_after_custom_unit(directory, units):
        candidates = custom_units
    for unit in candidates:
        if is_named_after_unit(directory, unit):
            return unit
    if has_php_server() and not is_for_custom_unit:
        return custom_units[0] if custom_units else PHP_AS_UNIT

    def has_its_directory(unit: UnitProperties) -> bool:
        is_named = any(is_named_after_unit(Path(path), unit) for path in shared_directories)
        return is_named and is_packaged_unit(unit)

    return min(candidates, key=has_its_directory, default=None)


def create_directory(directory: Path, unit: UnitProperties | None) -> None:
    """Create a directory that belongs to a systemd unit's user, or to root if `unit` is None."""
    options = []
    if unit:
        if unit["DynamicUser"] == "yes":
            raise RefusalError(
                "dynamic_user",
                f"{unit['Id']} has DynamicUser=yes, so it cannot own {directory}; share its state"
                f" directory in {DYNAMIC_STATE_PARENT} instead",
            )
        group = unit["Group"]
        if not group:
            group = run_program("id", "--group", unit["User"], capture_stdout=True).strip()
        options = [f"--owner={unit['User']}", f"--group={group}", "--mode=750"]
    print(f"Creating {directory} for the user {unit['User'] if unit else 'root'}.")
    # The directory gets its name last, so that a power cut cannot leave it with the wrong owner.
    staged = directory.with_name(f".{directory.name}.tmp")
    run_program("install", "--directory", *options, str(staged))
    staged.rename(directory)


def create_missing_directories(
    shared_directories: Collection[str], units: ServiceUnits, *, before_setup_script: bool
) -> None:
    """Create each directory for the shared disk that no package has created.

    Raises `RefusalError` if a directory's owner cannot be set. But if the operator's setup script
    has yet to run, the directory is left to that script.
    """
    for directory in map(Path, shared_directories):
        if directory.exists():
            continue
        try:
            unit = guess_unit_for_directory(directory, units, shared_directories)
            create_directory(directory, unit)
        except (RefusalError, ProgramError) as error:
            if not before_setup_script:
                raise
            print(f"Leaving {directory} to the setup script: {error}.")


def share_directory(directory: str) -> None:
    """Make this node mount a directory from the shared disk whenever it is active.

    If disk.py refuses the directory, its reason is raised as a `RefusalError`.
    """
    try:
        run_program(*DISK_PROGRAM, "bind", directory, capture_stderr=True)
    except ProgramError as error:
        print(error.stderr, end="")
        refusal = parse_refusal(error.stderr)
        if error.exit_code != DISK_EXIT_REFUSED or not refusal:
            raise
        raise refusal from None


def release_unshared_directories(keep: Collection[str]) -> None:
    """Stop expecting the directories that have never reached the shared disk, except some.

    A version that was withdrawn or has failed may have left them, and the node could not take over.
    """
    conf = read_directories_conf()
    for directory in sorted(conf.directories - conf.stale_local_copies - {*map(Path, keep)}):
        # disk.py refuses this if the data has just arrived on the disk.
        with contextlib.suppress(ProgramError):
            run_program(*DISK_PROGRAM, "unbind", str(directory))


def share_directories(directories: Collection[str]) -> None:
    """Make this node mount the directories from the shared disk, or undo the additions on an error.

    After a failed installation, the previous version of the service runs again. It could not start
    if the node expected a directory that was never put on the shared disk.
    """
    already_shared = read_directories_conf().directories
    added = []
    try:
        for directory in directories:
            share_directory(directory)
            if Path(directory) not in already_shared:
                added.append(directory)
    except (RefusalError, ProgramError):
        for directory in added:
            # disk.py refuses this for a directory whose data is already on the disk.
            with contextlib.suppress(ProgramError):
                run_program(*DISK_PROGRAM, "unbind", directory)
        raise
