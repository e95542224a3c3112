"""Find the units that a new version has installed for the service, but not enabled."""

import contextlib

from agent.service.dependency_table import STARTED_BY_PROPERTIES
from agent.service.records import has_cluster_drop_in, known_units
from agent.service.systemd import ACTIVE_TARGET, DISK_UNIT, INACTIVE_EXIT, Unit, show_units
from agent.service.unit_files import scan_units_part_of
from agent.util.paths import Paths


def list_newly_installed_units(paths: Paths) -> list[str]:
    """Return the units that the latest setup has tied to the service with `PartOf=`.

    The files of earlier versions may stay on the node, and do not count. Raises `OSError`.
    """
    setup_started_at = paths.setup_checksums.stat().st_mtime
    declarations = list(scan_units_part_of(paths, [ACTIVE_TARGET]))
    # Packages ship optional units that are `PartOf=` their server, so only those in /etc count.
    for name, path in scan_units_part_of(paths, known_units(paths)):
        if path.is_relative_to(paths.agent_unit.parent):
            declarations.append((name, path))
    names = set()
    for name, path in declarations:
        # tar and dpkg preserve a file's modification time, but cannot set its change time.
        is_new = path.stat().st_ctime >= setup_started_at
        is_template = "@." in name
        # A unit with the cluster's drop-in runs on every node, and is not part of the service.
        if is_new and not is_template and not has_cluster_drop_in(paths, name):
            names.add(name)
    return sorted(names - {DISK_UNIT})  # The agent installs this unit even without a disk.


def is_forgotten(unit: Unit) -> bool:
    """Return whether a unit is meant to keep running, but nothing has started it or will."""
    if not unit.is_loaded or not unit.is_inactive or unit.is_transitioning:
        return False
    if unit.timestamp(INACTIVE_EXIT) or unit.is_oneshot or unit["BusName"]:
        return False
    return not unit.related(*STARTED_BY_PROPERTIES)


def find_forgotten_units(paths: Paths) -> tuple[str, ...]:
    """Return the newly installed units of the service that nothing starts, or none on an error.

    Call this only while the service runs. On a passive node, systemd unloads units, and then no
    longer knows what they would start.
    """
    with contextlib.suppress(OSError):
        if names := list_newly_installed_units(paths):
            return tuple(name for name, unit in show_units(names).items() if is_forgotten(unit))
    return ()
