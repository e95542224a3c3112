"""Run slow tasks in background threads, so that they cannot delay the election."""

import contextlib
import queue
import sys
import threading
from collections.abc import Callable
from typing import Any

import requests

from agent.util.http_client import create_session
from agent.util.http_types import RequestError

BackgroundTask = Callable[[requests.Session], Any]


class BackgroundTasks:
    """Asks in threads: for each name one question at a time, over a connection that stays open."""

    def __init__(self) -> None:
        self.pending: set[str] = set()  # names whose answer was not taken yet
        self._task_queues: dict[str, queue.SimpleQueue[BackgroundTask]] = {}
        self._result_queues: dict[str, queue.SimpleQueue[Any]] = {}

    def submit(self, name: str, question: BackgroundTask) -> None:
        """Ask, without waiting for the answer."""
        self.pending.add(name)
        if name not in self._task_queues:
            self._task_queues[name], self._result_queues[name] = (
                queue.SimpleQueue(),
                queue.SimpleQueue(),
            )
            threading.Thread(target=self._run_worker, args=(name,), daemon=True).start()
        self._task_queues[name].put(question)

    def _run_worker(self, name: str) -> None:
        with create_session() as session:
            while True:
                question = self._task_queues[name].get()
                try:
                    self._result_queues[name].put(question(session))
                except RequestError as silence:
                    self._result_queues[name].put(silence)

    def shutdown(self) -> None:
        """End its threads, each after the question that it is at."""
        for questions in self._task_queues.values():
            questions.put(lambda _: sys.exit())

    def result(self, name: str, timeout_seconds: float) -> Any:
        """The answer or the `Unanswered`, once. None if there is none by then."""
        if name in self.pending:
            with contextlib.suppress(queue.Empty):
                outcome = self._result_queues[name].get(timeout=max(0.0, timeout_seconds))
                self.pending.discard(name)
                return outcome
        return None
