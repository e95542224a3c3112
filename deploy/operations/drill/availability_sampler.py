"""Probe a cluster ten times per second, and compute the outages that its clients would see.

A response was produced at some unknown time between its request and its arrival. The analysis
therefore counts only what is certain: a node was serving from the arrival of the first response in
a successful series until the last request of that series was sent.
"""

import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Annotated, NamedTuple

from agent.util.clocks import format_utc_ms
from deploy.status.reading.dns_probe import probe_dns_frontend
from deploy.status.reading.fetch import ClusterEndpoints, fetch_url
from deploy.status.reading.port_probe import PortProbe, is_untestable_port

SAMPLE_INTERVAL_SECONDS = 0.1
REQUEST_TIMEOUT_SECONDS = 1.0
GAP_SEPARATION_SECONDS = 2.0
"""Failures count as separate outages if requests succeeded for longer than this between them."""
MAX_PROBE_BYTES = 1000
BALANCER_TARGET = "load balancer"


class Sample(NamedTuple):
    """One probe request: its start and end as Unix times, and whether it succeeded."""

    started_at: float
    ended_at: float
    is_served: bool


@dataclass(frozen=True, order=True)
class AvailabilityGap:
    """An outage between two successful responses, and how many requests failed during it."""

    seconds: Annotated[float, "seconds"]
    last_response_at: Annotated[str, "last_answer"]
    next_response_at: Annotated[str, "next_answer"]
    failed_requests: Annotated[int, "failed"]
    total_requests: Annotated[int, "asked"]


def build_gap(start: float, end: float, samples: Iterable[Sample]) -> AvailabilityGap:
    """Return the outage between two Unix times, counting the failed requests among `samples`."""
    outcomes = [sample.is_served for sample in samples]
    return AvailabilityGap(
        seconds=round(end - start, 2),
        last_response_at=format_utc_ms(start),
        next_response_at=format_utc_ms(end),
        failed_requests=outcomes.count(False),
        total_requests=len(outcomes),
    )


def build_probe_urls(cluster: ClusterEndpoints) -> dict[str, str]:
    """Return the probe URL of each node, and of the load balancer if its port can be tested."""
    base_urls = {}
    if not is_untestable_port(cluster.load_balancer):
        base_urls[BALANCER_TARGET] = cluster.load_balancer.rstrip("/")
    base_urls |= cluster.node_urls
    return {target: f"{base_url}/probe.html" for target, base_url in base_urls.items()}


