"""Where a cluster is asked, and how: never longer than a moment, nor for more than a page."""

import contextlib
import json
import socket
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from threading import Timer
from typing import Any
from urllib.parse import urlsplit

from agent.util.json_codec import from_json
from deploy import CommandError
from deploy.cluster.nodes_info import read_nodes
from deploy.cluster.plan import DNS_PROBE_INTERVAL_SECONDS, DNS_TTL_SECONDS, Node, Probe
from deploy.cluster.ports import HTTP_PORT
from deploy.util.files import read_json_object

FETCH_TIMEOUT_SECONDS = 2.0
PARSE_ERRORS = (KeyError, OverflowError, RecursionError, TypeError, ValueError)
"""What is raised if an answer is not what it should be."""
DISCONNECT_WAIT_SECONDS = 0.7
"""A load balancer with nothing behind a port hangs up sooner."""
CLOCK_SKEW_WARNING_SECONDS = 60.0
"""If a clock is further off, we tell people."""
MAX_RESPONSE_BYTES = 65_536  # the status of a node with a hundred peers is about 10 KB


@dataclass(frozen=True)
class ClusterEndpoints:
    """The nodes, and the URLs of the load balancer and (where it has one) of its statistics.

    The load balancer's is one of http: where a node's own web server answers behind it, of tcp:
    where an application does, or of udp: where nothing can be asked (`ports.url_of`).
    """

    nodes: tuple[Node, ...]
    load_balancer: str
    load_balancer_stats: str | None
    cluster_port: int
    is_internal: bool
    collector: str | None = None  # of the lab's demonstration: says who writes
    web_site: str = ""  # with the releases
    is_dns_frontend: bool = False  # a name leads clients to the active node: no load balancer does

    @property
    def frontend_delay_seconds(self) -> int:
        """How long after a failover clients may still be led to the previous node."""
        return (
            DNS_PROBE_INTERVAL_SECONDS + DNS_TTL_SECONDS
            if self.is_dns_frontend
            else Probe.interval_seconds
        )

    @property
    def node_urls(self) -> dict[str, str]:
        """Where each node is asked."""
        return {node.name: f"http://{node.public_ip}:{self.cluster_port}" for node in self.nodes}


def load_cluster_endpoints(state: Path) -> ClusterEndpoints:
    """The cluster whose state folder holds `nodes_info.json` and `endpoints.json`.

    Raises `Refusal` where there is none, or a file is not what it should be.
    """
    file = state / "endpoints.json"
    endpoints, nodes = read_json_object(file), read_nodes(state / "nodes_info.json")
    balancer, port = endpoints.get("load_balancer"), str(endpoints.get("cluster_port", HTTP_PORT))
    stats, collector = endpoints.get("load_balancer_stats"), endpoints.get("collector")
    if not _is_url(balancer, "http", "tcp", "udp"):
        raise CommandError(
            f"{file}: load_balancer must be a URL that begins with http://, or with tcp:// or"
            " udp:// and has a port."
        )
    if not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise CommandError(f"{file}: cluster_port {port!r} must be a port, from 1 to 65535.")
    for name, url in {"load_balancer_stats": stats, "collector": collector}.items():
        if not (url is None or _is_url(url, "http")):
            raise CommandError(f"{file}: {name} must be a URL of http://.")
    frontend, web_site = endpoints.get("frontend"), str(endpoints.get("web_site") or "")
    ways = frontend == "internal", collector, web_site, frontend == "dns"
    return ClusterEndpoints(nodes, str(balancer), stats, int(port), *ways)


def _is_url(value: object, *schemes: str) -> bool:
    try:
        parts = urlsplit(str(value))
        named = bool(parts.port) if parts.scheme != "http" else parts.port != 0
        return parts.scheme in schemes and bool(parts.hostname) and named
    except ValueError:
        return False


def measure_clock_offset_seconds(cluster: ClusterEndpoints) -> float:
    """How far the cluster's clocks are ahead of this computer's, 0 if nobody answers."""
    answers = fetch_from_all_nodes(cluster, "status.json").values()
    dates = [answer.date for answer in answers if answer.date] or [
        fetch_date_header(cluster.web_site)
    ]
    with contextlib.suppress(*PARSE_ERRORS):
        seconds = [parsedate_to_datetime(date).timestamp() - time.time() for date in dates]
        ahead_seconds = statistics.median_low(seconds)
        # A date has whole seconds, and the answers took up to two.
        return ahead_seconds if abs(ahead_seconds) > FETCH_TIMEOUT_SECONDS + 1 else 0.0
    return 0.0


