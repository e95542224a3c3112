"""Collect what the installed units, packages and accounts tell about the service's data.

The installer and the agent both read these files.
"""

import contextlib
import hashlib
import json
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from agent.data.listed_places import list_places_without_entry
from agent.data.mount_table import LOCAL_FILE_SYSTEMS
from agent.service.membership import Tie, is_in_operator_directory, query_members
from agent.service.records import linked_units, read_shipped_units
from agent.service.systemd import Unit
from agent.util.files import read_optional_text
from agent.util.paths import Paths
from agent.version.install.description import CHECK_UNIT, DESCRIPTION_NAME
from agent.version.install.state_files import STATE_DIR

PLACES_STATE_FILE = "places.json"
CLUSTER_UNITS = (CHECK_UNIT, "active-disk.service", "stop-active.service")
SEARCH_PROPERTIES = (
    *("User", "DynamicUser", "ProtectSystem", "StateDirectory", "ReadWritePaths"),
    *("WorkingDirectory", "Environment", "Where"),
)
GENERIC_USER_IDS = frozenset({0, 65534})  # root and nobody own the files of many programs.
STATE_PATH_PATTERN = re.compile(r"/var/(?:lib|spool)/[\w+-][\w.+-]*")
MENTIONED_PATH_PATTERN = re.compile(r"(?:/[\w.+-]+){2,}")
CRON_USER_PATTERN = re.compile(r"/run-cron-job (\S+) ")
PROGRAM_PATTERN = re.compile(r"argv\[\]=(\S+)(?: (/\S+))?")
"""Matches a command's program, and the script that it may get as its first argument."""
SCRIPT_SUFFIXES = (".cjs", ".dll", ".js", ".mjs", ".php", ".pl", ".py", ".rb", ".sh")
WORD_PATTERN = re.compile(r"[\w-]+")
WRITABLE_SETTING_PATTERN = re.compile(r"^\s*ReadWrite(?:Paths|Directories)\s*=(.*)", re.MULTILINE)

ShownUnit = dict[str, str]


class ServiceProfile(NamedTuple):
    """The signs by which a search recognizes the service's data. Paths are those of the node."""

    units: list[ShownUnit]
    known_places: dict[str, str]
    """The evidence for each place that a unit or its package names."""
    owner_ids: frozenset[int]
    """The accounts of this version. Each directory that they own counts."""
    writer_ids: frozenset[int]
    """These and all other accounts that an installation has created."""
    homes: frozenset[str]
    places_without_entry: frozenset[str]
    leftovers: frozenset[str]
    """The directories that exist only because of other versions. Their owner says nothing."""
    code_directories: frozenset[str]
    """The directories with files of the version. The shared disk would hide those."""
    mount_points: frozenset[str]
    """The network shares that the service's own units mount."""
    programs: frozenset[str]
    """The files that the units run. A setup script may have installed them."""
    mentioned_paths: frozenset[str]
    """The paths in the settings of the units, and in the commands of the cron jobs."""
    cron_users: frozenset[str]


def read_json_object(path: Path) -> dict[str, Any]:
    """Return the object in a file, or {} if the file is missing or damaged."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        return dict(json.loads(path.read_bytes()))
    return {}


def read_installed_description(root: Path) -> dict[str, Any]:
    """Return the node's service.json, or {} if its service has no `[service]` table."""
    return read_json_object(root / "etc/bootstrap/setup" / DESCRIPTION_NAME)


def read_installed_files(root: Path) -> Collection[str]:
    """Return the paths of the files that the installer has written."""
    return read_json_object(root / STATE_DIR / "files.json").keys()


def is_own_unit(unit: ShownUnit) -> bool:
    """Return whether a unit is the operator's, and not a package's."""
    return is_in_operator_directory(Unit(unit))


def query_service_units(root: Path, listed_units: Iterable[str]) -> list[ShownUnit]:
    """Return the units whose data is the service's. Raises `OSError`."""
    paths = Paths(str(root))
    listed = {*listed_units, *linked_units(paths)}
    members = query_members(read_shipped_units(paths), listed=listed, properties=SEARCH_PROPERTIES)
    return [member.unit.properties for member in members.values() if Tie.CHOSEN in member.ties]


