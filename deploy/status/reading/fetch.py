"""Load a cluster's addresses, and fetch pages from them with strict limits on time and size."""

import contextlib
import json
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from threading import Timer
from typing import Any
from urllib.parse import urlsplit

lazy import requests

from agent.util.json_codec import from_json
from deploy import CommandError
from deploy.cluster.nodes_info import read_nodes
from deploy.cluster.plan import DNS_PROBE_INTERVAL_SECONDS, DNS_TTL_SECONDS, Node, Probe
from deploy.cluster.ports import HTTP_PORT
from deploy.util.files import read_json_object

FETCH_TIMEOUT_SECONDS = 3.0 if sys.platform == "win32" else 2.0
"""Windows retries a refused connection, and reports the refusal after just over two seconds."""
PARSE_ERRORS = (KeyError, OverflowError, RecursionError, TypeError, ValueError)
"""The exceptions that parsing a malformed response can raise."""
DISCONNECT_WAIT_SECONDS = 0.7
"""A load balancer with no backend for a port closes the connection within this time."""
CLOCK_SKEW_WARNING_SECONDS = 60.0
"""The operator is warned about clocks that differ by more than this."""
MAX_RESPONSE_BYTES = 65_536  # The status of a node with a hundred peers is about 10 KB.
MAX_TEXT_CHARS = 2000  # The agent cuts the texts in its status to this length too.
MAX_PLAUSIBLE_NUMBER = 1e11  # As a Unix time, this is thousands of years away.
MAX_PORT = 65_535


@dataclass(frozen=True)
class ClusterEndpoints:
    """The addresses at which a cluster's nodes and its load balancer can be reached."""

    nodes: tuple[Node, ...]
    # The scheme is http if the nodes' own web server is behind the load balancer, tcp if an
    # service is, and udp if the forwarded port cannot be tested.
    load_balancer: str
    load_balancer_stats: str | None  # The URL of HAProxy's statistics, in the lab.
    cluster_port: int
    is_internal: bool  # The load balancer has only a private address.
    collector: str | None = None  # The URL that reports which node writes in the lab's demo.
    web_site: str = ""  # The URL from which the nodes fetch releases.
    is_dns_frontend: bool = False  # Clients use a DNS name instead of a load balancer.
    is_node_off: Callable[[str], bool] = lambda _name: False  # Only the lab can tell.

    @property
    def is_lab(self) -> bool:
        """Whether this is the lab, the only cluster whose load balancer has statistics."""
        return self.load_balancer_stats is not None

    @property
    def frontend_delay_seconds(self) -> int:
        """The longest time after a failover in which clients may still be sent to the old node."""
        if self.is_dns_frontend:
            return DNS_PROBE_INTERVAL_SECONDS + DNS_TTL_SECONDS
        return Probe.interval_seconds

    @property
    def node_urls(self) -> dict[str, str]:
        """The base URL of each node's status pages, by node name."""
        return {node.name: f"http://{node.public_ip}:{self.cluster_port}" for node in self.nodes}


def load_cluster_endpoints(state_dir: Path) -> ClusterEndpoints:
    """Read a cluster's addresses from `endpoints.json` and `nodes_info.json` in `state_dir`.

    Raise `CommandError` if a file is missing or invalid.
    """
    file = state_dir / "endpoints.json"
    endpoints = read_json_object(file)
    nodes = read_nodes(state_dir / "nodes_info.json")
    if not _is_url(endpoints.get("load_balancer"), "http", "tcp", "udp"):
        raise CommandError(
            f"load_balancer in {file} must be a URL of the form http://HOST, tcp://HOST:PORT or"
            " udp://HOST:PORT."
        )
    port = str(endpoints.get("cluster_port", HTTP_PORT))
    if not port.isdecimal() or not 1 <= int(port) <= MAX_PORT:
        raise CommandError(
            f"cluster_port in {file} must be a number from 1 to {MAX_PORT}, not {port!r}."
        )
    for key in ("load_balancer_stats", "collector"):
        url = endpoints.get(key)
        if url is not None and not _is_url(url, "http"):
            raise CommandError(f"{key} in {file} must be a URL that begins with http://.")
    return ClusterEndpoints(
        nodes=nodes,
        load_balancer=str(endpoints["load_balancer"]),
        load_balancer_stats=endpoints.get("load_balancer_stats"),
        cluster_port=int(port),
        is_internal=endpoints.get("frontend") == "internal",
        collector=endpoints.get("collector"),
        web_site=str(endpoints.get("web_site") or ""),
        is_dns_frontend=endpoints.get("frontend") == "dns",
    )


def _is_url(value: object, *schemes: str) -> bool:
    """Return whether `value` is a URL with one of `schemes`. Only http may omit the port."""
    try:
        url = urlsplit(str(value))
        port = url.port
    except ValueError:
        return False
    if port == 0 or (port is None and url.scheme != "http"):
        return False
    return url.scheme in schemes and bool(url.hostname)


def measure_clock_offset_seconds(cluster: ClusterEndpoints) -> float:
    """Return how far the cluster's clocks are ahead of this computer's, from HTTP Date headers.

    Return 0 if nothing responds or the offset is too small to measure.
    """
    responses = fetch_from_all_nodes(cluster, "status.json").values()
    dates = [response.date for response in responses if response.date]
    if not dates:
        dates = [fetch_date_header(cluster.web_site)]
    try:
        offsets = [parsedate_to_datetime(date).timestamp() - time.time() for date in dates]
    except PARSE_ERRORS:
        return 0.0
    offset = statistics.median_low(offsets)
    # A Date header has whole seconds, and may be as old as the request timeout.
    return offset if abs(offset) > FETCH_TIMEOUT_SECONDS + 1 else 0.0