def fetch_date_header(web_site: str) -> str:
    """The time that a web site answers with, or "" if it is silent."""
    import requests  # noqa: PLC0415 - if no node is reached

    with contextlib.suppress(requests.RequestException):
        return requests.head(web_site, timeout=FETCH_TIMEOUT_SECONDS).headers.get("Date", "")
    return ""


@dataclass(frozen=True)
class FetchResult:
    """The answer to a GET: code, date and body, or what went wrong."""

    status_code: int | None = None
    date: str = ""
    body: bytes = b""
    error: str = ""

    @property
    def description(self) -> str:
        """The answer, for a sentence."""
        return self.error or f"answer {self.status_code}"


def fetch_url(
    url: str,
    *,
    limit_bytes: int = MAX_RESPONSE_BYTES,
    timeout_seconds: float = FETCH_TIMEOUT_SECONDS,
) -> FetchResult:
    """One GET, straight to the server: never longer than that, nor for more.

    At a tcp: URL it connects, sends nothing, and sees whether the other side hangs up: the service
    there may log or ban whatever it does not know. At a udp: one nothing can be asked. The timeout
    of an HTTP library is one of each read, and a server that sends a byte a second outlives it; so
    a timer hangs up, which also bounds the headers.
    """
    started = time.monotonic()
    parts = urlsplit(url)
    if parts.scheme == "udp":
        return FetchResult()
    connection = HTTPConnection(parts.hostname or "", parts.port, timeout=timeout_seconds)
    try:
        connection.connect()
        if parts.scheme == "tcp":
            return FetchResult(
                error="hangs up at once" if _is_closed_immediately(connection.sock) else ""
            )
        with _shut_down_socket_after(connection.sock, started + timeout_seconds - time.monotonic()):
            path = parts._replace(scheme="", netloc="").geturl() or "/"
            answer = _request_page(connection, path, limit_bytes)
    except ConnectionRefusedError:
        return FetchResult(error="refuses connections")
    except (OSError, HTTPException, UnicodeError) as error:
        words = getattr(error, "strerror", None) or str(error) or repr(error)
        answer = FetchResult(error=f"no proper answer ({sanitize_text(words)})")
    finally:
        connection.close()
    if time.monotonic() - started >= timeout_seconds:
        return FetchResult(error=f"no answer within {timeout_seconds:.0f} s")
    return answer


def fetch_from_all_nodes(
    cluster: ClusterEndpoints, page: str, **limits: Any
) -> dict[str, FetchResult]:
    """That page of each node, all at the same time."""
    with ThreadPoolExecutor(len(cluster.nodes)) as pool:
        answers = pool.map(
            lambda site: fetch_url(f"{site}/{page}", **limits), cluster.node_urls.values()
        )
        return dict(zip(cluster.node_urls, answers, strict=True))


def _request_page(connection: HTTPConnection, path: str, limit_bytes: int) -> FetchResult:
    connection.request("GET", path, headers={"Connection": "close"})
    response = connection.getresponse()
    body = response.read(limit_bytes + 1)
    if len(body) > limit_bytes:
        return FetchResult(error=f"an answer of more than {limit_bytes // 1024} KB")
    return FetchResult(response.status, response.headers.get("Date", ""), body)


def _is_closed_immediately(sock: socket.socket) -> bool:
    """Whether the other side closes the connection at once, without waiting for a request."""
    sock.settimeout(DISCONNECT_WAIT_SECONDS)
    try:
        return not sock.recv(1)
    except TimeoutError:
        return False
    except ConnectionError:
        return True


@contextlib.contextmanager
def _shut_down_socket_after(sock: socket.socket, seconds: float) -> Iterator[None]:
    def hang_up() -> None:
        with contextlib.suppress(OSError):  # already closed: it was in time
            sock.shutdown(socket.SHUT_RDWR)

    timer = Timer(max(0.0, seconds), hang_up)
    timer.daemon = True  # after Ctrl-C nobody may be left to cancel it
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def parse_json_object(text: str | bytes) -> dict[str, Any]:
    """The JSON object in an answer, without empty fields. Raises one of `UNREADABLE`."""
    found: dict[str, Any] = from_json(dict[str, Any], sanitize_json(json.loads(text)))
    return found


def sanitize_json(value: Any) -> Any:
    """A value of JSON with printable texts, and None for a number that no clock can show."""
    if isinstance(value, dict):
        return {sanitize_text(k): sanitize_json(v) for k, v in value.items() if v not in (None, "")}
    if isinstance(value, list):
        return [sanitize_json(each) for each in value]
    if isinstance(value, int | float) and not abs(value) < 1e11:
        return None
    return sanitize_text(value) if isinstance(value, str) else value


def sanitize_text(text: str) -> str:
    """`text` without anything that could move a terminal's cursor, and not endless."""
    return "".join(c if c.isprintable() else "?" for c in text[:300])
