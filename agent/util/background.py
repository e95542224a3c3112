"""Run slow tasks in background threads, so that they cannot delay the election."""

import queue
import threading
from collections.abc import Callable
from typing import Any, Generic, TypeVar

import requests

from agent.util.containment import contain
from agent.util.http_client import create_session
from agent.util.http_types import RequestError

TaskResult = TypeVar("TaskResult")


class BackgroundWorker(Generic[TaskResult]):
    """A thread that runs one task at a time, with an HTTP session that stays open between them."""

    def __init__(self, task_name: str) -> None:
        self.task_name = task_name  # A warning has this name if a task fails unexpectedly.
        self.is_pending = False  # A task was submitted, and its result has not been collected.
        self._has_thread = False
        self._session: requests.Session | None = None
        # None tells the thread to end.
        self._tasks: queue.SimpleQueue[Callable[[requests.Session], TaskResult] | None] = (
            queue.SimpleQueue()
        )
        self._results: queue.SimpleQueue[TaskResult | RequestError] = queue.SimpleQueue()

    def submit(self, task: Callable[[requests.Session], TaskResult]) -> None:
        """Start a task without waiting for its result."""
        self.is_pending = True
        if not self._has_thread:
            self._has_thread = True
            threading.Thread(target=self._run_tasks, daemon=True).start()
        self._tasks.put(task)

    def result(self, timeout_seconds: float) -> TaskResult | RequestError | None:
        """Collect what the pending task returned, or the `RequestError` that it raised.

        Returns None if no task is pending, or if it does not finish within the timeout.
        """
        if not self.is_pending:
            return None
        try:
            result = self._results.get(timeout=max(0.0, timeout_seconds))
        except queue.Empty:
            return None
        self.is_pending = False
        return result

    def shutdown(self) -> None:
        """End the thread once it has finished the tasks that were submitted."""
        self._tasks.put(None)

    def _run_tasks(self) -> None:
        """Run the submitted tasks in turn. Each gets a result, however it ends."""
        while task := self._tasks.get():
            result: TaskResult | RequestError = RequestError("the agent had an internal error")
            with contain(self.task_name):
                result = self._run_task(task)
            self._results.put(result)
        if self._session:
            self._session.close()

    def _run_task(
        self, task: Callable[[requests.Session], TaskResult]
    ) -> TaskResult | RequestError:
        """Return the result of a task, or the `RequestError` that it raised."""
        self._session = self._session or create_session()
        try:
            return task(self._session)
        except RequestError as error:
            return error


class BackgroundTasks:
    """A group of background workers that are shut down together."""

    def __init__(self) -> None:
        self._workers: list[BackgroundWorker[Any]] = []

    def create_worker(self, task_name: str) -> BackgroundWorker[Any]:
        """Add a worker to the group. Its thread starts with its first task."""
        worker: BackgroundWorker[Any] = BackgroundWorker(task_name)
        self._workers.append(worker)
        return worker

    def shutdown(self) -> None:
        """End the threads of all workers once they have finished their tasks."""
        for worker in self._workers:
            worker.shutdown()
