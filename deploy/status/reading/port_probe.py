"""Check that the service's TCP port accepts connections, without harming the service.

A check connects and hangs up without a request. Many servers count that as an error or an attack,
so checks that reach the server must be rare. Those that do not reach it are harmless.
"""

import threading
import time
from collections.abc import Hashable
from dataclasses import replace
from urllib.parse import urlsplit

from deploy.status.reading.fetch import (
    FETCH_TIMEOUT_SECONDS,
    ClusterEndpoints,
    FetchResult,
    fetch_url,
)

MYSQL_PORT = 3306
"""MySQL and MariaDB block an address after 100 such connections, however slowly they come."""

FIRST_PAUSE_SECONDS = 1.0
PAUSE_GROWTH_FACTOR = 4  # This allows five connections in five minutes, and ten in three days.
RETRY_SECONDS = 0.05  # Callers that waited for a failed connection share its result.


def is_untestable_port(url: str) -> bool:
    """Return whether a load balancer URL names a port that must not or cannot be connected to."""
    parts = urlsplit(url)
    return parts.scheme == "udp" or (parts.scheme == "tcp" and parts.port == MYSQL_PORT)


def is_service_port_tested(cluster: ClusterEndpoints) -> bool:
    """Return whether `status` connects to a port that the service's clients use."""
    url = urlsplit(cluster.load_balancer)
    if url.scheme == "http":
        # The URL omits port 80, which clients share. Any other cluster port has only our own pages.
        return url.port != cluster.cluster_port
    return not is_untestable_port(cluster.load_balancer)


def omit_port_test(cluster: ClusterEndpoints) -> ClusterEndpoints:
    """Return the endpoints with which a status is fetched without a request to the service."""
    url = urlsplit(cluster.load_balancer)._replace(scheme="udp")
    return replace(cluster, load_balancer=url.geturl())


class PortProbe:
    """Connects to a port one connection at a time, and ever more rarely while it accepts them."""

    def __init__(self, url: str, timeout_seconds: float = FETCH_TIMEOUT_SECONDS) -> None:
        self._url = url
        self._timeout_seconds = timeout_seconds
        self._lock = threading.Lock()
        self._cluster_state: Hashable = None
        self._result = FetchResult()
        self._next_check_at = 0.0
        self._pause_seconds = FIRST_PAUSE_SECONDS

    def check(self, cluster_state: Hashable, address: str = "") -> FetchResult:
        """Return the result of the latest connection, after making a new one if that is due.

        One is always due if `cluster_state`, such as the active node, differs from the last call.
        An `address` replaces the host in the URL.
        """
        if is_untestable_port(self._url):
            return FetchResult()
        with self._lock:
            if cluster_state != self._cluster_state:
                self._cluster_state = cluster_state
                self._pause_seconds = FIRST_PAUSE_SECONDS
            elif time.monotonic() < self._next_check_at:
                return self._result
            url = f"tcp://{address}:{urlsplit(self._url).port}" if address else self._url
            self._result = fetch_url(url, timeout_seconds=self._timeout_seconds)
            if self._result.is_success:
                self._next_check_at = time.monotonic() + self._pause_seconds
                self._pause_seconds *= PAUSE_GROWTH_FACTOR
            else:
                self._next_check_at = time.monotonic() + RETRY_SECONDS
            return self._result
