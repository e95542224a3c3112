"""Find the units that an earlier version of the service enabled, and the current one does not.

setup.py gives each of them a drop-in with `PartOf=active.target`. So they remain managed units, and
they and their dependencies keep their start guards. But the agent neither starts nor misses them.
"""

from agent.service.dependencies import find_managed_units
from agent.service.dependency_table import PULLS_IN_PROPERTIES
from agent.service.systemd import ACTIVE_TARGET, Units
from agent.util.paths import DROPPED_DROP_IN, Paths


def list_dropped_units(paths: Paths) -> set[str]:
    """Return the units that setup.py has marked as no longer enabled by the version."""
    drop_ins = paths.dropped_units_dir.glob(f"*.d/{DROPPED_DROP_IN}")
    return {drop_in.parent.stem for drop_in in drop_ins}


def find_retired_units(units: Units) -> set[str]:
    """Return the stopped units that are left over from an earlier version of the service.

    setup.py marks a unit as dropped, with a drop-in, when the version no longer enables it. The
    result has these units, and the units that belong to the service only through them.
    """
    unused = {name for name, unit in units.items() if f"/{DROPPED_DROP_IN}" in unit["DropInPaths"]}
    # Keep a dropped unit that the rest of the service still pulls in or triggers. That unit may
    # need other dropped units, so repeat until nothing changes.
    while unused:
        in_use = find_managed_units(units, excluded=unused)
        needed: set[str] = set()
        for name in {ACTIVE_TARGET, *in_use} & units.keys():
            needed |= units[name].related(*PULLS_IN_PROPERTIES, "Triggers")
        if unused.isdisjoint(needed):
            leftovers = find_managed_units(units).keys() - in_use.keys()
            return {name for name in leftovers if name in units and units[name].is_down}
        unused -= needed
    return set()
