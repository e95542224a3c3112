"""Warns about a health check that health.sh skips, and that therefore protects nothing."""

import os
import shlex
from collections.abc import Iterator

from agent.features.periodic_check import PeriodicCheck
from agent.fitness.health_checks import list_health_checks
from agent.util.files import read_optional_text
from agent.util.node_warning import NodeWarning


class SkippedHealthChecksFeature(PeriodicCheck):
    """Finds the scripts in health.d that cannot be run."""

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning for each broken link, and for each script that is not executable.

        Only files with a shebang count as scripts, because the directory may also contain notes.
        """
        for path in list_health_checks(self.paths):
            if not os.access(path, os.F_OK):
                yield NodeWarning(
                    "health_check_not_run",
                    f"the health check {path.name} is a link to a file that cannot be reached",
                    f"replace {path} with a copy of the script",
                )
            elif not os.access(path, os.X_OK) and (read_optional_text(path) or "").startswith("#!"):
                yield NodeWarning(
                    "health_check_not_run",
                    f"the health check {path.name} is not executable",
                    f"run `chmod 755 {shlex.quote(str(path))}`",
                )
