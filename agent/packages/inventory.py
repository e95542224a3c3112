"""Find the packages that make up the operator's service."""

import contextlib
import functools
import json
import re
from collections.abc import Collection, Iterator, Mapping

from agent.packages.dpkg_database import (
    InstalledPackage,
    find_packages_with_files,
    list_package_files,
    list_status_files,
    read_installed_packages,
)
from agent.service.records import known_units
from agent.util.files import read_optional_text
from agent.util.paths import Paths

DOCUMENTATION_PATTERN = re.compile(r"/\.|/usr|/usr/share|/usr/share/(doc|lintian|bug)(/.*)?")


def read_service_packages(paths: Paths) -> dict[str, InstalledPackage]:
    """Return the installed packages of the service by name. Raises `OSError`.

    These are the `packages` of `[service]`, the packages that have one of the service's units, and
    their parts. The answer is cached until dpkg changes something, so each cycle may ask for it.
    """
    names = read_listed_packages(paths)
    units = known_units(paths)
    if not names and not units:
        return {}
    return dict(find_service_packages(paths.root, names, units, read_database_stamp(paths)))


def read_listed_packages(paths: Paths) -> tuple[str, ...]:
    """Return the `packages` of `[service]`, or none if the application has no such table."""
    description = read_optional_text(paths.config_dir / "setup/service.json") or ""
    with contextlib.suppress(ValueError, TypeError, KeyError):
        return tuple(map(str, json.loads(description)["packages"]))
    return ()


def read_database_stamp(paths: Paths) -> tuple[object, ...]:
    """Return a value that changes whenever dpkg records a new state of a package."""
    with contextlib.suppress(FileNotFoundError):
        status_file, *journal = list_status_files(paths)
        status = status_file.stat()
        return (status.st_ino, status.st_size, status.st_mtime_ns, *journal)
    return ()


@functools.lru_cache(maxsize=1)
def find_service_packages(
    root: str, listed_names: tuple[str, ...], units: tuple[str, ...], _stamp: object
) -> Mapping[str, InstalledPackage]:
    """Return the listed packages, those that have one of the units, and the parts of both."""
    paths = Paths(root)
    installed = read_installed_packages(paths)
    names = {*listed_names, *find_unit_packages(root, units)}
    pending = [installed[name] for name in names if name in installed]
    found = {}
    while pending:
        package = pending.pop()
        if package.name not in found:
            found[package.name] = package
            pending += list_package_parts(package, list_package_files(paths, package), installed)
    return dict(sorted(found.items()))


@functools.lru_cache(maxsize=1)
def find_unit_packages(root: str, units: tuple[str, ...]) -> set[str]:
    """Return the packages that have one of the units. The search reads hundreds of files."""
    unit_files = {path for unit in units for path in iter_packaged_unit_paths(unit)}
    return find_packages_with_files(Paths(root), unit_files)


def iter_packaged_unit_paths(unit: str) -> Iterator[str]:
    """Yield the paths at which a package may have a unit, its template or its init script."""
    name = re.sub(r"@.*\.", "@.", unit)
    yield f"/lib/systemd/system/{name}"
    yield f"/usr/lib/systemd/system/{name}"
    yield f"/etc/init.d/{unit.removesuffix('.service')}"


def list_package_parts(
    package: InstalledPackage, files: Collection[str], installed: Mapping[str, InstalledPackage]
) -> list[InstalledPackage]:
    """Return the dependencies that are the same software as a package.

    A metapackage has only documentation, and stands for its dependencies, as `postgresql` does for
    `postgresql-15`. Other packages are split by their maintainers, as `redis-server` is from
    `redis-tools`, which has the server's program.
    """
    dependencies = [installed[name] for name in package.dependencies if name in installed]
    if files and all(map(DOCUMENTATION_PATTERN.fullmatch, files)):
        return [dependency for dependency in dependencies if not dependency.is_base_system]
    return [dependency for dependency in dependencies if dependency.source == package.source]
