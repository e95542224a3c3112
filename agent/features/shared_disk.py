"""Warns before a failover if the service could not use the shared disk on this node.

The agent's sandbox has no access to the disk, so `disk.py` does the checking (agent/disk/).
"""

import contextlib
import shlex
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from agent.disk.findings import DISK_FINDINGS_NAME, PromotionFailure, read_disk_findings
from agent.protocol.context import ClusterContext
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.runtime.takeover import add_takeover_blocker
from agent.service.records import known_units, linked_units
from agent.service.systemd import DISK_UNIT, show_units
from agent.util.commands import run_command
from agent.util.http_types import RequestError
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths
from agent.util.systemctl import run_systemd_command

DISK_REFRESH_SECONDS = 60
DISK_CHECK_TIMEOUT_SECONDS = 90


def read_disk_binds(paths: Paths, unit_name: str) -> set[str]:
    """Return the directories that a unit's `BindPaths=` takes from the shared disk."""
    output = run_systemd_command("systemctl", "show", "-P", "BindPaths", "--", unit_name)
    # Each entry has the form [-]SOURCE:DESTINATION[:OPTIONS].
    entries = [entry.lstrip("-").split(":") for entry in output.split()]
    disk = f"/{paths.shared_disk.relative_to(paths.root)}"
    return {entry[1] for entry in entries if len(entry) > 1 and entry[0].startswith(disk)}


def describe_ineffective_binds(paths: Paths, unit_names: Iterable[str]) -> Iterator[str]:
    """Yield a warning for each `BindPaths=` that fails to put a directory on the shared disk.

    The setting applies only to the unit that has it. On a wrapper such as Debian's
    postgresql.service, it does not reach the server that the wrapper starts.

    Raises `OSError` if systemd does not answer.
    """
    units = show_units(unit_names)
    for name, unit in units.items():
        directories = read_disk_binds(paths, name) if unit.is_wrapper else set()
        if not directories:
            continue
        for server in sorted(unit.related("Wants", "ConsistsOf") & units.keys()):
            if not server.endswith(".service"):
                continue
            for directory in sorted(directories - read_disk_binds(paths, server)):
                yield (
                    f"{server} still stores {directory} on the local disk, because BindPaths= in"
                    f" {name} does not apply to it. Remove that setting, and on the active node run"
                    f" `python3 /etc/bootstrap/disk.py copy {shlex.quote(directory)}`"
                )


def lower_first_letter(text: str) -> str:
    """Return a sentence of `disk.py` in the form that a warning has."""
    return text[:1].lower() + text[1:]


class SharedDiskFeature(Feature):
    """Has `disk.py` check the shared disk, and publishes its findings as warnings."""

    def start_run(self) -> None:
        """Find out whether this node uses the shared disk."""
        self.has_disk = DISK_UNIT in linked_units(self.paths)
        self.active_peer_has_disk = False
        self.findings_path = self.paths.runtime_dir / DISK_FINDINGS_NAME
        self.disk_program = ["/usr/bin/python3", "-B", str(self.paths.config_dir / "disk.py")]

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Notice that the operator has run `disk.py enable` on the active node."""
        self.active_peer_has_disk = any(
            marker.is_active and DISK_UNIT in marker.enabled_units
            for marker in result.view.markers.values()
        )
        return {}

    def read_findings(self) -> Iterator[NodeWarning]:
        """Yield the findings that `disk.py` has saved, as warnings."""
        if not self.has_disk:
            return
        for code, message, remedy, failure in read_disk_findings(self.findings_path):
            # An outdated disk.py does not update the file.
            is_certain = failure == PromotionFailure.CERTAIN and not self.node.has_outdated_files
            yield NodeWarning(
                code,
                lower_first_letter(message),
                lower_first_letter(remedy),
                blocks_takeover=is_certain,
            )

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Keep this node out of planned moves if it is certain to fail in taking the disk."""
        return add_takeover_blocker(context, self.read_findings())

    def list_warnings(self, _: CycleResult) -> Iterator[NodeWarning]:
        """Yield the findings that `disk.py` has saved."""
        return self.read_findings()

    def finish_run(self) -> bool:
        """Start `disk.py` in the background if it has work to do, and return True.

        The result is always True, because False would count against a newly updated agent.
        """
        if self.node.has_outdated_files:  # An outdated disk.py may lack these commands.
            return True
        if self.has_disk and self.is_check_due():
            self.start_disk_program("refresh")
        elif not self.has_disk and self.active_peer_has_disk:
            self.start_disk_program("link-unit")
        return True

    def is_check_due(self) -> bool:
        """Return True once a minute, and always while there is a finding, to show a repair soon."""
        try:
            age_seconds = abs(time.time() - self.findings_path.stat().st_mtime)
        except OSError:
            return True
        return age_seconds >= DISK_REFRESH_SECONDS or bool(read_disk_findings(self.findings_path))

    def start_disk_program(self, subcommand: str) -> None:
        """Run a subcommand of `disk.py` outside the agent's sandbox, without waiting for it."""
        options = [
            "--unit=disk-refresh.service",
            "--description=Cluster: check the shared disk",
            # These two keep each start and stop out of the journal.
            "--property=SyslogLevel=notice",
            "--property=LogLevelMax=notice",
        ]
        with contextlib.suppress(OSError):  # The previous check may still be running.
            command = ["systemd-run", "--quiet", "--collect", "--no-block", *options]
            run_systemd_command(*command, *self.disk_program, subcommand)

    def find_problems(self) -> list[str]:
        """Check the shared disk immediately, and return why this node can't use it."""
        if not self.has_disk:
            return []
        problems = []
        try:
            # While this node's files await an update, its disk.py may lack the command `check`.
            if not self.node.has_outdated_files:
                command = [*self.disk_program, "check"]
                _, output = run_command(command, timeout_seconds=DISK_CHECK_TIMEOUT_SECONDS)
                problems += output.splitlines()
            # Report `BindPaths=` settings that fail to put the server's data on the shared disk.
            problems += describe_ineffective_binds(self.paths, known_units(self.paths))
        except (RequestError, OSError) as error:
            problems.append(f"Could not check the shared disk: {error}")
        return problems
