"""Keeps the role from moving to or from a node in the middle of an update of its service.

A package's scripts may dump the data before the update, and load it again afterwards. A promotion
in between would load this node's stale local data over the shared disk's.
"""

import time
from collections.abc import Iterator

from agent.packages.dpkg_database import is_dpkg_locked, read_last_change_time
from agent.packages.repair import PACKAGE_REPAIR_COMMAND
from agent.packages.service_packages import read_service_packages
from agent.protocol.context import ClusterContext
from agent.protocol.state import STARTING_OR_SERVING
from agent.rules.effects import CycleResult
from agent.runtime.feature import FitnessCheck
from agent.util.containment import contain
from agent.util.files import read_optional_text, try_write_atomic
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths
from agent.util.reason import Reason

MAX_DPKG_STEP_SECONDS = 600  # After this time, dpkg hangs, or waits for an answer.
MAX_DPKG_PAUSE_SECONDS = 10  # Without apt, nothing holds the lock between two calls of dpkg.
PACKAGE_REPAIR_REMEDY = f"let apt finish if it still runs. Otherwise run `{PACKAGE_REPAIR_COMMAND}`"


def find_half_installed_package(paths: Paths) -> Reason | None:
    """Return a reason that names a half-installed package of the service, or None."""
    for package in read_service_packages(paths).values():
        if package.is_half_installed:
            message = f"the package {package.name} is only half installed"
            return Reason("package_half_installed", message, package=package.name)
    return None


def is_installation_advancing(paths: Paths) -> bool:
    """Return whether dpkg is at work, and has finished a step recently."""
    limit_seconds = MAX_DPKG_STEP_SECONDS if is_dpkg_locked(paths) else MAX_DPKG_PAUSE_SECONDS
    return abs(time.time() - read_last_change_time(paths)) < limit_seconds


class PackageInstallationFeature(FitnessCheck):
    """Follows the installation of the service's packages."""

    # This is the half-installed package that the current cycle has found, if any.
    half_installed: Reason | None = None

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Keep the active role from moving while a package of the service is half installed.

        A passive node becomes unfit for promotion. An active node postpones a planned handover
        while dpkg makes progress, because the package's scripts may be converting the shared data.
        """
        if self.node.role not in STARTING_OR_SERVING:
            self.half_installed = find_half_installed_package(self.paths)
            reason = context.problems.unfit_reason or self.half_installed
            return context._replace(problems=context.problems._replace(unfit_reason=reason))
        # An error in reading dpkg's database must not demote the node, so turn it into a warning.
        with contain(type(self).__name__):
            self.half_installed = find_half_installed_package(self.paths)
            if self.half_installed and is_installation_advancing(self.paths):
                return context._replace(service=context.service._replace(delays_handover=True))
        return context

    def finish_run(self) -> bool:
        """Tell the wrapper of dpkg which packages belong to the service."""
        path = self.paths.runtime_dir / "service_packages"
        text = "".join(f"{name}\n" for name in read_service_packages(self.paths))
        if text != (read_optional_text(path) or ""):
            try_write_atomic(path, text)
        return True

    def list_warnings(self, _: CycleResult) -> Iterator[NodeWarning]:
        """Yield a warning if an installation will not end by itself."""
        if self.half_installed:
            yield from self.find_problems()

    def find_problems(self) -> Iterator[NodeWarning]:
        """Yield a warning if an installation will not end by itself."""
        reason = find_half_installed_package(self.paths)
        if reason and not is_installation_advancing(self.paths):
            yield NodeWarning("package_half_installed", reason.message, PACKAGE_REPAIR_REMEDY)