def list_writable_paths(root: Path, unit: ShownUnit) -> set[str]:
    """Return a unit's `ReadWritePaths=`, without those that only the cluster's drop-ins add."""
    own_entries: set[str] = set()
    added_entries: set[str] = set()
    for name in (unit.get("FragmentPath", ""), *unit.get("DropInPaths", "").split()):
        text = (read_optional_text(root / name.lstrip("/")) or "").replace("\\\n", " ")
        entries = added_entries if name.endswith("-of-cluster.conf") else own_entries
        entries.update(" ".join(WRITABLE_SETTING_PATTERN.findall(text)).replace('"', "").split())
    if not own_entries:
        return set()
    # Only systemd can expand specifiers such as %i.
    shown = set(unit.get("ReadWritePaths", "").replace('"', "").split())
    return shown - (added_entries - own_entries)


def list_declared_places(root: Path, unit: ShownUnit) -> Iterator[str]:
    """Yield each place that a unit asks to write to."""
    parent = "/var/lib/private" if unit.get("DynamicUser") == "yes" else "/var/lib"
    for name in unit.get("StateDirectory", "").split():
        yield f"{parent}/{name.partition(':')[0]}"
    for entry in list_writable_paths(root, unit):
        path = os.path.normpath(entry.lstrip("-+"))
        # With "-", a package's unit allows for places that only some configurations have.
        is_optional = entry.startswith("-") and not is_own_unit(unit)
        if path.startswith("/") and not is_optional:  # The rest of a path with a space does not.
            yield path


def list_programs(units: Iterable[ShownUnit]) -> frozenset[str]:
    """Return the programs that the units start, and the scripts that they pass to those."""
    programs = set()
    for unit in units:
        for program, argument in PROGRAM_PATTERN.findall(unit.get("ExecStart", "")):
            programs.add(program)
            if argument.endswith(SCRIPT_SUFFIXES):
                programs.add(argument)
    return frozenset(programs)


def read_server_packages(root: Path, units: Iterable[ShownUnit]) -> Iterator[tuple[str, str]]:
    """Yield the file list and the scripts of each package that has one of the units."""
    # A package may list a unit in /lib, although systemd has found it in /usr/lib.
    unit_files = {
        (unit.get("SourcePath") or unit.get("FragmentPath", "")).removeprefix("/usr")
        for unit in units
        if unit["Id"].endswith(".service") and not is_own_unit(unit)
    } - {""}
    for path in (root / "var/lib/dpkg/info").glob("*.list") if unit_files else ():
        names = read_optional_text(path) or ""
        if path.stem != "systemd" and any(f"{name}\n" in names for name in unit_files):
            scripts = [path.with_suffix(".preinst"), path.with_suffix(".postinst")]
            scripts += [root / name for name in re.findall(r"/(usr/lib/sysusers\.d/.+)", names)]
            yield names, "\n".join(read_optional_text(script) or "" for script in scripts)


def list_packaged_places(root: Path, names: str, scripts: str) -> Iterator[str]:
    """Yield a package's directories in /var/lib and /var/spool."""
    shipped = {match[0] for line in names.split("\n") if (match := STATE_PATH_PATTERN.match(line))}
    for name in shipped.union(STATE_PATH_PATTERN.findall(scripts)):
        path = root / name[1:]
        # The scripts also name the directories of system tools, which belong to root.
        if path.is_dir() and (name in shipped or path.stat().st_uid not in GENERIC_USER_IDS):
            yield name


def list_code_directories(root: Path) -> frozenset[str]:
    """Return each directory that has a file of the version somewhere inside."""
    directories: set[str] = set()
    for name in read_installed_files(root):
        parent = name.replace("/./", "/", 1).rpartition("/")[0]  # A link is recorded as /./PATH.
        while parent and parent not in directories:
            directories.add(parent)
            parent = parent.rpartition("/")[0]
    return frozenset(directories)


def read_setup_script(root: Path) -> str:
    """Return the text of the operator's setup script, or "" if `[service]` has none."""
    name = read_installed_description(root).get("script", "")
    return read_optional_text(root / "etc/bootstrap/setup" / name) or ""


