"""Asks a cluster ten times a second, and says what its clients would have noticed.

An answer was made somewhere between its question and its arrival. So what counts is certain: a node
answered from its first to its last answer in a row, and another node's answer within that is one
too many.
"""

import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Annotated, NamedTuple

from agent.runtime.history import format_utc_ms
from deploy.status.dns import probe_dns_frontend
from deploy.status.fetch import ClusterEndpoints, fetch_url

SAMPLE_INTERVAL_SECONDS = 0.1
REQUEST_TIMEOUT_SECONDS = 1.0
GAP_SEPARATION_SECONDS = 2.0
"""A failure after so long without one belongs to another gap."""
BALANCER_TARGET = "load balancer"


class Sample(NamedTuple):
    """One question, and whether it was answered as by the active node; in wall clock seconds."""

    started_at: float
    ended_at: float
    is_served: bool


@dataclass(frozen=True, order=True)
class AvailabilityGap:
    """A time from an answer to a later one, and how many of the questions in it failed."""

    seconds: Annotated[float, "seconds"]
    last_response_at: Annotated[str, "last_answer"]
    next_response_at: Annotated[str, "next_answer"]
    failed_requests: Annotated[int, "failed"]
    total_requests: Annotated[int, "asked"]


def build_gap(since: float, until: float, questions: Iterable[Sample]) -> AvailabilityGap:
    """The gap from one moment to the other."""
    served = [sample.is_served for sample in questions]
    length = round(until - since, 2)
    return AvailabilityGap(
        length, format_utc_ms(since), format_utc_ms(until), served.count(False), len(served)
    )


def build_probe_urls(cluster: ClusterEndpoints) -> dict[str, str]:
    """Where to ask the load balancer, if that is possible, and each node."""
    balancer = cluster.load_balancer.rstrip("/")
    sites = {} if balancer.startswith("udp:") else {BALANCER_TARGET: balancer}
    return {target: f"{site}/probe.html" for target, site in (sites | cluster.node_urls).items()}


class AvailabilitySampler:
    """Asks everybody from the beginning to the end of a `with`; nobody waits for a silent one."""

    def __init__(self, cluster: ClusterEndpoints) -> None:
        self._cluster, self._urls = cluster, build_probe_urls(cluster)
        self.is_http_frontend = cluster.load_balancer.startswith("http:")  # else a port may be open
        # For a moment the load balancer may use two nodes in turn. A client that is in step with
        # others would always get the wrong one: so there are two clients.
        self._targets = [*self._urls, *({BALANCER_TARGET} & self._urls.keys())]
        self._offset_seconds = time.time() - time.monotonic()  # it stays if the clock is set
        self._samples: dict[str, list[Sample]] = {target: [] for target in self._urls}
        self._stop_event = threading.Event()
        workers = len(self._targets) * round(2 + REQUEST_TIMEOUT_SECONDS / SAMPLE_INTERVAL_SECONDS)
        self._pool = ThreadPoolExecutor(max_workers=workers)
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> "AvailabilitySampler":
        """Begin to ask."""
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Ask no more; the last answers arrive."""
        self._stop_event.set()
        self._thread.join()
        self._pool.shutdown()

    def now(self) -> float:
        """The time of the samples."""
        return time.monotonic() + self._offset_seconds

    def get_samples(self) -> dict[str, list[Sample]]:
        """Those of each target until now, in the order of the questions."""
        return {target: sorted(own) for target, own in self._samples.items()}

    def _run(self) -> None:
        next_tick = time.monotonic()
        while not self._stop_event.wait(max(0.0, next_tick - time.monotonic())):
            for target in self._targets:
                self._pool.submit(self._take_sample, target)
            next_tick = max(next_tick + SAMPLE_INTERVAL_SECONDS, time.monotonic())

    def _take_sample(self, target: str) -> None:
        began = self.now()
        if target == BALANCER_TARGET and self._cluster.is_dns_frontend:
            answer = probe_dns_frontend(self._cluster, REQUEST_TIMEOUT_SECONDS)
        else:
            url = self._urls[target]
            answer = fetch_url(url, timeout_seconds=REQUEST_TIMEOUT_SECONDS, limit_bytes=1000)
        is_served = not answer.error and answer.status_code in (None, 200)  # a port has no codes
        self._samples[target].append(Sample(began, self.now(), is_served))


def find_longest_outage(samples: Iterable[Sample], since: float, until: float) -> AvailabilityGap:
    """The longest time without an answer in that span."""
    answered = sorted(sample.ended_at for sample in samples if sample.is_served)
    moments = [since, *(moment for moment in answered if since < moment < until), until]
    return build_gap(*max(pairwise(moments), key=lambda pair: pair[1] - pair[0]), ())


def find_gaps(samples: Iterable[Sample], since: float, until: float) -> Iterator[AvailabilityGap]:
    """The times in which questions failed, each from the first of them to the last."""
    asked = [sample for sample in samples if since < sample.started_at < until]
    answered = [sample for sample in asked if sample.is_served]
    times: list[list[float]] = [[]]  # of the questions that failed
    for is_served, row in groupby(asked, key=lambda sample: sample.is_served):
        moments = [sample.started_at for sample in row]
        if not is_served:
            times[-1] += moments
        elif moments[-1] - moments[0] > GAP_SEPARATION_SECONDS:
            times.append([])
    for failed in filter(None, times):
        first, last = failed[0], failed[-1]
        before = max(
            (sample.ended_at for sample in answered if sample.ended_at < first), default=since
        )
        after = min(
            (sample.ended_at for sample in answered if sample.started_at > last), default=until
        )
        yield build_gap(
            before, after, (sample for sample in asked if first <= sample.started_at <= last)
        )


def list_active_nodes(
    nodes: Mapping[str, list[Sample]], since: float, until: float
) -> list[tuple[str, str]]:
    """Who was active, one after the other, and since when at the latest."""
    found: list[tuple[str, str]] = []
    answers = sorted(
        (s.ended_at, s.started_at, name)
        for name, own in nodes.items()
        for s in own
        if s.is_served and s.ended_at < until
    )
    before = [answer for answer in answers if answer[1] <= since]
    last = since
    # The role may move before the old node is asked again.
    for ended, began, name in [*before[-1:], *(one for one in answers if one[1] > since)]:
        # An answer that took long may have been made before another node's.
        if not found or (name != found[-1][0] and began > last):
            found.append((name, format_utc_ms(ended)))
        last = ended if name == found[-1][0] else last
    return found


def find_served_intervals(samples: Iterable[Sample]) -> Iterator[tuple[float, float]]:
    """From when to when one target certainly answered each time."""
    for is_served, row in groupby(samples, key=lambda sample: sample.is_served):
        answers = list(row)
        if is_served:
            yield answers[0].ended_at, answers[-1].started_at


def count_dual_active_responses(nodes: Mapping[str, list[Sample]]) -> int:
    """How many answers of nodes came while another node certainly answered, too."""
    known = {name: [*find_served_intervals(own)] for name, own in nodes.items()}
    return sum(
        start < sample.started_at and sample.ended_at < end
        for name, own in nodes.items()
        for sample in own
        if sample.is_served
        for other in nodes.keys() - {name}
        for start, end in known[other]
    )
