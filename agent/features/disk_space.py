"""Warns if the shared disk or the node's system disk is running out of space."""

from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.util.clocks import read_raw_clock
from agent.util.disk_usage import (
    list_shared_disk_warnings,
    list_system_disk_warnings,
    measure_shared_disk_percent,
)
from agent.util.node_warning import NodeWarning
from agent.util.state_file import StateFile

MAX_MEASUREMENT_AGE_SECONDS = 600


class SharedDiskSpace(NamedTuple):
    """The warnings from when this node last had the shared disk mounted."""

    warnings: Annotated[tuple[NodeWarning, ...], "warnings"] = ()
    measured_at: Annotated[float, "at"] = 0.0  # This is on the raw monotonic clock.


class DiskSpaceFeature(Feature):
    """Measures the disks in every cycle, because a node may hold the shared disk only briefly."""

    def start_run(self) -> None:
        """Load the last measurement of the shared disk."""
        self.saved = StateFile(self.paths.runtime_dir / "disk_space.json", SharedDiskSpace())

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Update the saved warning that the shared disk is full or nearly full.

        Only the active node mounts the disk and can measure it. But a service that fails on a full
        disk keeps failing over, and often no node has the disk mounted. So a node keeps its last
        warning for a while, as long as the outage lasts.
        """
        now = read_raw_clock()
        used_percent = measure_shared_disk_percent(self.paths) if result.state.has_role else None
        has_expired = now - self.saved.value.measured_at > MAX_MEASUREMENT_AGE_SECONDS
        if used_percent is not None:
            warnings = tuple(list_shared_disk_warnings(used_percent))
            self.saved.save(SharedDiskSpace(warnings, now) if warnings else SharedDiskSpace())
        elif has_expired or not result.cluster_outage:
            self.saved.save(SharedDiskSpace())
        return {}  # This feature adds no keys to status.json.

    def list_warnings(self, _: CycleResult) -> list[NodeWarning]:
        """Return a warning for each disk that is full or nearly full."""
        return [*self.saved.value.warnings, *list_system_disk_warnings(self.paths)]

    def find_problems(self) -> list[NodeWarning]:
        """Return a warning for each disk that is full. One that is nearly full fails no check."""
        found = list_shared_disk_warnings(measure_shared_disk_percent(self.paths))
        found += list_system_disk_warnings(self.paths)
        return [warning for warning in found if warning.code in ("disk_full", "system_disk_full")]
