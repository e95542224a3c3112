"""A fake clock for the agent, on which waiting takes no real time.

The clock advances by the time that the agent sleeps, plus half of the run's processor time, since a
busy host may double the latter. It stands still while a response is really in transit, and jumps
ahead once every request waits for a silent server. A run of 20 s thus takes about 0.1 s, and load
on the host does not make its cycles late.

A server simulates delays with two headers. `Late` gives the delay in fake seconds, and `Endless`
marks a response that trickles in forever.
"""

import queue
import threading
import time
from types import SimpleNamespace

import requests

LONG = 1000  # Anything that takes this many real seconds is considered hung.
REAL_SEND = requests.adapters.HTTPAdapter.send


def read_half_cpu_time():
    return time.process_time() / 2


class Clock:
    """A replacement for the module `time`. A test and its runs share `now`, the boot clock."""

    def __init__(self, now, ahead_seconds, read_cpu_time=float):
        self.now = now
        self.ahead_seconds = ahead_seconds  # The offset of the wall clock.
        self.read_cpu_time = read_cpu_time
        self.counted_cpu_time = read_cpu_time()
        self.lock = threading.Lock()
        self.pending_requests = 0  # Background tasks that have no result yet.
        self.waiting = {}  # This maps the event of each sleeping thread to its wake-up time.
        self.on_sleep = lambda: None  # A callback for every sleep of the agent.

    def __reduce__(self):
        """Pickle the clock for a run's process, where it also counts processor time."""
        return Clock, (self.now, self.ahead_seconds, read_half_cpu_time)

    def __getattr__(self, name):
        return getattr(time, name)

    def sleep(self, seconds):
        time.sleep(min(seconds, 0.001))  # Let other threads run.
        self.on_sleep()
        with self.lock:
            self.now.value += seconds
        now = self.monotonic()
        for wakeup, until in [*self.waiting.items()]:
            if until <= now:
                del self.waiting[wakeup]
                wakeup.set()

    def add_pending_requests(self, count):
        with self.lock:
            self.pending_requests += count

    def wait(self, seconds):
        """Wait for a late response. Only the main thread advances the clock."""
        if threading.current_thread() is threading.main_thread():
            self.sleep(seconds)
        else:
            wakeup = threading.Event()
            self.waiting[wakeup] = self.monotonic() + seconds
            wakeup.wait()

    def monotonic(self):
        with self.lock:
            before = self.counted_cpu_time
            self.counted_cpu_time = self.read_cpu_time()
            self.now.value += self.counted_cpu_time - before
            return self.now.value

    def clock_gettime(self, _):
        return self.monotonic()

    def time(self):
        return self.monotonic() + self.ahead_seconds


def make_send_method(clock):
    """Return a replacement for `HTTPAdapter.send` that times out on `clock`."""

    def send(*args, timeout, **options):
        response = REAL_SEND(*args, timeout=LONG, **options)
        if "Endless" in response.headers:
            clock.wait(float("inf"))
        late_seconds = float(response.headers.get("Late", 0))
        if late_seconds:
            clock.wait(min(late_seconds, timeout))
        if late_seconds > timeout:
            response.close()
            raise requests.ReadTimeout
        return response

    return send


def without_timeout(run_command):
    """Wrap a function that runs a program, so that a busy host can't make it time out."""

    return lambda *args, **options: run_command(*args, **(options | {"timeout_seconds": LONG}))


def make_queue_class(clock):
    """Return a `SimpleQueue` class for tasks and results that times out on `clock`."""

    class Queue(queue.SimpleQueue):
        def put(self, item):
            # The main thread sends None to end a worker. A worker may return it as a result.
            if item is None and threading.current_thread() is threading.main_thread():
                super().put(item)
            elif callable(item):
                clock.add_pending_requests(1)
                super().put(item)
            else:
                super().put(item)
                clock.add_pending_requests(-1)

        def get(self, timeout=None):
            if timeout is None:
                return super().get()
            until = clock.monotonic() + timeout
            while True:
                # Check this before the queue, so that no result is missed.
                is_idle = clock.pending_requests == len(clock.waiting)
                try:
                    return super().get(timeout=0 if is_idle else 0.005)
                except queue.Empty:
                    now = clock.monotonic()
                    if now >= until:
                        raise
                    if is_idle:
                        clock.sleep(max(0.0, min([until, *clock.waiting.values()]) - now))

    return Queue


def install_clock(agent, clock):
    """Make `agent` use `clock`. This can't be undone, so call it only in a run's process."""
    clock.counted_cpu_time = clock.read_cpu_time()
    requests.adapters.HTTPAdapter.send = make_send_method(clock)
    agent.time = clock
    agent.run_command = without_timeout(agent.run_command)
    agent.decrypt_bytes = without_timeout(agent.decrypt_bytes)
    agent.queue = SimpleNamespace(SimpleQueue=make_queue_class(clock), Empty=queue.Empty)
