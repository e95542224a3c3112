"""Lets another node serve while this one cannot find out whether its service runs."""

from collections.abc import Iterator, Mapping
from typing import Annotated, Any, NamedTuple

from agent.protocol.context import ClusterContext
from agent.rules.effects import CycleResult
from agent.runtime.feature import FitnessCheck
from agent.runtime.takeover import add_takeover_blocker
from agent.service.records import read_service_record
from agent.service.service_status import ServiceState
from agent.util.clocks import read_raw_clock
from agent.util.node_warning import NodeWarning
from agent.util.reason import Reason
from agent.util.state_file import StateFile

MIN_UNKNOWN_SECONDS = 10  # A busy systemd may miss a query or two, such as during a reload.
MAX_UNKNOWN_SECONDS = 30
MIN_UNKNOWN_CYCLES = 1.5  # A long cycle may have only one query, and one miss proves nothing.
SERVICE_UNKNOWN_REASON = Reason(
    "service_unknown", "the agent cannot find out whether the service runs"
)
SERVICE_UNKNOWN_WARNING = NodeWarning(
    "service_unknown",
    SERVICE_UNKNOWN_REASON.message,
    "to see whether systemd responds, run `systemctl status active.target`",
    blocks_takeover=True,  # A node asks for votes only if it knows that its service is stopped.
)


class UnknownSpell(NamedTuple):
    """Since when, on the raw monotonic clock, the state of the service has been unknown."""

    began_at: Annotated[float | None, "since"] = None
    # These stops did not hold the role when the state was last known.
    minor_stops: Annotated[tuple[str, ...], "minor_stops"] = ()


class ServiceStatusFeature(FitnessCheck):
    """Publishes the warnings about the service's units, and notices an unknown state."""

    def start_run(self) -> None:
        """Load since when the state has been unknown."""
        self.spell = StateFile(self.paths.runtime_dir / "service_unknown.json", UnknownSpell())

    def is_unknown_for_too_long(self) -> bool:
        """Return whether the state has been unknown for long enough to let another node serve."""
        began_at = self.spell.value.began_at
        limit = min(max(self.settings.start_seconds / 2, MIN_UNKNOWN_SECONDS), MAX_UNKNOWN_SECONDS)
        limit = max(limit, MIN_UNKNOWN_CYCLES * self.settings.timing.look_seconds)
        return began_at is not None and read_raw_clock() - began_at >= limit

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Make this node a last resort, so that it keeps serving only if no other node is fit."""
        if not self.is_unknown_for_too_long():
            return context
        context = add_takeover_blocker(context, [SERVICE_UNKNOWN_WARNING])
        # An operator who has stopped the service may be restoring its data.
        stopped_units = read_service_record(self.paths).manually_stopped_units
        is_held = any(name not in self.spell.value.minor_stops for name in stopped_units)
        if context.problems.avoid_reason or is_held:
            return context
        problems = context.problems._replace(avoid_reason=SERVICE_UNKNOWN_REASON)
        return context._replace(problems=problems)

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Record when the state of the service becomes unknown, or known again."""
        observation = result.view.observation
        service = observation.service
        if service.state != ServiceState.UNKNOWN:
            minor_stops = set(service.manually_stopped_units).difference(service.stopped_units)
            self.spell.save(UnknownSpell(minor_stops=tuple(sorted(minor_stops))))
        elif self.spell.value.began_at is None:
            self.spell.save(self.spell.value._replace(began_at=observation.now_seconds))
        return {}

    def list_warnings(self, result: CycleResult) -> Iterator[NodeWarning]:
        """Yield the warnings about the service's units, or that their state is unknown."""
        yield from result.view.observation.service.warnings
        if self.is_unknown_for_too_long():
            yield SERVICE_UNKNOWN_WARNING
