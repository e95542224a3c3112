"""The kinds of dependency between systemd units, for all code that follows them.

Code that cannot ask systemd reads the settings of the same names from unit files.
"""

from typing import NamedTuple


class DependencyKind(NamedTuple):
    """What a setting in unit A means for a unit B that it names."""

    inverse: str
    """The property of B that names A."""
    starts: bool
    """A start of A also starts B."""
    follows: bool
    """A stop of B also stops A."""


DEPENDENCY_KINDS = {
    "Wants": DependencyKind("WantedBy", starts=True, follows=False),
    "Upholds": DependencyKind("UpheldBy", starts=True, follows=False),
    "Requires": DependencyKind("RequiredBy", starts=True, follows=True),
    "BindsTo": DependencyKind("BoundBy", starts=True, follows=True),
    "PartOf": DependencyKind("ConsistsOf", starts=False, follows=True),
}


def list_inverses(settings: tuple[str, ...]) -> tuple[str, ...]:
    """Return the properties in which systemd lists these settings on the other unit."""
    return tuple(DEPENDENCY_KINDS[name].inverse for name in settings)


STARTS_PROPERTIES = tuple(name for name, kind in DEPENDENCY_KINDS.items() if kind.starts)
"""A unit starts together with the units that it lists in these properties."""

STOPS_WITH_PROPERTIES = tuple(name for name, kind in DEPENDENCY_KINDS.items() if kind.follows)
"""A unit stops with the units that it lists in these properties."""

REQUIRES_PROPERTIES = tuple(name for name in STARTS_PROPERTIES if name in STOPS_WITH_PROPERTIES)
"""A unit cannot run without the units that it lists in these properties."""

WANTS_PROPERTIES = tuple(name for name in STARTS_PROPERTIES if name not in STOPS_WITH_PROPERTIES)
"""A unit starts the units that it lists in these properties, but does not stop with them."""

WANTED_BY_PROPERTIES = list_inverses(WANTS_PROPERTIES)

FOLLOWS_PROPERTIES = (*STOPS_WITH_PROPERTIES, "TriggeredBy")
"""A unit is stopped with, or started by, the units that it lists in these properties."""

FOLLOWED_BY_PROPERTIES = (*list_inverses(STOPS_WITH_PROPERTIES), "Triggers")

PULLS_IN_PROPERTIES = (*STARTS_PROPERTIES, "OnSuccess")
"""A unit starts the units that it lists in these properties, either with it or after it.

`OnFailure=` is left out on purpose. A failure may end the term, and its handler must still be able
to send its message.
"""

STARTED_BY_PROPERTIES = (*list_inverses(STARTS_PROPERTIES), "OnSuccessOf", "TriggeredBy")
"""These properties name the units that can start a unit, other than by failing."""
