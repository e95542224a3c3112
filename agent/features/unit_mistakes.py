"""Warns of mistakes in the service's units that would show only at a failover or a crash."""

import logging
import re
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path

from agent.features.periodic_check import PeriodicCheck
from agent.rules.effects import CycleResult
from agent.service.dropped_units import list_dropped_units
from agent.service.records import enabled_units, has_cluster_drop_in, known_units, linked_units
from agent.service.systemd import ACTIVE_TARGET, DISK_UNIT, show_units
from agent.service.unit_files import resolve_unit_alias, scan_units_part_of
from agent.util.bounded_commands import run_command
from agent.util.files import read_optional_text
from agent.util.http_types import RequestError
from agent.util.node_warning import PUBLISH_COMMAND, NodeWarning
from agent.util.paths import Paths
from agent.util.systemctl import run_systemd_command
from agent.util.unit_properties import parse_show_output

DOCKER_RESTART_POLICY_PATTERN = re.compile(
    r"\brestart[:= ]+[\"']?(always|unless-stopped|on-failure)"
)


def find_unenabled_units(paths: Paths) -> Iterator[NodeWarning]:
    """Yield a warning for each unit that has `PartOf=active.target`, but is not enabled.

    `active.target` runs the service on the active node. Such a unit would stop with the target, but
    never start with it.
    """
    part_of_target = {name for name, _ in scan_units_part_of(paths, [ACTIVE_TARGET])}
    # The shared disk's unit is enabled automatically if the cluster has such a disk.
    enabled = {resolve_unit_alias(paths, name) for name in (*enabled_units(paths), DISK_UNIT)}
    # An enabled timer or socket starts the service that has the same name.
    triggered = {f"{name.rpartition('.')[0]}.service" for name in enabled}
    # An earlier version of the service had these units, and the current one has disabled them.
    obsolete = list_dropped_units(paths)
    for name in sorted(part_of_target - enabled - triggered - obsolete):
        is_template = "@." in name  # Only the instances of a template are enabled.
        is_needed_on_every_node = has_cluster_drop_in(paths, name)
        if not is_template and not is_needed_on_every_node:
            yield NodeWarning(
                "unit_never_starts",
                f"{name} is not enabled, so it will not start when the node becomes active",
                f"run `systemctl add-wants {ACTIVE_TARGET} {name}`",
            )


def read_referenced_yaml_files(paths: Paths, unit_properties: str) -> list[str]:
    """Return the text of each YAML file that a unit may use to configure Docker Compose.

    `unit_properties` is the output of `systemctl show`, with the unit's command lines and working
    directory. Each absolute path in it is read if it is a YAML file, or searched for Compose files
    if it is a directory.
    """
    texts = []
    for relative_path in re.findall(r"/([^\s;'\"]+)", unit_properties):
        path = Path(paths.root, relative_path)
        for file in (path, *path.glob("*compose*.y*ml")):
            if file.suffix in (".yml", ".yaml"):
                texts.append(read_optional_text(file) or "")
    return texts


def find_docker_restart_policies(paths: Paths) -> Iterator[NodeWarning]:
    """Yield a warning for each unit whose container Docker would restart on a passive node.

    Docker applies a restart policy without asking systemd, so the container could run on two nodes.
    The policy is searched for in each unit's command lines and Compose files.

    Raises `RequestError` if systemd does not answer.
    """
    names = known_units(paths)
    if not names:
        return
    property_option = "--property=Id,WorkingDirectory,ExecStart,ExecStartPost"
    _, output = run_command(["systemctl", "show", property_option, "--", *names])
    for unit in parse_show_output(output):
        properties = "\n".join(unit.values())
        configuration = "\n".join([properties, *read_referenced_yaml_files(paths, properties)])
        if "docker" in properties and DOCKER_RESTART_POLICY_PATTERN.search(configuration):
            unit_name = unit.get("Id", "a unit")
            yield NodeWarning(
                "container_restarts",
                f"Docker would restart the container of {unit_name} after a crash, even on a"
                " passive node",
                f'set restart: "no" for the container, and run {PUBLISH_COMMAND}',
            )


def read_shared_disk_bind_paths(paths: Paths, unit_name: str) -> set[str]:
    """Return the directories that a unit's `BindPaths=` takes from the shared disk."""
    output = run_systemd_command("systemctl", "show", "-P", "BindPaths", "--", unit_name)
    # Each entry has the form [-]SOURCE:DESTINATION[:OPTIONS].
    entries = [entry.lstrip("-").split(":") for entry in output.split()]
    disk = f"/{paths.shared_disk.relative_to(paths.root)}"
    return {entry[1] for entry in entries if len(entry) > 1 and entry[0].startswith(disk)}


def find_ineffective_binds(paths: Paths, unit_names: Iterable[str]) -> Iterator[NodeWarning]:
    """Yield a warning for each `BindPaths=` that fails to put a directory on the shared disk.

    The setting applies only to the unit that has it. On a wrapper such as Debian's
    postgresql.service, it does not reach the server that the wrapper starts.

    Raises `OSError` if systemd does not answer.
    """
    units = show_units(unit_names)
    for name, unit in units.items():
        if not unit.is_wrapper:
            continue
        directories = read_shared_disk_bind_paths(paths, name)
        if not directories:
            continue
        for server in sorted(unit.related("Wants", "ConsistsOf") & units.keys()):
            if not server.endswith(".service"):
                continue
            for directory in sorted(directories - read_shared_disk_bind_paths(paths, server)):
                yield NodeWarning(
                    "disk_bind_ineffective",
                    f"{server} still stores {directory} on the local disk, because BindPaths= in"
                    f" {name} does not apply to it",
                    "remove that setting, and run `active-passive shell active -- python3"
                    f" /etc/bootstrap/disk.py copy {shlex.quote(directory)}`",
                )


class UnitMistakesFeature(PeriodicCheck):
    """Reads the configuration of the service's units."""

    interval_seconds = 600.0

    def is_due(self, result: CycleResult) -> bool:
        """Return whether to check now. A setup script may not have enabled its units yet."""
        return not result.context.problems.unfit_reason and super().is_due(result)

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield warnings about mistakes in the service's units that a failover would expose.

        A unit may never start, Docker may restart a container on a passive node, or data may stay
        on the local disk.
        """
        yield from find_unenabled_units(self.paths)
        uses_shared_disk = DISK_UNIT in linked_units(self.paths)
        try:
            yield from find_docker_restart_policies(self.paths)
            if uses_shared_disk:
                yield from find_ineffective_binds(self.paths, known_units(self.paths))
        except (OSError, RequestError) as error:
            # Only log this, because another feature warns if systemd keeps failing to answer.
            logging.warning("Could not read the settings of the service's units: %s", error)
