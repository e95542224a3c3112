"""Makes each service whose unit file is in `files` a part of the service, whoever starts it.

The installer only lists these units. generator.sh guards them, and the agent stops them.
"""

import contextlib
import re
import time
from collections import defaultdict
from collections.abc import Collection, Iterator
from pathlib import Path

from agent.service.dependency_table import STARTED_BY_PROPERTIES
from agent.service.dropped_units import list_dropped_units
from agent.service.membership import (
    Tie,
    describe_units,
    get_connection_service,
    list_units_started_by,
    name_any_instance,
    query_members,
)
from agent.service.systemd import ACTIVE_TARGET, Units, get_template_name
from agent.service.unit_files import list_installation_directories
from agent.util.files import read_optional_text
from agent.util.paths import SHIPPED_UNITS_PATH, Paths
from agent.util.programs import run_program
from agent.version.install.own_files import install_files
from agent.version.install.own_units import list_service_roots, read_packaged_paths

SHIPPED_UNIT_PATTERN = re.compile(
    r"/(?:etc|lib|usr/lib|usr/local/lib)/systemd/system/([^/]+\.(?:service|socket|timer|path|target))"
)
UDEV_RULE_PATTERNS = ("etc/udev/rules.d/*.rules", "lib/udev/rules.d/*.rules")
JOURNAL_SECONDS = 30
UNIT_START_MESSAGE_IDS = ("7d4958e842da4a758f6c1cdc7b36dcc5", "39f53479d3a045ac8e11786248231fbf")
"""systemd logs these when the start of a unit begins, and when it has ended."""


def list_unit_files_in(shipped: Collection[str]) -> set[str]:
    """Return the units whose files are among these paths, unless they replace a package's."""
    names = {match[1] for match in map(SHIPPED_UNIT_PATTERN.fullmatch, shipped) if match}
    packaged: set[str] = set()
    for path in map(Path, read_packaged_paths() if names else ()):
        if path.parent.name == "system":
            packaged.add(path.name)
        elif path.parent.name == "init.d":
            packaged.add(f"{path.name}.service")
    return {name for name in names if packaged.isdisjoint((name, get_template_name(name)))}


def describe_shipped_units(names: Collection[str]) -> Units:
    """Query the units. For a template, also query its loaded instances and its socket."""
    queried = set(map(name_any_instance, names))
    for prefix, _, suffix in (name.partition("@.") for name in names if "@." in name):
        queried |= {f"{prefix}@*.{suffix}", f"{prefix}.socket"}
    return describe_units(queried, None)


def list_units_of_devices(paths: Paths) -> Iterator[str]:
    """Yield the services that udev's rules name. systemd knows only the attached devices."""
    for pattern in UDEV_RULE_PATTERNS:
        for path in Path(paths.root).glob(pattern):
            rules = re.sub(r"(?m)^\s*#.*", "", read_optional_text(path) or "")
            yield from re.findall(r"""[^\s"'=]+\.service\b""", rules)


def list_start_edges(paths: Paths, units: Units) -> Iterator[tuple[str, str]]:
    """Yield each unit that can be started, with the unit that starts it.

    The starter is "" for one that is never a part of the service, such as a failure or a device.
    """
    for name, unit in units.items():
        yield from ((name, other) for other in unit.related(*STARTED_BY_PROPERTIES, "RequisiteOf"))
        # systemd does not show the inverse of a dependency while the other unit is not loaded.
        yield from ((other, name) for other in list_units_started_by(unit))
        yield from ((handler, "") for handler in unit.related("OnFailure"))
        if unit["OnFailureOf"] or unit["BusName"] or unit.is_cluster_infrastructure:
            yield name, ""
        if unit["Accept"] == "yes":  # The service of a connection goes wherever its socket does.
            yield get_connection_service(name), ""
    for directory in list_installation_directories(paths):
        for suffix in ("wants", "requires", "upholds"):
            yield from ((link.name, link.parent.stem) for link in directory.glob(f"*.{suffix}/*"))
    yield from ((name, "") for name in list_units_of_devices(paths))


def select_units_of_service(
    names: Collection[str], units: Units, roots: Collection[str], started: Collection[str] = ()
) -> set[str]:
    """Return those of the shipped units that nothing outside the service starts or has started."""
    paths = Paths()
    members = query_members(listed=roots)
    insiders = {name for name, member in members.items() if Tie.ACTIVE_ONLY in member.ties}
    insiders |= {ACTIVE_TARGET, *list_dropped_units(paths)}
    units = {name: member.unit for name, member in members.items()} | dict(units)

    def get_file_name(name: str) -> str:
        return name if name in names else get_template_name(name)

    starters = defaultdict[str, set[str]](set)
    for name, starter in (*list_start_edges(paths, units), *((name, "") for name in started)):
        if starter not in insiders:
            starters[get_file_name(name)].add(get_file_name(starter))
    # This leaves out an alias, and a unit that is masked or invalid.
    selected = {get_file_name(name) for name, unit in units.items() if unit.is_loaded} & {*names}
    while outside := {name for name in selected if not starters[name] <= selected}:
        selected -= outside
    return selected


def list_units_started_since(unix_time: float) -> list[str]:
    """Return the started units that the journal knows of. systemd forgets those that end."""
    matches = (f"MESSAGE_ID={each}" for each in UNIT_START_MESSAGE_IDS)
    options = ("--quiet", "--boot", f"--since=@{unix_time:.6f}", "--output=cat")
    query = ("journalctl", *options, "--output-fields=UNIT", "_PID=1", *matches)
    with contextlib.suppress(OSError):
        run_program("journalctl", "--sync", timeout_seconds=JOURNAL_SECONDS)
        return run_program(*query, timeout_seconds=JOURNAL_SECONDS, capture_stdout=True).split()
    return []


def stop_shipped_units(names: Collection[str], roots: Collection[str]) -> None:
    """Stop the shipped units that only a command has started, to see which the script starts."""
    run_program("systemctl", "daemon-reload")
    units = describe_shipped_units(names)
    running = [name for name, unit in units.items() if unit.is_up or unit.is_activating]
    selected = select_units_of_service(names, units, roots) if running else set()
    if running := [name for name in running if selected & {name, get_template_name(name)}]:
        print(f"Stopping {', '.join(running)}, which nothing on this node has enabled.")
        run_program("systemctl", "stop", "--", *running)


@contextlib.contextmanager
def list_shipped_services(listed: Collection[str], shipped: Collection[str]) -> Iterator[None]:
    """Wrap the setup script, and afterwards list the shipped services for generator.sh.

    `shipped` has the paths in `files`. The caller has removed the list of the previous version, and
    reloads systemd afterwards. Raises `OSError`.
    """
    names = list_unit_files_in(shipped)
    if not any(name.endswith(".service") for name in names.difference(listed)):
        yield
        return
    stop_shipped_units(names, list_service_roots(listed))
    began_at = time.time()
    yield
    run_program("systemctl", "daemon-reload")
    names = list_unit_files_in(shipped)  # The script may have installed packages.
    units = describe_shipped_units(names)
    started = [name for name, unit in units.items() if unit.is_up or unit.is_activating]
    started += list_units_started_since(began_at)
    roots = list_service_roots(listed)
    selected = select_units_of_service(names, units, roots, started) - roots
    text = "".join(f"{name}\n" for name in sorted(selected) if name.endswith(".service"))
    install_files(Path("/"), {SHIPPED_UNITS_PATH: text.encode()})
