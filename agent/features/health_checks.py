"""The operator's health checks: a node that fails them leaves the role to others.

`health.sh` runs the checks, and writes what they find.
"""

import os
import re
import tempfile
from pathlib import Path

from agent.config.settings import AgentSettings
from agent.protocol.context import LocalStatus
from agent.runtime.feature import Feature
from agent.update.embedded_files import EMBEDDED_FILES
from agent.util.clocks import read_boot_clock
from agent.util.commands import run_command
from agent.util.files import read_optional_text
from agent.util.paths import Paths
from agent.util.reason import Reason, format_reason

BACKUP_FILE_PATTERN = re.compile(
    r"~$|\.(bak|old|new|swp|(dpkg|ucf|rpm).*)$"
)  # as for systemd and health.sh


def list_health_checks(paths: Paths) -> list[Path]:
    """The files of the operator's checks, without those that were set aside."""
    files = sorted(paths.config_dir.glob("health.d/[!.]*"))
    return [path for path in files if path.is_file() and not BACKUP_FILE_PATTERN.search(path.name)]


def find_non_executable_check(paths: Paths) -> Reason | None:
    """Which check was copied without its mode, or None. Notes may lie there, too."""
    for path in list_health_checks(paths):
        if not os.access(path, os.X_OK) and (read_optional_text(path) or "").startswith("#!"):
            why = f"its health check {path.name} does not run: give it mode 755"
            return Reason("health_check_not_run", why, check=path.name)
    return None


def find_health_failure(paths: Paths, settings: AgentSettings) -> Reason | None:
    """Which of the operator's health checks failed (health.sh), or None."""
    checks = sum(os.access(path, os.X_OK) for path in list_health_checks(paths))
    if not checks:
        return None
    result = re.match(r"(\d+\.?\d*) \d+ \d+ ([01])\n(.*)", read_optional_text(paths.health) or "")
    if not result:
        return Reason("health_unknown", "its health is not known yet")
    at_seconds, is_unhealthy, failure = result.groups()
    # The longest time that the checks take to find a node unhealthy.
    known_seconds = settings.unhealthy_after * (checks * settings.health_seconds + 6)
    if read_boot_clock() - float(at_seconds) > known_seconds:
        why = f"its health checks have told nothing for {known_seconds} s"
        return Reason("health_checks_silent", why)
    # As above: an old health.sh has the check's output behind these words.
    name, output, _ = failure.partition(" says: ")
    why, check = f"its health check {name}{output and ' failed'}", name.partition(" failed (")[0]
    return Reason("health_check_failed", why, check=check) if is_unhealthy == "1" else None


class HealthCheckFeature(Feature):
    """The last result of the checks."""

    def before_cycle(self, condition: LocalStatus) -> LocalStatus:
        """Say which check fails."""
        self.warning = format_reason(find_non_executable_check(self.paths))
        why = condition.unhealthy_reason or find_health_failure(self.paths, self.settings)
        return condition._replace(unhealthy_reason=why)

    def find_problem(self) -> Reason | None:
        """Run all checks once. Raises `Unanswered`."""
        with tempfile.TemporaryDirectory() as folder:
            health = Path(folder, "health")
            health.write_text("0 999 0 0\n\n", encoding="ascii")  # so one failure is enough
            script = EMBEDDED_FILES["health.sh"].replace("/run/bootstrap/health", str(health))
            script = script.replace("/etc/bootstrap", str(self.paths.config_dir))
            run_command(
                ["/bin/sh", "-c", script], timeout_seconds=1200
            )  # as health.service gives a round
            paths = Paths(self.paths.root)
            paths.health = health
            return find_health_failure(paths, self.settings) or find_non_executable_check(paths)
