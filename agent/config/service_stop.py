"""Read the record of `active-passive stop` from a release.

The record decides what a node advises, how a version is rolled out during a stop, and how long a
start may take. It starts and stops no unit: only the node's hold does that
(deploy/node_programs/hold_program.py).
"""

from typing import Annotated, NamedTuple

from agent.config.release import Release
from agent.util.json_codec import OMIT_IF_DEFAULT, from_json

STOP_KEY = "stop"


class ServiceStop(NamedTuple):
    """What `stop` has changed, and `start` has yet to undo. The default means no stop."""

    # The node that has the data. This is empty once only unreachable nodes are left to release.
    node: Annotated[str, "node"] = ""
    # The nodes that `stop` has drained. A node that was drained before is not among them.
    drained: Annotated[tuple[str, ...], "drained"] = ()
    # The nodes on which `stop` keeps the service from starting.
    held: Annotated[tuple[str, ...], "held"] = ()
    # The timers and optional units that an operator had stopped before. They stay stopped.
    kept_units: Annotated[tuple[str, ...], "kept_units"] = ()
    # Whether the service was already down, so that the nodes' failures have a common cause.
    was_outage: Annotated[bool, "outage"] = False
    # The version that was published during the stop. `start` then runs no other one.
    version: Annotated[str, "version", OMIT_IF_DEFAULT] = ""
    # The node that `start` has chosen to install and try that version.
    canary: Annotated[str, "canary", OMIT_IF_DEFAULT] = ""
    # The shared directories that had files. `start` refuses if one of them is empty.
    filled_directories: Annotated[tuple[str, ...], "filled", OMIT_IF_DEFAULT] = ()
    # This is set once `restore` has run during the stop. `start` must then see the shared disk.
    restore_id: Annotated[str, "restore", OMIT_IF_DEFAULT] = ""

    def affects(self, name: str) -> bool:
        """Return whether `start` has yet to run before a node takes part as usual."""
        return bool(self.node) or name in self.held


def parse_service_stop(release: Release) -> ServiceStop:
    """Return the stop that a release records. Raises `KeyError`, `TypeError` or `ValueError`."""
    stop: ServiceStop = from_json(ServiceStop, release.unknown.get(STOP_KEY, {}))
    return stop


def read_service_stop(release: Release) -> ServiceStop:
    """Return the stop that a release records. A record that cannot be read counts as no stop."""
    try:
        return parse_service_stop(release)
    except (KeyError, TypeError, ValueError):
        return ServiceStop()
