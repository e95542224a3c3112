"""Poll every node's probe continuously, and detect whether two nodes were ever active at once.

A response was produced at some unknown time between the start and the end of its sample. A node was
therefore certainly active only from the end of the first sample to the start of the last one in an
unbroken run of 200 responses. A violation is a 200 response of another node whose sample lies
entirely within such an interval.
"""

import re
import threading
import time
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from itertools import groupby, pairwise

LOAD_BALANCER = "load balancer"
TIMEOUT_SECONDS = 0.5
ACTIVE_NODE = re.compile(r"([\w-]+) is active")


@dataclass(frozen=True)
class Sample:
    """One request for /probe.html. `status` is None if there was no response in time."""

    target: str  # a node's name, or LOAD_BALANCER
    started_at: float  # wall clock, seconds
    ended_at: float
    status: int | None
    active: str = ""  # the node that the page names


@dataclass
class Sampler:
    """Samples each target in its own thread between `start` and `stop`."""

    addresses: Mapping[str, str]
    interval_seconds: float = 0.05
    port: int = 80
    samples: dict[str, list[Sample]] = field(default_factory=lambda: defaultdict(list))
    _stopping: threading.Event = field(default_factory=threading.Event)
    _threads: list[threading.Thread] = field(default_factory=list)

    def start(self):
        for target, address in self.addresses.items():
            thread = threading.Thread(target=self._watch, args=(target, address), daemon=True)
            self._threads.append(thread)
            thread.start()

    def stop(self):
        self._stopping.set()
        for thread in self._threads:
            thread.join(timeout=5)

    def get_latest(self, target):
        """Return the target's newest sample, waiting for the first one if necessary."""
        deadline = time.time() + 5
        while not self.samples[target] and time.time() < deadline:
            time.sleep(self.interval_seconds)
        return self.samples[target][-1]

    def get_node_samples(self, since=0):
        """Return the samples of all nodes that started at or after `since`."""
        return [
            sample
            for target, samples in self.samples.items()
            if target != LOAD_BALANCER
            for sample in list(samples)
            if sample.started_at >= since
        ]

    def get_statuses(self, target, since):
        """Return the set of HTTP statuses that the target has returned after `since`."""
        return {sample.status for sample in list(self.samples[target]) if sample.started_at > since}

    def _watch(self, target, address):
        port = 80 if target == LOAD_BALANCER else self.port  # It forwards no other cluster port.
        while not self._stopping.wait(self.interval_seconds):
            self.samples[target].append(sample_probe(target, address, port))


def sample_probe(target, address, port=80):
    """Request the probe once."""
    started_at = time.time()
    connection = HTTPConnection(address, port, timeout=TIMEOUT_SECONDS)
    try:
        connection.request("GET", "/probe.html")
        response = connection.getresponse()
        match = ACTIVE_NODE.search(response.read(1000).decode(errors="replace"))
    except OSError, HTTPException:
        return Sample(target, started_at, time.time(), None)
    finally:
        connection.close()
    return Sample(target, started_at, time.time(), response.status, match[1] if match else "")


def find_active_intervals(samples):
    """Yield the intervals in which one node was certainly active, given its samples."""
    for status, group in groupby(samples, key=lambda sample: sample.status):
        responses = list(group)
        if status == 200:
            yield responses[0].ended_at, responses[-1].started_at


def find_concurrent_responses(samples):
    """Yield each 200 response that was given while another node was certainly active.

    Each item is the sample, the other node, and the start and end of that node's active interval.
    """
    by_node = defaultdict(list)
    for sample in samples:
        by_node[sample.target].append(sample)
    for node, own_samples in by_node.items():
        for start, end in find_active_intervals(own_samples):
            for other, other_samples in by_node.items():
                if other == node:
                    continue
                for sample in other_samples:
                    if sample.status == 200 and start < sample.started_at and sample.ended_at < end:
                        yield sample, node, start, end


def describe_double_active(samples):
    """Return a message for each time that two nodes were active at once."""
    return [
        f"{sample.target} answered 200 at {sample.started_at:.2f},"
        f" {node} was active {start:.2f}-{end:.2f}"
        for sample, node, start, end in find_concurrent_responses(samples)
    ]


def measure_probe_gap(samples, since, until):
    """Return the longest time between `since` and `until` without a 200 response, in seconds."""
    return measure_longest_gap(
        (sample.ended_at for sample in samples if sample.status == 200), since, until
    )


def measure_longest_gap(timestamps, since, until):
    """Return the longest time between `since` and `until` without a timestamp, in seconds."""
    inside = sorted(timestamp for timestamp in timestamps if since < timestamp < until)
    return max(after - before for before, after in pairwise([since, *inside, until]))
