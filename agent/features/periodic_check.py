"""Run a check of the node at intervals in the background, and publish its warnings."""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from agent.protocol.context import ClusterContext
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.runtime.takeover import add_takeover_blocker
from agent.util.background import BackgroundWorker
from agent.util.clocks import read_raw_clock
from agent.util.node_warning import NodeWarning
from agent.util.state_file import StateFile

MAX_CHECK_SECONDS = 120


class CheckState(NamedTuple):
    """The last result of a periodic check. Times are on the raw monotonic clock."""

    finished_at: Annotated[float | None, "finished"] = None
    warnings: Annotated[tuple[NodeWarning, ...], "warnings"] = ()
    # Since when the check has outlasted each pass of the main loop that started it.
    hanging_since: Annotated[float | None, "hanging"] = None


UNSAVED_CHECK_RESULTS: dict[Path, CheckState] = {}
"""Finished checks, by state file. A slow check ends only after the pass that has started it."""


class PeriodicCheck(Feature):
    """A feature that only finds warnings. A subclass overrides `find_warnings`.

    The check runs at most once in each pass of the main loop, and also for `loader.py check`.
    """

    interval_seconds = 60.0

    def find_warnings(self) -> Iterable[NodeWarning]:
        """Check the node without changing it. This runs in a thread, so it may block."""
        raise NotImplementedError

    def start_run(self) -> None:
        """Load the result of the last check."""
        path = self.paths.runtime_dir / f"{type(self).__name__}.json"
        self.saved = StateFile(path, CheckState())
        self.checker: BackgroundWorker[None] = self.create_worker()
        self.has_started = False

    def is_due(self, result: CycleResult) -> bool:
        """Return whether to check now. An agent on trial must show that the check still works."""
        last = self.saved.value
        if last.finished_at is None or result.context.software.on_trial:
            return True
        # A repair should show quickly, so a check with a warning does not wait.
        return bool(last.warnings) or read_raw_clock() - last.finished_at >= self.interval_seconds

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Keep this node out of planned moves if the last check has found that it cannot serve."""
        return add_takeover_blocker(context, self.saved.value.warnings)

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Save the result of a finished check, and start the check if it is due."""
        self._collect_result(0)
        if not self.has_started and self.is_due(result):
            self.has_started = True
            self.checker.submit(lambda _: self._run_check())
        return {}

    def list_warnings(self, _: CycleResult) -> Iterator[NodeWarning]:
        """Yield the warnings of the last check, and one more if the check no longer finishes."""
        last = self.saved.value
        yield from last.warnings
        if last.hanging_since and read_raw_clock() - last.hanging_since > MAX_CHECK_SECONDS:
            yield NodeWarning(
                "task_hangs",
                f"the agent's task {type(self).__name__} does not finish",
                "check the node for a disk or a network share that does not respond",
            )

    def finish_run(self) -> bool:
        """Wait briefly for a check in progress, because the process may exit, and return True."""
        self._collect_result(self.settings.timing.optional_wait_seconds)
        if self.checker.is_pending and not self.saved.value.hanging_since:
            self.saved.save(self.saved.value._replace(hanging_since=read_raw_clock()))
        return True

    def find_problems(self) -> Iterable[NodeWarning]:
        """Run the check immediately, and return its warnings."""
        return self.find_warnings()

    def _run_check(self) -> None:
        """Check the node, and leave the result for the main thread to save."""
        warnings = tuple(self.find_warnings())
        UNSAVED_CHECK_RESULTS[self.saved.path] = CheckState(read_raw_clock(), warnings)

    def _collect_result(self, timeout_seconds: float) -> None:
        """Save the result of a running check. After an error, the check stays due."""
        self.checker.result(timeout_seconds)
        if state := UNSAVED_CHECK_RESULTS.pop(self.saved.path, None):
            self.saved.save(state)
