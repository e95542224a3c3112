"""Run slow tasks in background threads, so that they cannot delay the election."""

import queue
import sys
import threading
from collections.abc import Callable
from typing import Any, Generic, TypeVar

import requests

from agent.util.http_client import create_session
from agent.util.http_types import RequestError

TaskResult = TypeVar("TaskResult")


class BackgroundWorker(Generic[TaskResult]):
    """A thread that runs one task at a time, with an HTTP session that stays open between them."""

    def __init__(self) -> None:
        self.is_pending = False  # A task was submitted, and its result has not been collected.
        self._has_thread = False
        self._tasks: queue.SimpleQueue[Callable[[requests.Session], TaskResult]] = (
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
        self._tasks.put(lambda _: sys.exit())

    def _run_tasks(self) -> None:
        """Run the submitted tasks in turn, and queue each result or `RequestError` for `result`."""
        with create_session() as session:
            while True:
                task = self._tasks.get()
                try:
                    self._results.put(task(session))
                except RequestError as error:
                    self._results.put(error)


class BackgroundTasks:
    """A group of background workers that are shut down together."""

    def __init__(self) -> None:
        self._workers: list[BackgroundWorker[Any]] = []

    def create_worker(self) -> BackgroundWorker[Any]:
        """Add a worker to the group. Its thread starts with its first task."""
        worker: BackgroundWorker[Any] = BackgroundWorker()
        self._workers.append(worker)
        return worker

    def shutdown(self) -> None:
        """End the threads of all workers once they have finished their tasks."""
        for worker in self._workers:
            worker.shutdown()