class AvailabilitySampler:
    """A context manager that keeps probing the load balancer and all nodes in the background.

    Requests overlap, so that an unresponsive target does not lower the sampling rate. A
    service's TCP port is spared: once it has accepted a connection, clients count as served
    for as long as the same node passes its probe.
    """

    def __init__(self, cluster: ClusterEndpoints) -> None:
        self._cluster = cluster
        self._urls = build_probe_urls(cluster)
        # Without HTTP, a probe only shows that the port is open.
        self.is_http_frontend = cluster.load_balancer.startswith("http:")
        self._targets = list(self._urls)
        self._port_probe = PortProbe(cluster.load_balancer, REQUEST_TIMEOUT_SECONDS)
        is_port_frontend = not self.is_http_frontend and not cluster.is_dns_frontend
        self._tests_balancer_port = BALANCER_TARGET in self._urls and is_port_frontend
        if BALANCER_TARGET in self._urls and not is_port_frontend:
            # During a failover, the load balancer may alternate between two nodes. One client in
            # step with other traffic could always get the wrong node, so send two requests.
            self._targets.append(BALANCER_TARGET)
        self._offset_seconds = time.time() - time.monotonic()
        self._samples: dict[str, list[Sample]] = {target: [] for target in self._urls}
        self._stop_event = threading.Event()
        # A node's probe may be followed by a connection to the service's port.
        workers_per_target = round(2 + 2 * REQUEST_TIMEOUT_SECONDS / SAMPLE_INTERVAL_SECONDS)
        self._pool = ThreadPoolExecutor(max_workers=len(self._targets) * workers_per_target)
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> AvailabilitySampler:
        """Start probing in a background thread."""
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop probing, and wait for the requests that are in flight."""
        self._stop_event.set()
        self._thread.join()
        self._pool.shutdown()

    def now(self) -> float:
        """Return the current Unix time, unaffected by clock steps since the sampler was created."""
        return time.monotonic() + self._offset_seconds

    def get_samples(self) -> dict[str, list[Sample]]:
        """Return the samples so far for each node and the load balancer, sorted by start time."""
        return {target: sorted(samples) for target, samples in self._samples.items()}

    def _run(self) -> None:
        """Submit one request per target at every sampling interval, until stopped."""
        next_tick = time.monotonic()
        while not self._stop_event.wait(max(0.0, next_tick - time.monotonic())):
            for target in self._targets:
                self._pool.submit(self._take_sample, target)
            next_tick = max(next_tick + SAMPLE_INTERVAL_SECONDS, time.monotonic())

    def _take_sample(self, target: str) -> None:
        """Probe a node or the load balancer once, and record the result."""
        if target == BALANCER_TARGET and self._tests_balancer_port:
            self._sample_port_without_active_node()
            return
        started_at = self.now()
        if target == BALANCER_TARGET and self._cluster.is_dns_frontend:
            response = probe_dns_frontend(self._cluster, self._port_probe, REQUEST_TIMEOUT_SECONDS)
        else:
            response = fetch_url(
                self._urls[target],
                timeout_seconds=REQUEST_TIMEOUT_SECONDS,
                limit_bytes=MAX_PROBE_BYTES,
            )
        self._samples[target].append(Sample(started_at, self.now(), response.is_success))
        if self._tests_balancer_port and response.is_success:
            is_served = self._port_probe.check(target).is_success
            self._samples[BALANCER_TARGET].append(Sample(started_at, self.now(), is_served))

    def _sample_port_without_active_node(self) -> None:
        """Record a failed connection to the service's port, if no node passes its probe.

        A success is ignored, because it may be the earlier result of a service that is stopping.
        """
        for name in self._cluster.node_urls:
            if not self._samples[name] or self._samples[name][-1].is_served:
                return
        started_at = self.now()
        if not self._port_probe.check(None).is_success:
            self._samples[BALANCER_TARGET].append(Sample(started_at, self.now(), is_served=False))


def find_longest_outage(samples: Iterable[Sample], since: float, until: float) -> AvailabilityGap:
    """Return the longest interval without a successful response between `since` and `until`."""
    response_times = sorted(
        sample.ended_at
        for sample in samples
        if sample.is_served and since < sample.ended_at < until
    )
    intervals = pairwise([since, *response_times, until])
    start, end = max(intervals, key=lambda interval: interval[1] - interval[0])
    return build_gap(start, end, samples=())


def find_gaps(samples: Iterable[Sample], since: float, until: float) -> Iterator[AvailabilityGap]:
    """Yield one outage for each burst of failed requests between `since` and `until`.

    An outage lasts from the last success before the burst to the first success after it.
    """
    in_range = [sample for sample in samples if since < sample.started_at < until]
    successes = [sample for sample in in_range if sample.is_served]
    for failures in group_failures(in_range):
        first_failure_at = failures[0].started_at
        last_failure_at = failures[-1].started_at
        earlier = [sample.ended_at for sample in successes if sample.ended_at < first_failure_at]
        later = [sample.ended_at for sample in successes if sample.started_at > last_failure_at]
        burst = [
            sample
            for sample in in_range
            if first_failure_at <= sample.started_at <= last_failure_at
        ]
        yield build_gap(max(earlier, default=since), min(later, default=until), burst)


def group_failures(samples: list[Sample]) -> Iterator[list[Sample]]:
    """Yield the failed samples in bursts that are separated by a long series of successes."""
    failures: list[Sample] = []
    for is_served, group in groupby(samples, key=lambda sample: sample.is_served):
        series = list(group)
        if not is_served:
            failures += series
        elif failures and series[-1].started_at - series[0].started_at > GAP_SEPARATION_SECONDS:
            yield failures
            failures = []
    if failures:
        yield failures


class NodeResponse(NamedTuple):
    """A successful probe of one node. Responses sort by their time of arrival."""

    ended_at: float
    started_at: float
    node: str


def list_active_nodes(
    samples_by_node: Mapping[str, list[Sample]], since: float, until: float
) -> list[tuple[str, str]]:
    """Return the nodes that were active in turn, each with the time of its first response."""
    responses = sorted(
        NodeResponse(sample.ended_at, sample.started_at, node)
        for node, samples in samples_by_node.items()
        for sample in samples
        if sample.is_served and sample.ended_at < until
    )
    earlier = [response for response in responses if response.started_at <= since]
    later = [response for response in responses if response.started_at > since]

    active_nodes = []
    current_node = None
    current_node_seen_at = since
    # Include the last earlier response, because the old node may step down before its next probe.
    for response in earlier[-1:] + later:
        if response.node != current_node:
            if current_node is not None and response.started_at <= current_node_seen_at:
                continue  # This slow response may have been produced before the current node's.
            current_node = response.node
            active_nodes.append((response.node, format_utc_ms(response.ended_at)))
        current_node_seen_at = response.ended_at
    return active_nodes


def find_served_intervals(samples: Iterable[Sample]) -> Iterator[tuple[float, float]]:
    """Yield the start and end of each interval in which the probed target was certainly serving."""
    for is_served, group in groupby(samples, key=lambda sample: sample.is_served):
        series = list(group)
        if is_served:
            yield series[0].ended_at, series[-1].started_at


def count_dual_active_responses(samples_by_node: Mapping[str, list[Sample]]) -> int:
    """Count the successful probes of a node during which another node was certainly serving too."""
    count = 0
    for node, samples in samples_by_node.items():
        other_intervals: list[tuple[float, float]] = []
        for other_node, other_samples in samples_by_node.items():
            if other_node != node:
                other_intervals += find_served_intervals(other_samples)
        for sample in samples:
            for start, end in other_intervals:
                if sample.is_served and start < sample.started_at and sample.ended_at < end:
                    count += 1
    return count
