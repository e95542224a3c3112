"""Follows the watch of a start (agent/runtime/start_watch.py), and warns of what has escaped."""

from collections.abc import Iterator, Mapping
from typing import Any

from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.runtime.start_watch import (
    LATE_SCOPE_SECONDS,
    StartWatch,
    describe_escape,
    forget_start_watch,
    review_suspects,
    save_start_watch,
)
from agent.util.clocks import read_boot_clock
from agent.util.json_codec import read_json
from agent.util.node_warning import NodeWarning


class EscapedStartFeature(Feature):
    """Keeps the list of suspects current, from a start until the service has stopped."""

    escaped: tuple[str, ...] = ()

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Review the suspects, or end the watch if it has no more use."""
        self.escaped = ()
        watch: StartWatch | None = read_json(self.paths.start_watch, StartWatch)
        if watch is None:
            return {}
        if self.is_obsolete(watch, result):
            forget_start_watch(self.paths)
            return {}
        watch = review_suspects(self.paths, watch)
        save_start_watch(self.paths, watch)
        self.escaped = watch.escaped
        return {}

    def is_obsolete(self, watch: StartWatch, result: CycleResult) -> bool:
        """Return whether stop.sh will have nothing to kill for a watch."""
        election = result.state
        if not election.has_role:
            # stop.sh renames the first file to the second. This order cannot miss both.
            return not (self.paths.start_allowed_flag.exists() or self.paths.stopping_flag.exists())
        if election.term != watch.term:
            return True
        if not watch.served_at:
            # Otherwise, the end of the start was not recorded.
            is_restarting = result.context.application.is_switching
            return election.role == RolePhase.SERVING and not is_restarting
        return not watch.suspects and read_boot_clock() > watch.served_at + LATE_SCOPE_SECONDS

    def list_warnings(self, _: CycleResult) -> Iterator[NodeWarning]:
        """Yield a warning for the first escape. One container can have several groups."""
        yield from map(describe_escape, self.escaped[:1])
