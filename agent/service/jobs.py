"""Work out which units of the service are jobs.

A *trigger* is a timer or a path unit. A *job* is a service that a trigger activates, together with
all units that only jobs pull in. It runs from its activation until its processes have ended,
whatever its `Type=`. A unit that the service starts by itself is never part of a job.
"""

from collections import deque
from collections.abc import Collection, Iterable, Mapping

from agent.service.dependency_table import PULLS_IN_PROPERTIES, WANTED_BY_PROPERTIES
from agent.service.systemd import ACTIVE_TARGET, TRIGGER_SUFFIXES, Unit, Units

Jobs = Mapping[str, set[str]]
"""The units of each job, by the name of the service that the trigger activates."""


def find_jobs(units: Units, managed: Collection[str], primary: Collection[str]) -> Jobs:
    """Map each unit that a timer or path unit starts to the set of units that run with it.

    Such a group, for example a nightly backup, is called a job. Units that the service runs anyway
    are not part of any job.

    `managed` names all units of the service, and `primary` those enabled in `active.target`.
    """
    triggered = [name for name in managed if is_triggered_by(units[name], TRIGGER_SUFFIXES)]
    on_demand = [name for name in managed if is_triggered_by(units[name], (".socket",))]
    insiders = {ACTIVE_TARGET, *managed}
    # The agent starts a managed unit on promotion if, for example, multi-user.target wants it.
    wanted_outside = [
        name for name in managed if units[name].related(*WANTED_BY_PROPERTIES) - insiders
    ]
    # These units run without any timer, so they and the units that they pull in are not jobs.
    roots = {*primary, *on_demand, *(set(wanted_outside) - set(triggered))}
    # Do not follow the dependencies of timers, because many list their own job in `Requires=`.
    permanent = find_pulled_in_units(roots, units, within=set(managed), skipping=TRIGGER_SUFFIXES)
    candidates = set(managed) - permanent
    return {
        name: find_pulled_in_units([name], units, within=candidates)
        for name in triggered
        if name in candidates
    }


def find_on_demand_units(
    units: Units, managed: Collection[str], primary: Collection[str]
) -> set[str]:
    """Return the units from `files` that run only after a command, and those that they pull in."""
    untriggered = {
        name for name in managed if units[name].related("TriggeredBy").isdisjoint(managed)
    }
    optional = untriggered.difference(primary)
    roots = [name for name in optional if units[name].is_shipped]
    if not roots:
        return set()
    reached = find_pulled_in_units(roots, units, within=optional)
    return reached - find_pulled_in_units(set(managed) - reached, units, within=reached)


def is_triggered_by(unit: Unit, suffixes: tuple[str, ...]) -> bool:
    """Return whether a unit whose name ends with one of the suffixes activates the given unit."""
    return any(name.endswith(suffixes) for name in unit.related("TriggeredBy"))


def find_pulled_in_units(
    roots: Iterable[str], units: Units, *, within: set[str], skipping: tuple[str, ...] = ()
) -> set[str]:
    """Return the roots, and all units in `within` that start when the roots start.

    The dependencies of units whose names end with a suffix in `skipping` are not followed.
    """
    visited = set(roots)
    pending = deque(visited)
    while pending:
        name = pending.popleft()
        if not name.endswith(skipping):
            dependencies = (units[name].related(*PULLS_IN_PROPERTIES) & within) - visited
            visited |= dependencies
            pending.extend(dependencies)
    return visited
