"""Creates the missing `local_directories`, which a confined unit could not create itself."""

import os
from collections.abc import Iterable
from pathlib import Path

from agent.version.install.data_directories import (
    create_directory,
    guess_unit_for_directory,
    is_named_after_unit,
)
from agent.version.install.units import ServiceUnits, UnitProperties, is_packaged_unit

DYNAMIC_STATE_TREES = ("/var/lib/private/", "/var/cache/private/", "/var/log/private/")


def guess_unit_for_local_directory(directory: Path, units: ServiceUnits) -> UnitProperties | None:
    """Return the unit whose `User=` should own a new local directory, or None for root.

    A package creates the directories that it needs, so the operator's own units come first.
    """
    with_user = [unit for unit in units.all if unit.get("User") and unit["DynamicUser"] != "yes"]
    if named := [unit for unit in with_user if is_named_after_unit(directory, unit)]:
        return named[0]
    candidates = [unit for unit in with_user if not is_packaged_unit(unit)] or with_user
    groups = ([unit for unit in group if unit in candidates] for group in units)
    return guess_unit_for_directory(directory, ServiceUnits(*groups))


def create_local_directories(directories: Iterable[str], units: ServiceUnits) -> None:
    """Create those of the directories that neither a package nor the setup script has created."""
    for directory in map(Path, sorted(directories)):
        # systemd creates the directories of `DynamicUser=`, with a private parent.
        if not os.path.lexists(directory) and not f"{directory}/".startswith(DYNAMIC_STATE_TREES):
            create_directory(directory, guess_unit_for_local_directory(directory, units))
