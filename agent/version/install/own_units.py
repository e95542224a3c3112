"""Finds the services that run as part of the operator's service, and that no package provides."""

import os
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from agent.service.membership import Tie, get_connection_service, name_any_instance, query_members
from agent.service.records import linked_units, read_shipped_units
from agent.service.systemd import Unit, get_template_name
from agent.util.paths import Paths
from agent.version.install.units import UNIT_DIR, UnitProperties

DPKG_INFO_DIR = Path("/var/lib/dpkg/info")


class StartedUnits(NamedTuple):
    """The listed and the shipped units, and all that those start."""

    names: list[str]
    own_services: list[UnitProperties]
    sockets: dict[str, str]
    """The socket of each service that is started once for each connection."""
    own_on_every_node: list[str]
    """The operator's own services that the others need, but that start when a node boots."""


def list_service_roots(listed: Collection[str]) -> set[str]:
    """Return the listed units, and those that a setup script has enabled for the service."""
    return {*listed, *linked_units(Paths())}


def read_packaged_paths() -> set[str]:
    """Return the paths that Debian packages own, without a leading /usr, which is optional."""
    texts = (os.fsdecode(path.read_bytes()) for path in DPKG_INFO_DIR.glob("*.list"))
    lines = (line for text in texts for line in text.split("\n"))
    return {
        line.removeprefix("/usr") for line in lines if "/systemd/" in line or "/init.d/" in line
    }


def find_started_units(listed: Collection[str], shipped: Collection[str]) -> StartedUnits:
    """Return the listed units and all that those start, and say which are the operator's own.

    Units that a setup script has enabled count as listed. `shipped` has the paths in `files`.
    """
    packaged = read_packaged_paths()

    def is_own(unit: Unit) -> bool:
        is_init_script = unit["SourcePath"].startswith("/etc/init.d/")
        path = unit["SourcePath"] if is_init_script else unit["FragmentPath"]
        if {path, path.removeprefix("/usr")}.intersection(shipped):
            return True
        is_generated = path.startswith(("/run/", f"{UNIT_DIR}/snap."))
        return bool(path) and not is_generated and path.removeprefix("/usr") not in packaged

    known = map(name_any_instance, read_shipped_units(Paths()))
    roots = list_service_roots(listed)
    members = query_members(known, listed=roots, properties=None, is_own=is_own).values()
    found = [unit for unit, ties, _ in members if Tie.DEDICATED in ties and unit.is_loaded]
    shared = [unit for unit, ties, _ in members if Tie.CHOSEN in ties and Tie.DEDICATED not in ties]
    accepting = [unit.name for unit in found if unit["Accept"] == "yes"]

    def select_own_services(units: list[Unit]) -> list[Unit]:
        return [unit for unit in units if unit.name.endswith(".service") and is_own(unit)]

    return StartedUnits(
        names=[unit.name for unit in found],
        own_services=[unit.properties for unit in select_own_services(found)],
        # The drop-in of a template applies to all of its instances.
        sockets={get_connection_service(name): get_template_name(name) for name in accepting},
        own_on_every_node=[unit.name for unit in select_own_services(shared)],
    )
