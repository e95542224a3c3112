"""Find the packages that make up the operator's service."""

import contextlib
import functools
import json
import re
from collections.abc import Iterator, Mapping

from agent.packages.dpkg_database import (
    InstalledPackage,
    find_packages_with_units,
    list_package_files,
    list_status_files,
    read_installed_packages,
)
from agent.service.records import known_units
from agent.util.files import read_optional_text
from agent.util.paths import Paths

DOCUMENTATION_PATTERN = re.compile(r"/\.|/usr|/usr/share|/usr/share/(doc|lintian|bug)(/.*)?")


def read_service_packages(paths: Paths) -> dict[str, InstalledPackage]:
    """Return the installed Debian packages that make up the service, by name. Raises `OSError`.

    The answer is cached until dpkg changes something, so each cycle may ask for it.
    """
    names = read_listed_packages(paths)
    units = known_units(paths)
    if not names and not units:
        return {}
    return dict(find_service_packages(paths.root, names, units, read_database_version(paths)))


def read_listed_packages(paths: Paths) -> tuple[str, ...]:
    """Return the `packages` of `[service]`, or none if the service has no such table."""
    description = read_optional_text(paths.config_dir / "setup/service.json") or ""
    with contextlib.suppress(ValueError, TypeError, KeyError):
        return tuple(map(str, json.loads(description)["packages"]))
    return ()


def read_database_version(paths: Paths) -> tuple[object, ...]:
    """Return a value that changes whenever dpkg records a new state of a package."""
    with contextlib.suppress(FileNotFoundError):
        status_file, *journal = list_status_files(paths)
        status = status_file.stat()
        return (status.st_ino, status.st_size, status.st_mtime_ns, *journal)
    return ()


@functools.lru_cache(maxsize=1)
def find_service_packages(
    root: str, listed_names: tuple[str, ...], units: tuple[str, ...], _database_version: object
) -> Mapping[str, InstalledPackage]:
    """Return the installed Debian packages that make up the service, by name.

    The search starts from the packages that the operator has listed, and from those that ship one
    of the service's systemd units. It follows dependencies that are the same software, such as from
    `postgresql` to `postgresql-15`. `_database_version` only invalidates this function's cache.
    """
    paths = Paths(root)
    installed = read_installed_packages(paths)
    unit_paths = {path for unit in units for path in iter_packaged_unit_paths(unit)}
    names = {*listed_names, *find_packages_with_units(paths, unit_paths)}
    pending = [installed[name] for name in names if name in installed]
    found = {}
    while pending:
        package = pending.pop()
        if package.name not in found:
            found[package.name] = package
            pending += list_dependencies_of_same_software(paths, package, installed)
    return dict(sorted(found.items()))


def iter_packaged_unit_paths(unit: str) -> Iterator[str]:
    """Yield the paths at which a package may have a unit, its template or its init script."""
    name = re.sub(r"@.*\.", "@.", unit)
    yield f"/lib/systemd/system/{name}"
    yield f"/usr/lib/systemd/system/{name}"
    yield f"/etc/init.d/{unit.removesuffix('.service')}"


def list_dependencies_of_same_software(
    paths: Paths, package: InstalledPackage, installed: Mapping[str, InstalledPackage]
) -> list[InstalledPackage]:
    """Return the dependencies that are the same software as a package.

    A metapackage has only documentation, and stands for its dependencies, as `postgresql` does for
    `postgresql-15`. Other packages are split by their maintainers, as `redis-server` is from
    `redis-tools`, which has the server's program.
    """
    dependencies = [installed[name] for name in package.dependencies if name in installed]
    files = list_package_files(paths, package)
    if files and all(map(DOCUMENTATION_PATTERN.fullmatch, files)):
        return [dependency for dependency in dependencies if not dependency.is_base_system]
    return [dependency for dependency in dependencies if dependency.source == package.source]
