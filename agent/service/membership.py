"""Answer which units belong to the service, and in which way.

The installer, the search for data, disk.py and `stop` filter the result of `query_members`.
The agent needs only the units with `Tie.ACTIVE_ONLY` in each cycle, so it calls the first step,
`find_managed_units`, on its own query. tests/lab/test_unit_membership.py has a table of examples.
"""

import shlex
from collections.abc import Callable, Collection, Iterable, Iterator
from enum import Flag, auto
from typing import NamedTuple

from agent.service.dependencies import find_managed_units
from agent.service.dependency_table import (
    PULLS_IN_PROPERTIES,
    STARTED_BY_PROPERTIES,
    STARTS_PROPERTIES,
)
from agent.service.systemd import (
    ACTIVE_TARGET,
    DISK_UNIT,
    EMPTY_UNIT,
    SERVICE_CHECK_UNIT,
    SKIP_MISSED_PREFIX,
    STOP_UNIT,
    UNIT_PROPERTIES,
    Unit,
    Units,
    parse_units,
)
from agent.util.programs import run_program

SYSTEM_TARGETS = ("sysinit.target", "basic.target", "multi-user.target", "network-online.target")
"""Many units depend on these targets, which stand for the operating system."""
CLUSTER_UNIT_PREFIXES = (
    *(ACTIVE_TARGET, DISK_UNIT, STOP_UNIT, SERVICE_CHECK_UNIT),
    *("wanted@", "started@", SKIP_MISSED_PREFIX),
)
MEMBER_SUFFIXES = (".service", ".socket", ".timer", ".path", ".mount", ".target")
MEMBERSHIP_PROPERTIES = (*UNIT_PROPERTIES, "FragmentPath", "SourcePath", "OnFailure", "Accept")
MEMBERSHIP_QUERY_SECONDS = 60
MAX_QUERIED_UNITS = 1000  # Two templates could derive ever longer instance names from each other.
ANY_INSTANCE = "@any-instance."
"""systemd describes only instances, so one with this in its name stands for its template."""

OwnershipTest = Callable[[Unit], bool]
"""Tells whether a unit is the operator's, and not a package's."""


class Tie(Flag):
    """The ways in which a unit can belong to the service."""

    ACTIVE_ONLY = auto()
    """The unit runs only on the active node. The agent and `stop` manage these units."""
    NEEDED = auto()
    """It is such a unit, or one that they depend on. disk.py may restart these units."""
    CHOSEN = auto()
    """The project starts it, and not merely a package's unit. Its data is the service's."""
    DEDICATED = auto()
    """The service starts it, and the node's boot does not. The installer confines these units."""


class Member(NamedTuple):
    """A unit that belongs to the service in at least one way."""

    unit: Unit
    ties: Tie
    is_primary: bool


def is_in_operator_directory(unit: Unit) -> bool:
    """Return whether a unit's file is where an operator puts it, and a package does not."""
    return unit["FragmentPath"].startswith("/etc/systemd/system/")


def name_any_instance(name: str) -> str:
    """Return the instance that stands for a template, or the unchanged name of any other unit."""
    return name.replace("@.", ANY_INSTANCE)


def get_connection_service(socket: str) -> str:
    """Return the service that stands for the connections of a socket with `Accept=yes`."""
    return f"{socket.removesuffix('.socket').partition('@')[0]}{ANY_INSTANCE}service"


def list_triggered_units(unit: Unit) -> set[str]:
    """Return the units that a timer, a path unit or a socket starts."""
    if unit["Accept"] == "yes":
        return {get_connection_service(unit.name)}
    return unit.related("Triggers")


def list_units_started_by(unit: Unit) -> set[str]:
    """Return all units that a unit can start, without those of the cluster and of the system."""
    names = unit.related(*PULLS_IN_PROPERTIES, "OnFailure") | list_triggered_units(unit)
    return {
        name
        for name in names.difference(SYSTEM_TARGETS)
        if name.endswith(MEMBER_SUFFIXES) and not name.startswith(CLUSTER_UNIT_PREFIXES)
    }


