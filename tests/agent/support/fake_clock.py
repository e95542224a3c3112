"""The agent's clock in a test: what it waits for takes no time, no busy machine makes it late.

It counts half of a run's own processor time, as a busy machine may double that, and beside it what
the agent sleeps. An answer that is on its way is waited for, however long that really takes; time
passes where nobody is at work: while the agent waits for those that are silent. So a run of twenty
seconds takes a tenth of one, its looks are where they belong, and a test may have time pass.

The server says how late an answer is, in the agent's seconds, or that it comes byte by byte without
an end: in the headers `Late` and `Endless`.
"""

import queue
import threading
import time
from types import SimpleNamespace

import requests

from tests.support.patching import ExistingGlobals

LONG = 1000  # real seconds: what takes so long hangs
REQUEST = requests.Session.request


def half_of_this_process():
    return time.process_time() / 2


class Clock:
    """Stands for the module `time`. `now`: the boot clock, shared by a test and its runs."""

    def __init__(self, now, ahead_seconds, spent=float):
        self.now, self.ahead_seconds = now, ahead_seconds  # of the wall clock
        self.spent, self.counted = spent, spent()
        self.lock = threading.Lock()
        self.asked = 0  # questions without an answer
        self.waiting = {}  # for whom a thread waits -> until when
        self.beside = int  # what others do as soon as the agent sleeps

    def __reduce__(self):
        """What a run gets: there it goes on with what that takes."""
        return Clock, (self.now, self.ahead_seconds, half_of_this_process)

    def __getattr__(self, name):
        return getattr(time, name)

    def sleep(self, seconds):
        time.sleep(min(seconds, 0.001))  # for whoever is at work beside
        self.beside()
        with self.lock:
            self.now.value += seconds
        now = self.monotonic()
        for late, until in [*self.waiting.items()]:
            if until <= now:
                del self.waiting[late]
                late.set()

    def count(self, questions):
        with self.lock:
            self.asked += questions

    def wait(self, seconds):
        """For an answer that is late: in a thread, until others let the time pass."""
        if threading.current_thread() is threading.main_thread():
            self.sleep(seconds)
        else:
            late = threading.Event()
            self.waiting[late] = self.monotonic() + seconds
            late.wait()

    def monotonic(self):
        with self.lock:
            before, self.counted = self.counted, self.spent()
            self.now.value += self.counted - before
            return self.now.value

    def clock_gettime(self, _):
        return self.monotonic()

    def time(self):
        return self.monotonic() + self.ahead_seconds


def asks_by(clock):
    """`requests.Session.request`, by this clock."""

    def request(*words, timeout, **options):
        answer = REQUEST(*words, timeout=LONG, **options)
        if "Endless" in answer.headers:
            clock.wait(float("inf"))
        late_seconds = float(answer.headers.get("Late", 0))
        if late_seconds:
            clock.wait(min(late_seconds, timeout))
        if late_seconds > timeout:
            answer.close()
            raise requests.ReadTimeout
        return answer

    return request


def patiently(run_program):
    """The agent's `run_program`, for programs that end."""

    return lambda *words, **options: run_program(*words, **(options | {"timeout_seconds": LONG}))


def counted(question, clock, unanswered):
    """The question, which is none any more where it ends its thread."""

    def ask(session):
        try:
            return question(session)
        except unanswered:
            raise
        except BaseException:
            clock.count(-1)
            raise

    return ask


def queue_by(clock, unanswered):
    """`queue.SimpleQueue` for the questions that the agent's threads are asked, and the answers."""

    class Queue(queue.SimpleQueue):
        def put(self, item):
            if callable(item):
                clock.count(1)
                super().put(counted(item, clock, unanswered))
            else:
                super().put(item)
                clock.count(-1)

        def get(self, timeout=None):
            if timeout is None:
                return super().get()
            until = clock.monotonic() + timeout
            while True:
                # Looked at before the queue: then no answer is missed.
                nobody_works = clock.asked == len(clock.waiting)
                try:
                    return super().get(timeout=0 if nobody_works else 0.005)
                except queue.Empty:
                    now = clock.monotonic()
                    if now >= until:
                        raise
                    if nobody_works:
                        clock.sleep(max(0.0, min([until, *clock.waiting.values()]) - now))

    return Queue


def goes_by(agent, clock):
    """Give an agent this clock, in a process that was made for one run of it."""
    clock.counted = clock.spent()
    requests.Session.request = asks_by(clock)
    patched = ExistingGlobals(agent)
    patched.time = clock
    patched.run_command = patiently(agent.run_command)
    patched.queue = SimpleNamespace(
        SimpleQueue=queue_by(clock, agent.RequestError), Empty=queue.Empty
    )
