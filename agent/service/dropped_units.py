"""Find the units that an earlier version of the application enabled, and the current one does not.

setup.sh gives each of them a drop-in with `PartOf=active.target`. So they remain managed units, and
they and their dependencies keep their start guards. But the agent neither starts nor misses them.
"""

from agent.service.dependencies import find_managed_units
from agent.service.systemd import ACTIVE_TARGET, Units
from agent.util.paths import Paths

DROPPED_DROP_IN = "dropped-of-cluster.conf"


def list_dropped_units(paths: Paths) -> set[str]:
    """Return the units that setup.sh has marked as no longer enabled by the application."""
    drop_ins = paths.dropped_units_dir.glob(f"*.d/{DROPPED_DROP_IN}")
    return {drop_in.parent.stem for drop_in in drop_ins}


def find_retired_units(units: Units) -> set[str]:
    """Return the managed units that are down, and that only a dropped unit ties to the service.

    A dropped unit is not retired while another unit of the service pulls it in or triggers it.
    """
    unused = {name for name, unit in units.items() if f"/{DROPPED_DROP_IN}" in unit["DropInPaths"]}
    while unused:
        in_use = find_managed_units(units, excluded=unused)
        needed: set[str] = set()
        for name in {ACTIVE_TARGET, *in_use} & units.keys():
            needed |= units[name].related("Wants", "Requires", "BindsTo", "Triggers")
        if unused.isdisjoint(needed):
            leftovers = find_managed_units(units).keys() - in_use.keys()
            return {name for name in leftovers if name in units and units[name].is_down}
        unused -= needed
    return set()
