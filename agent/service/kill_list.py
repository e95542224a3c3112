"""Tell stop.sh the names of the units that it must kill, before any of them can start.

systemd reports a unit's cgroup only while the unit runs, and may hang by then. But a cgroup has the
name of its unit, so stop.sh can find it in any slice without systemd. A template in the list stands
for all its instances. pam.sh reads the list too.
"""

from collections.abc import Collection, Iterable

from agent.service.records import has_cluster_drop_in
from agent.service.systemd import ACTIVE_TARGET, DISK_UNIT, STOP_UNIT
from agent.service.unit_files import glob_unit_files, select_unit_files
from agent.util.files import read_optional_text, write_atomic
from agent.util.paths import Paths

SPARED_UNITS = frozenset({STOP_UNIT, DISK_UNIT})
"""These two must survive the kill: one performs the stop, and the other unmounts the disk."""


def begin_kill_list(paths: Paths, unit_names: Collection[str]) -> None:
    """Write the list for a new term, in which these units may start. Raises `OSError`."""
    followers = list_unloaded_followers(paths, {ACTIVE_TARGET, *unit_names} - SPARED_UNITS)
    save_kill_list(paths, select_units_to_kill([*unit_names, *followers]))


def list_unloaded_followers(paths: Paths, owners: Collection[str]) -> list[str]:
    """Return the services and templates that stop with an owner, judging by their files.

    The service may start them at any time, and systemd names them only afterwards. Of the packages'
    units, only templates are read, because hundreds of uncached files would delay a failover.
    """
    files = [
        (name, path)
        for name, path in glob_unit_files(paths, "*.service")
        if "@." in name or path.is_relative_to(paths.agent_unit.parent)
    ]
    followers = select_unit_files(paths, files, ("PartOf", "Requires", "BindsTo"), owners)
    return [name for name, _ in followers if not has_cluster_drop_in(paths, name)]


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
