"""Send commands to systemd in the background, in order, so that they cannot delay a vote.

systemd answers nothing while it reloads, which can take seconds during an installation. If this
node is the last voter, a vote that is so late costs the active node its lease.

Some commands would harm an active node, such as those that begin an installation or a reboot. Until
systemd has answered such a command, or the command has timed out, the node is unfit, but votes.
"""

import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from agent.util.background import BackgroundWorker
from agent.util.containment import contain

MAX_QUEUE_DRAIN_SECONDS = 10.0  # This allows five commands to time out.


class QueuedTask(NamedTuple):
    """A function that sends commands to systemd."""

    name: str  # A warning has this name if the function fails.
    function: Callable[[], object]
    blocks_promotion: bool  # The commands would harm an active node, as a reboot does.


class SystemdQueue:
    """Runs one task at a time in a thread. Only the main thread may call these methods."""

    def __init__(self) -> None:
        self._tasks: deque[QueuedTask] = deque()
        self._worker: BackgroundWorker[object] | None = None  # It runs the first of the tasks.

    @property
    def blocks_promotion(self) -> bool:
        """Whether the node must stay passive until a task has finished."""
        return any(task.blocks_promotion for task in self._tasks)

    def has_task(self, name: str) -> bool:
        """Return whether a task with this name was unfinished at the last call of `advance`."""
        return any(task.name == name for task in self._tasks)

    def submit(
        self, name: str, function: Callable[[], object], *, blocks_promotion: bool = False
    ) -> None:
        """Add a task, unless one with the same name is unfinished. The caller tries again later."""
        if not self.has_task(name):
            self._tasks.append(QueuedTask(name, function, blocks_promotion))
            self.advance(0)

    def advance(self, timeout_seconds: float) -> None:
        """Start the tasks in turn, and return when all have finished or the timeout has passed."""
        deadline = time.monotonic() + timeout_seconds
        while self._tasks:
            self._worker = self._worker or self._start_worker(self._tasks[0])
            if self._worker:
                self._worker.result(deadline - time.monotonic())
                if self._worker.is_pending:
                    return
            self._worker = None
            self._tasks.popleft()

    def _start_worker(self, task: QueuedTask) -> BackgroundWorker[object] | None:
        """Return a worker that runs a task, or None if no thread could be started."""
        with contain(task.name):
            worker: BackgroundWorker[object] = BackgroundWorker(task.name)
            worker.submit(lambda _: task.function())
            worker.shutdown()
            return worker
        return None


SYSTEMD_QUEUE = SystemdQueue()
"""There is one queue for the process, because a task may outlast its pass of the main loop."""
