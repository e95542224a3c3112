"""Records that a service has run in the cluster, after which this node's local data may be stale.

`disk.py` then refuses to copy that data to the shared disk. The record is kept even without a disk,
because the cluster may get one later.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.runtime.feature import FitnessCheck
from agent.service.systemd import DISK_UNIT
from agent.util.containment import contain
from agent.util.files import write_atomic

SERVICE_HAS_RUN_NAME = "service-has-run"


def has_service(units: Iterable[str], installed_version: str | None) -> bool:
    """Return whether a node with these units and this version has a service.

    The unit that only mounts the shared disk is none. A service needs no unit, because it may
    consist of pages in the node's Apache.
    """
    return bool(installed_version) or any(unit != DISK_UNIT for unit in units)


def is_service_running_in_cluster(result: CycleResult) -> bool:
    """Return whether the active node, which may be a peer, runs a service for clients."""
    context = result.context
    if result.state.role == RolePhase.SERVING:
        return has_service(context.service.enabled_units, context.application.installed_version)
    return any(
        has_service(marker.enabled_units, marker.installed_version)
        for marker in result.view.markers.values()
        if marker.is_active and marker.is_serving
    )


class StaleDataFeature(FitnessCheck):
    """Creates the flag file that keeps stale data off the shared disk."""

    def start_run(self) -> None:
        """Find out whether a service has ever run."""
        self.flag = self.paths.config_dir / SERVICE_HAS_RUN_NAME
        # The file `joined` marks a machine that existed before it became a node. Such a machine may
        # have old data, so it always counts as having run a service.
        is_joined = (self.paths.config_dir / "joined").exists()
        self.has_service_run = is_joined or self.flag.exists()

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Create the flag once any node runs a service. After an error, the next cycle tries."""
        if not self.has_service_run and is_service_running_in_cluster(result):
            with contain("save_service_has_run"):
                write_atomic(self.flag, "", sync=True)
                self.has_service_run = True
        return {}