def fetch_date_header(web_site: str) -> str:
    """Return the Date header of a web site, or "" if the request fails."""
    with contextlib.suppress(requests.RequestException):
        return requests.head(web_site, timeout=FETCH_TIMEOUT_SECONDS).headers.get("Date", "")
    return ""


@dataclass(frozen=True)
class FetchResult:
    """The response to an HTTP GET, or the error that prevented one."""

    status_code: int | None = None
    date: str = ""
    body: bytes = b""
    error: str = ""
    is_refused: bool = False  # The host is up, but nothing listens on the port.

    @property
    def description(self) -> str:
        """The error or the status code, for use in a message."""
        return self.error or f"HTTP status {self.status_code}"

    @property
    def is_success(self) -> bool:
        """Whether the status is 200, or a TCP or UDP probe, which has no status, had no error."""
        return not self.error and self.status_code in (None, 200)


def fetch_url(
    url: str,
    *,
    limit_bytes: int = MAX_RESPONSE_BYTES,
    timeout_seconds: float = FETCH_TIMEOUT_SECONDS,
) -> FetchResult:
    """Fetch a URL without a proxy, within a size limit and a total timeout. Errors are returned.

    For a tcp: URL, only check that the connection stays open. Nothing is sent, because the service
    may log or ban unknown requests. A udp: URL cannot be tested, and gives an empty result.
    """
    deadline = time.monotonic() + timeout_seconds
    parts = urlsplit(url)
    if parts.scheme == "udp":
        return FetchResult()
    connection = HTTPConnection(parts.hostname or "", parts.port, timeout=timeout_seconds)
    try:
        connection.connect()
        if parts.scheme == "tcp":
            if _is_closed_immediately(connection.sock):
                return FetchResult(error="the server closed the connection immediately")
            return FetchResult()
        # The socket's timeout applies to each read, so a server that sends one byte per second
        # would never trigger it. A timer limits the whole response, including its headers.
        with _shut_down_socket_after(connection.sock, deadline - time.monotonic()):
            path = parts._replace(scheme="", netloc="").geturl() or "/"
            result = _request_page(connection, path, limit_bytes)
    except ConnectionRefusedError:
        return FetchResult(error="connection refused", is_refused=True)
    except (OSError, HTTPException, UnicodeError) as error:
        message = getattr(error, "strerror", None) or str(error) or repr(error)
        result = FetchResult(error=f"request failed ({sanitize_text(message)})")
    finally:
        connection.close()
    if time.monotonic() >= deadline:
        return FetchResult(error=f"no response within {timeout_seconds:.0f} s")
    return result


def fetch_from_all_nodes(
    cluster: ClusterEndpoints, page: str, **limits: Any
) -> dict[str, FetchResult]:
    """Fetch the same page from all nodes in parallel, and return the results by node name."""
    urls = [f"{base_url}/{page}" for base_url in cluster.node_urls.values()]
    with ThreadPoolExecutor(len(cluster.nodes)) as pool:
        responses = pool.map(lambda url: fetch_url(url, **limits), urls)
        return dict(zip(cluster.node_urls, responses, strict=True))


def _request_page(connection: HTTPConnection, path: str, limit_bytes: int) -> FetchResult:
    """Send a GET on an open connection, and return an error if the body exceeds the limit."""
    connection.request("GET", path, headers={"Connection": "close"})
    response = connection.getresponse()
    body = response.read(limit_bytes + 1)
    if len(body) > limit_bytes:
        return FetchResult(error=f"the response is larger than {limit_bytes // 1024} KB")
    return FetchResult(response.status, response.headers.get("Date", ""), body)


def _is_closed_immediately(sock: socket.socket) -> bool:
    """Return whether the peer closes a new connection without waiting for a request."""
    sock.settimeout(DISCONNECT_WAIT_SECONDS)
    try:
        return not sock.recv(1)
    except TimeoutError:
        return False
    except ConnectionError:
        return True


@contextlib.contextmanager
def _shut_down_socket_after(sock: socket.socket, seconds: float) -> Iterator[None]:
    """Shut the socket down if the `with` block takes longer than `seconds`."""

    def shut_down() -> None:
        with contextlib.suppress(OSError):  # The request may have just finished and closed it.
            sock.shutdown(socket.SHUT_RDWR)

    timer = Timer(max(0.0, seconds), shut_down)
    timer.daemon = True  # After Ctrl-C, the timer must not keep the process alive.
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def parse_json_object(text: str | bytes) -> dict[str, Any]:
    """Parse and sanitize a JSON object from the network. Raise one of `PARSE_ERRORS` if invalid."""
    document: dict[str, Any] = from_json(dict[str, Any], sanitize_json(json.loads(text)))
    return document


def sanitize_json(value: Any) -> Any:
    """Return a copy of an untrusted JSON value that is safe to print.

    Null and empty-string fields are dropped, and huge or non-finite numbers become None.
    """
    if isinstance(value, dict):
        return {
            sanitize_text(key): sanitize_json(item)
            for key, item in value.items()
            if item not in (None, "")
        }
    if isinstance(value, list):
        return [sanitize_json(item) for item in value]
    if isinstance(value, int | float):
        return value if abs(value) < MAX_PLAUSIBLE_NUMBER else None
    if isinstance(value, str):
        return sanitize_text(value)
    return value


def sanitize_text(text: str) -> str:
    """Truncate untrusted text, and replace control characters so that it is safe in a terminal."""
    return "".join(char if char.isprintable() else "?" for char in text[:MAX_TEXT_CHARS])
