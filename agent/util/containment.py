"""Keep an error outside the safety path from costing the node its active role.

All nodes run the same code on the same inputs, so an error that demotes one node demotes them all.
Every task that the election does not depend on therefore runs inside `contain`.
"""

import contextlib
import json
import logging
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, NamedTuple

from agent.util.files import write_atomic
from agent.util.json_codec import read_json, to_json
from agent.util.log import log_to_journal
from agent.util.node_warning import NodeWarning


class TaskError(NamedTuple):
    """A description of an exception that is safe to publish, unlike the exception's own message."""

    kind: Annotated[str, "kind"]  # The name of its class. This is "OSError" for all subclasses.
    description: Annotated[str, "description"]


TaskErrors = dict[str, TaskError]
"""The keys name the tasks. Agent versions compare them in a trial, so they must not change."""


class SavedTaskErrors(NamedTuple):
    """The errors of one pass of the main loop, and the build of the agent that had them."""

    build: Annotated[str, "build"]
    errors: Annotated[TaskErrors, "errors"]


def describe_error(error: BaseException) -> TaskError:
    """Describe an exception without quoting its message, which could contain a secret."""
    name = type(error).__name__
    kind = "OSError" if isinstance(error, OSError) else name
    if isinstance(error, OSError) and error.errno:
        return TaskError(kind, f"{error.filename or name}: {os.strerror(error.errno)}")
    return TaskError(kind, f"the agent had an internal error ({name})")


def read_task_errors(path: Path, build: str) -> TaskErrors:
    """Return the errors of an agent build's last pass. Those of another build are ignored."""
    saved: SavedTaskErrors | None = read_json(path, SavedTaskErrors)
    return saved.errors if saved and saved.build == build else {}


class TaskErrorLog:
    """The tasks that have failed in the current pass of the main loop, and in the one before."""

    def __init__(self) -> None:
        self.current: TaskErrors = {}
        self.previous: TaskErrors = {}

    @property
    def recent(self) -> TaskErrors:
        """The errors of both passes. Some tasks run only after a pass has written its status."""
        return self.previous | self.current

    def record(self, task: str, error: BaseException) -> None:
        """Remember the error of a task, and log it unless it merely repeats."""
        described = describe_error(error)
        is_new = self.recent.get(task) != described
        self.current[task] = described
        if is_new:
            logging.error("The task %s failed", task, exc_info=error)
            with contextlib.suppress(OSError, ValueError):  # The journal may be what has failed.
                log_to_journal(f"the task {task} failed: {described.description}", warning=True)

    def finish_pass(self, path: Path, build: str) -> None:
        """Begin a new pass, and save the last one's errors in case the agent exits now."""
        has_changed = self.current != self.previous
        self.previous = self.current
        self.current = {}
        if has_changed:
            write_atomic(path, json.dumps(to_json(SavedTaskErrors(build, self.previous))))

    def list_warnings(self) -> list[NodeWarning]:
        """Return a warning for each task that has failed recently."""
        return [
            NodeWarning(
                "task_failed",
                f"the agent's task {task} failed: {error.description}",
                "read the error with `tail -n 50 /var/log/bootstrap/logfile.log`, and fix its cause"
                " or publish another version of the agent",
            )
            for task, error in sorted(self.recent.items())
        ]


TASK_ERRORS = TaskErrorLog()
"""There is one log for the process, because tasks fail in any thread and at any depth."""


@contextlib.contextmanager
def contain(task: str) -> Iterator[None]:
    """End only this block after an error, which becomes a warning and fails an update's trial.

    Never use this around code that votes, renews the lease, publishes the probe, fences, or judges
    whether the node is fit to serve.
    """
    try:
        yield
    except (Exception, SystemExit) as error:  # noqa: BLE001 - This is the purpose of the guard.
        TASK_ERRORS.record(task, error)