def read_cron_files(root: Path) -> str:
    """Return the text of the version's cron files, and of the scripts that have their commands."""
    prefixes = ("/etc/cron", "/usr/local/lib/active-passive/cron/")
    names = (name for name in read_installed_files(root) if name.startswith(prefixes))
    return "\n".join(read_optional_text(root / name[1:]) or "" for name in names)


def identify_creator(root: Path) -> str:
    """Return a hash of those parts of a version that create directories."""
    packages = read_installed_description(root).get("packages")
    return hashlib.sha256(f"{packages}{read_setup_script(root)}".encode()).hexdigest()[:12]


def list_leftovers(root: Path, places: Mapping[str, Any], package_scripts: str) -> frozenset[str]:
    """Return the directories that only other versions have created or listed.

    A withdrawn version leaves them behind, and they must not keep its predecessor from returning.
    """
    script = read_setup_script(root)
    words = set(WORD_PATTERN.findall(script))
    creator = identify_creator(root)
    mentioned = set(MENTIONED_PATH_PATTERN.findall(f"{script}\n{package_scripts}"))
    created = {
        path
        for path, other in places.get("created", {}).items()
        if other != creator and path.rpartition("/")[2] not in words
    }
    return frozenset(created.union(places.get("listed", ())) - mentioned)


def read_service_profile(root: Path) -> ServiceProfile:
    """Return the profile of the version that is installed on a node. Raises `OSError`."""
    description = read_installed_description(root)
    units = query_service_units(root, description.get("units", ()))
    packages = list(read_server_packages(root, units))
    known_places = {
        name: "packaged" for texts in packages for name in list_packaged_places(root, *texts)
    }
    for unit in units:
        known_places |= dict.fromkeys(list_declared_places(root, unit), "declared")

    package_scripts = "\n".join(scripts for _, scripts in packages)
    accounts = read_json_object(root / STATE_DIR / "accounts.json")
    created = set(accounts.get("user", {}).get("created", ()))
    # Most packaged servers have no `User=`. But packages and accounts outlast the version that has
    # added them, so an account counts only while a server's package or the setup script names it.
    words = set(WORD_PATTERN.findall(f"{read_setup_script(root)}\n{package_scripts}"))
    owners = {"www-data", *(unit.get("User", "") for unit in units), *(created & words)}
    passwd = read_optional_text(root / "etc/passwd") or ""
    rows = re.findall(r"^([^:\n]+):[^:\n]*:(\d+):[^:\n]*:[^:\n]*:([^:\n]*)", passwd, re.MULTILINE)

    def resolve(users: Collection[str]) -> frozenset[int]:
        numbers = [number for name, number, _ in rows if name in users]
        return frozenset(map(int, [*numbers, *filter(str.isdecimal, users)])) - GENERIC_USER_IDS

    places = read_json_object(root / STATE_DIR / PLACES_STATE_FILE)
    settings = " ".join(
        unit.get(key, "")
        for unit in units
        for key in ("ExecStart", "Environment", "WorkingDirectory")
    )
    cron_files = read_cron_files(root)
    cron_users = frozenset(CRON_USER_PATTERN.findall(cron_files))
    homes = [home for _, _, home in rows]
    return ServiceProfile(
        units=units,
        known_places=known_places,
        owner_ids=resolve(owners),
        writer_ids=resolve(owners | created | cron_users),
        homes=frozenset(home for home in homes if home.startswith("/home/")),
        places_without_entry=frozenset(
            list_places_without_entry((unit["Id"] for unit in units), homes)
        ),
        leftovers=list_leftovers(root, places, package_scripts),
        code_directories=list_code_directories(root),
        mount_points=frozenset(
            unit["Where"]
            for unit in units
            if unit.get("Where", "/") != "/" and unit.get("Type") not in LOCAL_FILE_SYSTEMS
        ),
        programs=list_programs(units),
        mentioned_paths=frozenset(MENTIONED_PATH_PATTERN.findall(f"{settings} {cron_files}")),
        cron_users=cron_users,
    )
