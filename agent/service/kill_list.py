"""Tell stop.sh the names of the units that it must kill, before any of them can start.

systemd reports a unit's cgroup only while the unit runs, and may hang by then. But a cgroup has the
name of its unit, so stop.sh can find it in any slice without systemd. A template in the list stands
for all its instances. pam.sh reads the list too.
"""

import re
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from agent.service.dependency_table import STOPS_WITH_PROPERTIES
from agent.service.records import has_cluster_drop_in, read_shipped_units
from agent.service.systemd import ACTIVE_TARGET, DISK_UNIT, STOP_UNIT, get_template_name
from agent.service.unit_files import glob_unit_files, read_unit_setting, resolve_unit_alias
from agent.util.files import read_optional_text, write_atomic
from agent.util.paths import Paths

SPARED_UNITS = frozenset({STOP_UNIT, DISK_UNIT})
"""These two must survive the kill: one performs the stop, and the other unmounts the disk."""
MAX_BINDING_DEPTH = 10  # Two templates could derive ever longer instance names from each other.


def begin_kill_list(paths: Paths, unit_names: Collection[str]) -> None:
    """Write the list for a new term, in which these units may start. Raises `OSError`."""
    unit_names = [*unit_names, *read_shipped_units(paths)]
    followers = list_unloaded_followers(paths, {ACTIVE_TARGET, *unit_names} - SPARED_UNITS)
    save_kill_list(paths, select_units_to_kill([*unit_names, *followers]))


def list_unloaded_followers(paths: Paths, owners: Collection[str]) -> set[str]:
    """Return the services and templates that stop with an owner, even through one another.

    The service may start them at any time, and systemd names them only afterwards, so this judges
    by their files. Of the packages' units, only templates are read, because hundreds of uncached
    files would delay a failover.
    """
    package_directories = (Path(paths.root, "lib"), Path(paths.root, "usr/lib"))
    bindings = [
        (name, owner)
        for name, path in glob_unit_files(paths, "*.service")
        if "@." in name or not any(map(path.is_relative_to, package_directories))
        for owner in read_unit_setting(path, STOPS_WITH_PROPERTIES)
    ]
    followers: set[str] = set()
    pending = set(owners)
    for _ in range(MAX_BINDING_DEPTH):
        found = {each for binding in bindings for each in match_binding(*binding, pending)}
        found = {resolve_unit_alias(paths, name) for name in found}
        pending = {name for name in found - followers if not has_cluster_drop_in(paths, name)}
        if not pending:
            break
        followers |= pending
    return followers


def match_binding(name: str, bound_to: str, owners: Collection[str]) -> Iterator[str]:
    """Yield a unit, or those instances of a template, that a binding ties to one of the owners."""
    prefix, _, instance = name.removesuffix(".service").partition("@")
    bound_to = bound_to.replace("%p", prefix).replace("%i", instance or "%i")
    if bound_to in owners or get_template_name(bound_to) in owners:
        yield name
    elif "%i" in bound_to:
        pattern = re.escape(bound_to).replace("%i", "([^@]+)")
        matches = filter(None, map(re.compile(pattern).fullmatch, owners))
        yield from (f"{prefix}@{match[1]}.service" for match in matches)


def extend_kill_list(paths: Paths, unit_names: Collection[str]) -> None:
    """Add the units that have joined the service during the term. Raises `OSError`."""
    listed = set((read_optional_text(paths.kill_list) or "").split())
    wanted = select_units_to_kill(unit_names)
    if not wanted <= listed:
        save_kill_list(paths, listed | wanted)


def select_units_to_kill(unit_names: Collection[str]) -> set[str]:
    """Return the given units that may be killed, and the templates that their sockets start."""
    names = set(unit_names) - SPARED_UNITS
    for socket_name in (name for name in unit_names if name.endswith(".socket")):
        stem = socket_name.removesuffix(".socket")
        prefix, _, instance = stem.partition("@")
        # web@a.socket may start only web@a.service, while web@b.service runs on every node.
        if not instance or f"{stem}.service" not in unit_names:
            names.add(f"{prefix}@.service")
    return names


def save_kill_list(paths: Paths, unit_names: Iterable[str]) -> None:
    """Write the names on one line, which stop.sh reads without starting a process."""
    write_atomic(paths.kill_list, " ".join(sorted(unit_names)) + "\n")
