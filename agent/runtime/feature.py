"""The door between a run and its features. Only `loader.py` knows which there are."""

from collections.abc import Mapping
from typing import Any

from agent.protocol.context import LocalStatus
from agent.rules.effects import CycleResult
from agent.runtime.executor import EffectExecutor
from agent.util.background import BackgroundTasks
from agent.util.reason import Reason


class Feature:
    """It does nothing, and a feature replaces the methods that it needs."""

    def __init__(self, machine: EffectExecutor, background: BackgroundTasks, until: float) -> None:
        """`until`: the end of this run by `time.monotonic()`, 0 if it only checks."""
        self.executor, self.background, self.run_deadline = machine, background, until
        self.paths, self.settings = machine.paths, machine.settings
        self.warning = ""  # for the journal, as long as it is so
        self.start_run()

    def start_run(self) -> None:
        """Begin a run with what the last one has left."""

    def before_cycle(self, condition: LocalStatus) -> LocalStatus:
        """What counts in the next look. Keep what other features say: `condition.unfit or why`."""
        return condition

    def after_cycle(self, outcome: CycleResult) -> Mapping[str, Any]:  # noqa: ARG002 - others read it
        """Take in how the look went. Returns entries of `status.json`."""
        return {}

    def finish_run(self) -> bool:
        """Finish at the end of the run. False while something on trial has not worked yet."""
        return True

    def find_problem(self) -> Reason | None:
        """What `loader.py check` finds wrong, or None. It changes nothing."""
        return None
