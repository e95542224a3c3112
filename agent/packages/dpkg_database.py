"""Read the files in which dpkg records the packages of this node. This starts no process."""

import contextlib
import functools
import os
import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from agent.util.paths import Paths

DPKG_DIR = "var/lib/dpkg"
ABSENT_STATES = ("not-installed", "config-files")
# A package that only waits for triggers has run all its scripts, so it counts as installed.
HALF_INSTALLED_STATES = ("half-installed", "unpacked", "half-configured")
FIELD_PATTERN = re.compile(
    r"^(Package|Architecture|Status|Version|Source|Priority|Depends): (.*)", re.MULTILINE
)
DEPENDENCY_NAME_PATTERN = re.compile(r"(?:^|[,|])\s*([\w.+-]+)")
UNIT_PATH_PATTERN = re.compile(r"^(?:(?:/usr)?/lib/systemd/system|/etc/init\.d)/.*", re.MULTILINE)
FLOCK_FORMAT = "hhqqi"  # This is `struct flock` in fcntl(2).


class InstalledPackage(NamedTuple):
    """A package that is installed, or that dpkg has begun to install or remove."""

    name: str
    architecture: str
    version: str
    is_half_installed: bool
    source: str  # The source package from which it was built.
    is_base_system: bool
    dependencies: tuple[str, ...]  # This includes all alternatives.


def list_status_files(paths: Paths) -> list[Path]:
    """Return dpkg's status file, followed by the journal of more recent changes."""
    directory = Path(paths.root, DPKG_DIR)
    return [directory / "status", *sorted(directory.glob("updates/[0-9]*"))]


def read_dpkg_file(path: Path) -> str:
    """Return the text of one of dpkg's files, or "" if dpkg has removed it. Raises `OSError`."""
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError:
        return ""


def read_installed_packages(paths: Paths) -> dict[str, InstalledPackage]:
    """Parse dpkg's database, and return the installed packages by name. Raises `OSError`."""
    records: dict[tuple[str, str], dict[str, str]] = {}
    # dpkg's journal comes after its status file, so a later record replaces an earlier one.
    for path in list_status_files(paths):
        for paragraph in read_dpkg_file(path).split("\n\n"):
            fields = dict(FIELD_PATTERN.findall(paragraph))
            if "Package" in fields and "Status" in fields:
                records[fields["Package"], fields.get("Architecture", "")] = fields
    packages = {}
    for (name, architecture), fields in records.items():
        state = fields["Status"].rpartition(" ")[2]  # An example is "install ok unpacked".
        if state in ABSENT_STATES:
            continue
        packages[name] = InstalledPackage(
            name=name,
            architecture=architecture,
            version=fields.get("Version", ""),
            is_half_installed=state in HALF_INSTALLED_STATES,
            source=fields.get("Source", name).partition(" ")[0],  # A version may follow the name.
            is_base_system=fields.get("Priority") == "required",
            dependencies=tuple(DEPENDENCY_NAME_PATTERN.findall(fields.get("Depends", ""))),
        )
    return packages


def find_file_list(paths: Paths, package: InstalledPackage) -> Path:
    """Return the file that lists a package's files. dpkg writes it when it unpacks the package."""
    directory = Path(paths.root, DPKG_DIR, "info")
    path = directory / f"{package.name}:{package.architecture}.list"
    return path if path.exists() else directory / f"{package.name}.list"


def list_package_files(paths: Paths, package: InstalledPackage) -> list[str]:
    """Return the paths of a package's files and directories. Raises `OSError`."""
    return read_dpkg_file(find_file_list(paths, package)).splitlines()


@functools.lru_cache(maxsize=8192)
def read_unit_paths(file_list: str, _version: object) -> tuple[str, ...]:
    """Return the units and init scripts in a file list. `_version` only invalidates the cache."""
    return tuple(UNIT_PATH_PATTERN.findall(read_dpkg_file(Path(file_list))))


def find_packages_with_units(paths: Paths, unit_paths: set[str]) -> Iterator[str]:
    """Yield the packages that have any of these units or init scripts. Raises `OSError`.

    An election cycle waits for this after each step of dpkg, so it reads only the changed lists.
    """
    for path in Path(paths.root, DPKG_DIR).glob("info/*.list"):
        with contextlib.suppress(FileNotFoundError):
            status = path.stat()
            version = (status.st_ino, status.st_size, status.st_ctime_ns)
            if not unit_paths.isdisjoint(read_unit_paths(str(path), version)):
                yield path.stem.partition(":")[0]


def read_last_change_time(paths: Paths) -> float:
    """Return the Unix time at which dpkg last recorded a step. Raises `OSError`."""
    return Path(paths.root, DPKG_DIR, "updates").stat().st_mtime


def is_dpkg_locked(paths: Paths) -> bool:
    """Return whether apt or dpkg holds dpkg's lock, without taking the lock away from them."""
    import fcntl  # noqa: PLC0415 - `deploy` imports this module on systems without fcntl.

    # F_GETLK tests a write lock on the whole file, and answers F_UNLCK if nothing is in its way.
    query = struct.pack(FLOCK_FORMAT, fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    with contextlib.suppress(OSError), Path(paths.root, DPKG_DIR, "lock-frontend").open() as file:
        lock_type, *_ = struct.unpack(FLOCK_FORMAT, fcntl.fcntl(file, fcntl.F_GETLK, query))
        return bool(lock_type != fcntl.F_UNLCK)
    return False