def list_inherited_ties(
    unit: Unit, started: Unit, units: Units, is_own: OwnershipTest
) -> Iterator[Tie]:
    """Yield the ties that pass from a unit to one that it starts."""
    is_dependency = started.name in unit.related(*STARTS_PROPERTIES)
    if is_dependency and started.name.endswith((".service", ".target")):
        yield Tie.NEEDED
    if started.name.endswith(".target") and not is_own(started):
        return
    # A package's unit also wants parts of the system, which have nothing to do with the service.
    is_part = started.name in unit.related("ConsistsOf") | list_triggered_units(unit)
    if is_own(unit) or is_own(started) or is_part or started.name.endswith(".mount"):
        yield Tie.CHOSEN
    targets = list_starting_targets(started) & units.keys()
    if all(is_own(units[name]) for name in targets):
        yield Tie.DEDICATED


def list_starting_targets(unit: Unit) -> set[str]:
    """Return the targets that start a unit, other than `active.target`."""
    starters = unit.related(*STARTED_BY_PROPERTIES) - {ACTIVE_TARGET}
    return {name for name in starters if name.endswith(".target")}


def find_unit_ties(units: Units, is_own: OwnershipTest) -> dict[str, Member]:
    """Return the members among these units. The result is complete once all are queried."""
    parents = find_managed_units(units)
    ties = dict.fromkeys(parents.keys() & units.keys(), Tie.ACTIVE_ONLY | Tie.NEEDED)
    listed = units[ACTIVE_TARGET].related(*STARTS_PROPERTIES)
    for name in ties:
        is_root = name in listed or units[name].is_shipped
        if is_root and not name.startswith(CLUSTER_UNIT_PREFIXES):
            ties[name] |= Tie.CHOSEN | Tie.DEDICATED
    pending = set(ties) - {DISK_UNIT}
    while pending:
        unit = units[pending.pop()]
        for name in list_units_started_by(unit) & units.keys():
            if units[name].is_cluster_infrastructure:
                continue
            for tie in list_inherited_ties(unit, units[name], units, is_own):
                if tie in ties[unit.name] and tie not in ties.get(name, Tie(0)):
                    ties[name] = ties.get(name, tie) | tie
                    pending.add(name)
    return {
        name: Member(units[name], ties[name], name in parents and parents[name] is None)
        for name in sorted(ties)
    }


def describe_units(names: Collection[str], properties: Iterable[str] | None) -> dict[str, Unit]:
    """Query units, with further properties or else with all. Raises `OSError`."""
    if not names:
        return {}
    option = "--all"
    if properties is not None:
        option = f"--property={','.join((*MEMBERSHIP_PROPERTIES, *properties))}"
    argv = ("systemctl", "show", option, "--", *sorted(names))
    output = run_program(*argv, capture_stdout=True, timeout_seconds=MEMBERSHIP_QUERY_SECONDS)
    return parse_units(output)


def query_members(
    known: Iterable[str] = (),
    *,
    listed: Collection[str] | None = None,
    properties: Collection[str] | None = (),
    is_own: OwnershipTest = is_in_operator_directory,
) -> dict[str, Member]:
    """Return the units that belong to the service, by their main names. Raises `OSError`.

    Args:
        known: Units that may belong to the service, such as those in the agent's record. systemd
            does not name a unit that it has not loaded.
        listed: The units that `active.target` is going to start, in place of its present ones.
            Those that merely stop with the target then count only if `known` names the target.
        properties: The further properties that the caller needs, or None for all.
        is_own: Tells the operator's units from those of packages.
    """
    units = {ACTIVE_TARGET: EMPTY_UNIT}
    asked: set[str] = set()

    def show(names: Iterable[str]) -> dict[str, Unit]:
        # systemctl refuses the name of a template.
        new = sorted(name for name in set(names) - asked if "@." not in name)
        asked.update(new)
        return describe_units(new, properties)

    if listed is None:
        units |= show([ACTIVE_TARGET, *known])
    else:
        roots = show(listed)
        units |= roots | show(known)
        planned = dict.fromkeys(STARTS_PROPERTIES, "") | {"Wants": shlex.join(roots)}
        units[ACTIVE_TARGET] = Unit(units[ACTIVE_TARGET].properties | planned)
    while True:
        members = find_unit_ties(units, is_own)
        names = set(find_managed_units(units)) - {ACTIVE_TARGET}
        for name in members.keys() - {DISK_UNIT}:
            started = list_units_started_by(units[name])
            names = names.union(
                started, *(list_starting_targets(units[each]) for each in started & units.keys())
            )
        if len(asked) > MAX_QUERIED_UNITS or not (shown := show(names)):
            return members
        units |= shown
