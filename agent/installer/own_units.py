"""Finds the services that run as part of the operator's service, and that no package provides."""

import os
import re
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from agent.installer.description import CHECK_UNIT
from agent.installer.units import UNIT_DIR, UnitProperties
from agent.util.programs import run_program
from agent.util.unit_properties import parse_show_output

STARTED_UNIT_PROPERTIES = (
    "Wants",
    "Requires",
    "BindsTo",
    "Upholds",
    "Triggers",
    "OnFailure",
    "OnSuccess",
)
STARTING_UNIT_SUFFIXES = (".service", ".socket", ".timer", ".path", ".target")
CLUSTER_UNIT_PREFIXES = ("active.target", "active-disk.service", "wanted@", "started@", CHECK_UNIT)
ANY_CONNECTION = "@any-connection.service"
"""systemd describes only instances, so this one stands for the template of a socket."""
DPKG_INFO_DIR = Path("/var/lib/dpkg/info")


class StartedUnits(NamedTuple):
    """The listed units, and all that those start."""

    names: list[str]
    own_services: list[UnitProperties]
    sockets: dict[str, str]
    """The socket of each service that is started once for each connection."""
    own_on_every_node: list[str]
    """The operator's own services that the others need, but that start when a node boots."""


def show_all_properties(names: Collection[str]) -> list[UnitProperties]:
    """Return every property of those of the units that systemd can load."""
    query = ("systemctl", "show", "--all", "--")
    outputs = (run_program(*query, name, capture_stdout=True) for name in sorted(names))
    units = (parse_show_output(output)[0] for output in outputs)
    return [unit for unit in units if unit["LoadState"] == "loaded"]


def get_connection_service(socket: str) -> str:
    """Return the service that stands for the connections of a socket with `Accept=yes`."""
    return socket.removesuffix(".socket").partition("@")[0] + ANY_CONNECTION


def list_units_started_by(unit: UnitProperties) -> set[str]:
    """Return the names of the units that a unit starts, without those of the cluster."""
    names = {name for key in STARTED_UNIT_PROPERTIES for name in unit.get(key, "").split()}
    if unit.get("Accept") == "yes":
        names.add(get_connection_service(unit["Id"]))
    return {name for name in names if name.endswith(STARTING_UNIT_SUFFIXES)}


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

    def is_own(unit: UnitProperties) -> bool:
        is_init_script = unit["SourcePath"].startswith("/etc/init.d/")
        path = unit["SourcePath"] if is_init_script else unit["FragmentPath"]
        if {path, path.removeprefix("/usr")}.intersection(shipped):
            return True
        is_generated = path.startswith(("/run/", f"{UNIT_DIR}/snap."))
        return bool(path) and not is_generated and path.removeprefix("/usr") not in packaged

    def starts_at_boot(unit: UnitProperties) -> bool:
        keys = ("WantedBy", "RequiredBy", "UpheldBy")
        starters = [name for key in keys for name in unit.get(key, "").split()]
        targets = show_all_properties({name for name in starters if name.endswith(".target")})
        return not all(map(is_own, targets))

    enabled = {link.name for link in Path(UNIT_DIR).glob("active.target.[ruw]*/*.*")}
    roots = {name for name in (*listed, *enabled) if "@." not in name}
    found: dict[str, UnitProperties] = {}
    on_every_node = []
    visited: set[str] = set()
    pending = roots
    while pending := {name for name in pending if not name.startswith(CLUSTER_UNIT_PREFIXES)}:
        units = show_all_properties(pending)
        is_dependency = bool(visited)
        visited |= pending
        pending = set()
        for unit in units:
            # The targets of the operating system, and what they start, are there on every node.
            is_system_target = unit["Id"].endswith(".target") and not is_own(unit)
            if is_system_target or (is_dependency and starts_at_boot(unit)):
                if unit["Id"].endswith(".service") and is_own(unit):
                    on_every_node.append(unit["Id"])
                continue
            found[unit["Id"]] = unit
            pending |= list_units_started_by(unit) - visited
    own = [unit for name, unit in found.items() if name.endswith(".service") and is_own(unit)]
    accepting = [name for name, unit in found.items() if unit.get("Accept") == "yes"]
    # The drop-in of a template applies to all of its instances.
    sockets = {get_connection_service(name): re.sub(r"@.*\.", "@.", name) for name in accepting}
    return StartedUnits(list(found), own, sockets, on_every_node)
