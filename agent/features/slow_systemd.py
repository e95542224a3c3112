"""Warn about a standby whose queries of systemd keep timing out.

A node asks for votes only after a query has shown that its service is stopped. Such a standby
therefore takes over late or never, although `service_unknown` ends with each answer.
"""

from collections.abc import Iterator, Mapping
from typing import Annotated, Any, NamedTuple

from agent.packages.dpkg_database import is_dpkg_locked
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.service.records import is_setup_unfinished
from agent.update.os_patching import read_patch_progress
from agent.util.node_warning import NodeWarning
from agent.util.state_file import StateFile

MIN_QUERY_TIMEOUTS = 3  # A busy systemd may miss a query or two, such as during a reload.
QUERY_TIMEOUT_MEMORY_SECONDS = 120  # The count starts over after this long without a timeout.
SLOW_SYSTEMD_WARNING = NodeWarning(
    "systemd_slow",
    "systemd often does not answer the agent in time, so a failover to this node may be late",
    "to see what keeps the node busy, run `top -b -n 1`. A burstable VM may have used up its CPU"
    " credits",
)


class QueryTimeouts(NamedTuple):
    """The recent timeouts of queries about the service."""

    total: Annotated[int, "total"] = 0
    last_at: Annotated[float, "last"] = 0.0  # This is on the raw monotonic clock.


class SlowSystemdFeature(Feature):
    """Counts the queries that time out on a passive node."""

    def start_run(self) -> None:
        """Load the timeouts of earlier runs."""
        self.timeouts = StateFile(self.paths.runtime_dir / "query_timeouts.json", QueryTimeouts())

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Count a new timeout, or forget the earlier ones."""
        observation = result.view.observation
        timed_out_at = observation.service.timed_out_at
        total, last_at = self.timeouts.value
        if timed_out_at and timed_out_at > last_at:
            is_counted = not result.state.has_role and not self.is_installing()
            self.timeouts.save(QueryTimeouts(total + 1 if is_counted else total, timed_out_at))
        elif total and observation.now_seconds - last_at > QUERY_TIMEOUT_MEMORY_SECONDS:
            self.timeouts.save(QueryTimeouts(0, last_at))
        return {}

    def is_installing(self) -> bool:
        """Return whether an installation or an OS update may be keeping systemd busy."""
        return (
            is_setup_unfinished(self.paths)
            or is_dpkg_locked(self.paths)
            or read_patch_progress(self.paths).is_in_progress
        )

    def list_warnings(self, result: CycleResult) -> Iterator[NodeWarning]:
        """Yield the warning on a standby that has had several timeouts."""
        if self.timeouts.value.total >= MIN_QUERY_TIMEOUTS and not result.state.has_role:
            yield SLOW_SYSTEMD_WARNING
