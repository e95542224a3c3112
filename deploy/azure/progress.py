"""What `azure up` shows of its steps: a clock for each that runs, a line for each that ends."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import click
from azure.core.exceptions import AzureError
from rich.progress import Progress, TaskID

from deploy import Refusal


class Watch:
    """What is under way, and what came of the rest."""

    def __init__(self, progress: Progress, *, asks: bool) -> None:
        self.progress, self.asks, self.clocks = progress, asks, dict[str, TaskID]()
        self.running: dict[str, float] = {}  # since when, on the monotonic clock
        self.seconds: dict[str, float] = {}  # how long each step took that is done
        self.failed: dict[str, Exception] = {}

    def begin(self, name: str) -> None:
        """A step begins, or is tried again."""
        if name not in self.running:
            self.running[name] = time.monotonic()
            self.clocks[name] = self.progress.add_task(name, total=None)

    def end(self, name: str, outcome: str | Exception) -> None:
        """A step is done, or `outcome` has ended it. What was left as it is, is worth no line."""
        seconds = time.monotonic() - self.running.pop(name)
        self.progress.remove_task(self.clocks.pop(name))
        if isinstance(outcome, Exception):
            self.failed[name], outcome = outcome, "FAILED"
        else:
            self.seconds[name] = round(seconds, 1)
        if outcome != "left":
            self.progress.console.print(f"{seconds:6.1f} s  {outcome:10}  {name}")

    def agrees(self, question: str) -> bool:
        """Whether the operator says yes. No clock writes over the question."""
        self.progress.stop()
        try:
            return self.asks and click.confirm(question)
        except click.Abort:  # nobody is there
            return False
        finally:
            self.progress.start()

    @contextmanager
    def step(self, name: str, outcome: str) -> Iterator[None]:
        """What is done within the block."""
        self.begin(name)
        try:
            yield
        except (AzureError, Refusal, OSError) as error:
            self.end(name, error)
            raise
        self.end(name, outcome)
